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


def read_varint(data: bytes | memoryview, position: int) -> tuple[int, int]:
    """Decode the unsigned varint at `position`. Return its value, and the position after it.

    Raises `IndexError` if the varint is cut off or longer than 10 bytes.
    """
    number = 0
    for shift in range(0, 70, 7):
        byte = data[position]
        number |= (byte & 0x7F) << shift
        position += 1
        if byte < 0x80:
            return number, position
    raise IndexError("integer of more than 10 bytes")
