"""Protobuf by field numbers. Tests use it to build malformed messages, and to check our `.proto` files independently."""

import math
import struct
from collections.abc import Mapping, Sequence
from typing import Any, Final

from discovery.syntax.varint import encode_varint, read_varint
from discovery.wire.protobuf import InvalidMessage

_VARINT: Final = 0
_FIXED_64: Final = 1
_DELIMITED: Final = 2
_FIXED_SIZES: Final = {_FIXED_64: 8, 5: 4}
_DOUBLE: Final = struct.Struct("<d")
_MASK: Final = 2**64 - 1

type Field = int | str | bytes | Sequence[str | bytes] | None


def encode_message(fields: Mapping[int, Field]) -> bytes:
    """Encode fields by number. Bytes are a nested message, and a list is a repeated field. None, 0 and "" are left out."""
    parts = []
    for number, value in fields.items():
        if isinstance(value, bytes):
            parts.append(_encode_delimited(number, value))
        elif not value:
            continue
        elif isinstance(value, str):
            parts.append(_encode_delimited(number, value))
        elif isinstance(value, int):
            parts.append(encode_varint(number << 3) + encode_varint(value & _MASK))
        else:
            parts += [_encode_delimited(number, item) for item in value]
    return b"".join(parts)


def _encode_delimited(number: int, value: str | bytes) -> bytes:
    # Receivers reject the whole message if one text is not UTF-8.
    data = value.encode(errors="replace") if isinstance(value, str) else value
    return encode_varint(number << 3 | _DELIMITED) + encode_varint(len(data)) + data


def encode_map(entries: Mapping[str, str | bytes] | None) -> list[bytes]:
    """Encode the entries of a protobuf map. The result can be passed to `encode_message` as the value of a field."""
    return [encode_message({1: key, 2: value}) for key, value in (entries or {}).items()]


def encode_struct(values: Mapping[str, Any]) -> bytes:
    """Encode a JSON object as `google.protobuf.Struct`."""
    return encode_message({1: encode_map({str(key): _encode_value(value) for key, value in values.items()})})


def _encode_value(value: object) -> bytes:
    """Encode a `google.protobuf.Value`. The field that holds the value is encoded even if the value is zero."""
    if value is None:
        return bytes((1 << 3, 0))
    if isinstance(value, bool):
        return bytes((4 << 3, value))
    if isinstance(value, int | float):
        return bytes((2 << 3 | _FIXED_64,)) + _DOUBLE.pack(value)
    if isinstance(value, dict):
        return _encode_delimited(5, encode_struct(value))
    if isinstance(value, list | tuple):
        return _encode_delimited(6, encode_message({1: [_encode_value(item) for item in value]}))
    return _encode_delimited(3, value.decode(errors="replace") if isinstance(value, bytes) else str(value))


class Message:
    """Decoded message. Missing fields have their zero value. Raises `InvalidMessage`.

    `max_fields` limits the time for decoding. Each value of a repeated field counts.
    """

    def __init__(self, data: bytes, max_fields: float = math.inf) -> None:
        self._integers: dict[int, int] = {}
        self._delimited: dict[int, list[bytes]] = {}
        position = 0
        try:
            while position < len(data):
                if (max_fields := max_fields - 1) < 0:
                    raise InvalidMessage("it has too many fields")
                position = self._read_field(data, position)
        except IndexError:
            raise InvalidMessage("an integer has no end") from None
        if position > len(data):
            raise InvalidMessage("the last field is incomplete")

    def _read_field(self, data: bytes, position: int) -> int:
        tag, position = read_varint(data, position)
        number = tag >> 3
        kind = tag & 7
        if kind == _VARINT:
            self._integers[number], position = read_varint(data, position)
            return position
        if kind == _DELIMITED:
            size, position = read_varint(data, position)
            self._delimited.setdefault(number, []).append(data[position : position + size])
            return position + size
        if kind not in _FIXED_SIZES:
            raise InvalidMessage(f"field {number} has the unknown wire type {kind}")
        return position + _FIXED_SIZES[kind]

    def get_integer(self, number: int) -> int:
        return self._integers.get(number, 0)

    def get_bytes(self, number: int) -> bytes:
        return self._delimited.get(number, (b"",))[-1]

    def get_repeated(self, number: int) -> Sequence[bytes]:
        """Return the values of a repeated field of bytes, texts or messages."""
        return self._delimited.get(number, ())

    def get_text(self, number: int) -> str:
        """Return a text field. Raises `InvalidMessage`."""
        try:
            return self.get_bytes(number).decode()
        except UnicodeDecodeError:
            raise InvalidMessage(f"field {number} is not UTF-8") from None
