"""Base64 decoding (RFC 4648) that accepts the same text as Go's standard decoder."""

import binascii


class InvalidBase64(ValueError):
    """Text that is not valid base64. The message begins like Go's."""


def decode(text: str) -> bytes:
    """Return the decoded bytes. Line ends in `text` are ignored. Raises `InvalidBase64`."""
    try:
        return binascii.a2b_base64(text, strict_mode=True, ignorechars=b"\r\n")
    except ValueError as error:
        raise InvalidBase64(f"illegal base64 data: {error}") from None
