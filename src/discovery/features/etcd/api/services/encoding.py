"""Protobuf encoding by hand, for responses with pairs. Joining their stored bytes is many times faster than building messages."""

from functools import lru_cache
from typing import Final

from discovery.syntax.varint import encode_varint

_TAGS: Final = tuple(map(encode_varint, range(16 << 3)))


def number_field(field: int, number: int) -> bytes:
    """Encode an integer or a boolean as the field with a number below 16. Zero is omitted."""
    return _TAGS[field << 3] + encode_varint(number) if number else b""


def message_field(field: int, encoded: bytes) -> bytes:
    """Encode a message or bytes as the field with a number below 16."""
    return field_prefix(field, len(encoded)) + encoded


@lru_cache(maxsize=1024)
def field_prefix(field: int, size: int) -> bytes:
    """Return what `message_field` puts before `size` bytes."""
    return _TAGS[field << 3 | 2] + encode_varint(size)
