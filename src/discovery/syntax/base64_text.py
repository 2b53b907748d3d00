"""Base64 decoding (RFC 4648) that accepts the same text as Go's standard decoder and raises the same errors."""

import binascii
from typing import Final

_DIGITS: Final = frozenset("ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/")
_LINE_ENDS: Final = "\r\n"


class InvalidBase64(ValueError):
    """Text that is not valid base64. The message contains the position of the first invalid byte, as in Go."""

    def __init__(self, position: int) -> None:
        super().__init__(f"illegal base64 data at input byte {position}")


def decode(text: str) -> bytes:
    """Return the decoded bytes. Line ends in `text` are ignored. Raises `InvalidBase64`."""
    joined = text.replace("\r", "").replace("\n", "")
    try:
        if len(joined) % 4 == 0 and not joined.endswith("==="):
            return binascii.a2b_base64(joined, strict_mode=True)
    except binascii.Error, ValueError:
        pass
    raise InvalidBase64(_find_error(text))


def _find_error(text: str) -> int:
    """Return the position of the first invalid character or padding, or the start of an incomplete group of four characters."""
    characters = [(position, char) for position, char in enumerate(text) if char not in _LINE_ENDS]
    digits = next((count for count, (_, char) in enumerate(characters) if char not in _DIGITS), len(characters))
    if digits == len(characters):
        return len(text) - digits % 4
    position, char = characters[digits]
    if char != "=" or digits % 4 < 2:
        return position
    following = [*characters[digits + 1 :], (len(text), "")]
    if digits % 4 == 3 or not following[0][1]:
        return following[0][0]
    return following[1][0] if following[0][1] == "=" else position
