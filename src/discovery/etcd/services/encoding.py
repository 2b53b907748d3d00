"""Protobuf encoding by hand, for responses with pairs. Joining their stored bytes is many times faster than building messages."""

from typing import Final

from discovery.etcd_store.pairs import encode_varint

_SMALL: Final = tuple(bytes((number,)) for number in range(128))


def varint(number: int) -> bytes:
    """Encode a signed or unsigned 64-bit integer."""
    return _SMALL[number] if 0 <= number < 128 else encode_varint(number % 2**64)


def number_field(field: int, number: int) -> bytes:
    """Encode an integer or a boolean as the field with a number below 16. Zero is omitted."""
    return _SMALL[field << 3] + varint(number) if number else b""


def message_field(field: int, encoded: bytes) -> bytes:
    """Encode a message or bytes as the field with a number below 16."""
    return _SMALL[field << 3 | 2] + varint(len(encoded)) + encoded


def field_prefix(field: int, size: int) -> bytes:
    """Return what `message_field` puts before `size` bytes."""
    return _SMALL[field << 3 | 2] + varint(size)
