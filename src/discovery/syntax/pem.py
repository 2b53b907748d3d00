"""PEM files and fields (RFC 7468). OpenSSL and `cryptography` get only their blocks, because they reject what Go skips."""

import re
from typing import Final

lazy from cryptography import x509
lazy from cryptography.hazmat.primitives import serialization
lazy from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes

_BLOCK: Final = re.compile(rb"(?:^|[\r\n]|(?<=-----))(?:\xef\xbb\xbf)?[ \t]*-----BEGIN ([A-Z0-9 ]+)-----([^-]*)")
"""Block that is not commented out. It needs no last line, so that a truncated block causes an error instead of being skipped."""
_LINE: Final = re.compile(rb".{1,64}")


def extract_blocks(data: bytes | str, kind: str = "") -> bytes:
    """Return the blocks whose label ends in `kind`, without the text around them and with regular lines."""
    return b"".join(
        b"-----BEGIN %b-----\n%b\n-----END %b-----\n" % (label, b"\n".join(_LINE.findall(b"".join(body.split()))), label)
        for label, body in _BLOCK.findall(data.encode() if isinstance(data, str) else data)
        if label.endswith(kind.encode())
    )


def load_certificate(data: bytes | str) -> x509.Certificate:
    """Return the first certificate. Raises `ValueError`."""
    return x509.load_pem_x509_certificate(extract_blocks(data))


def load_certificates(data: bytes | str) -> list[x509.Certificate]:
    """Return all certificates. Raises `ValueError` if one is invalid or there is none."""
    return x509.load_pem_x509_certificates(extract_blocks(data))


def load_private_key(data: bytes | str) -> PrivateKeyTypes:
    """Return the first key, which must not be encrypted. Raises `ValueError`, `TypeError` and `UnsupportedAlgorithm`."""
    return serialization.load_pem_private_key(extract_blocks(data), password=None)
