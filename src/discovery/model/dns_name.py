"""Domain names and their limits (RFC 1035, section 2.3.4), for the configuration and the DNS server."""

from typing import Final

MAX_LABEL_BYTES: Final = 63
MAX_NAME_BYTES: Final = 255
Name = tuple[bytes, ...]


def parse_name(text: str) -> Name:
    """Parse a name like `web.service.consul.`. Raises `ValueError` if DNS does not allow it."""
    text = text.removesuffix(".")
    labels = tuple(label.encode() for label in text.split(".")) if text else ()
    if not all(0 < len(label) <= MAX_LABEL_BYTES for label in labels) or sum(map(len, labels)) + len(labels) >= MAX_NAME_BYTES:
        raise ValueError(f"{text!r} is not a valid DNS name")
    return labels
