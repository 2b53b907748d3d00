"""Integers of variable length. Source: Protocol Buffers, "Encoding"."""

from functools import lru_cache
from typing import Final

_ONE_BYTE: Final = tuple(bytes((number,)) for number in range(0x80))
_MORE_BYTES: Final = tuple(bytes((number | 0x80,)) for number in range(0x80))


@lru_cache(maxsize=1024)
def encode_varint(number: int) -> bytes:
    """Encode a signed or unsigned 64-bit integer as protobuf does."""
    if number < 0:
        number += 2**64
    encoded = b""
    while number > 0x7F:
        encoded += _MORE_BYTES[number & 0x7F]
        number >>= 7
    return encoded + _ONE_BYTE[number]
