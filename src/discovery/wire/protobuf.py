"""Decoding of untrusted protobuf messages within limits. Source: Protocol Buffers, "Encoding".

The protobuf library decodes a whole message in one call, and allocates an object for each nested message. An empty one takes two
bytes on the wire, so 2 MiB of input can become 136 MiB. A limit on bytes alone is therefore not enough. `decode` first scans the
input and counts its fields at all levels. The message's descriptor tells the scan which fields have nested content.

The library only copies `bytes` fields and unknown fields, so each counts once, whatever it contains. That includes the payload
of an `Any`, which gets its own limits when it is decoded.

Message classes are generated from `.proto` files. Their modules import the library, so load them with `load_module` on first use.
"""

import math
import struct
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Final, Protocol, Self, TypeAlias, TypeVar

from discovery.syntax.varint import encode_varint, read_varint

if TYPE_CHECKING:
    from google.protobuf.descriptor import Descriptor

DELIMITED: Final = 2
"""Wire type of strings, bytes, nested messages and packed lists."""
_VARINT: Final = 0
_FIXED_SIZES: Final = {1: 8, 5: 4}
_MAX_DEPTH: Final = 100
"""Maximum nesting of messages. The library has the same limit."""


class InvalidMessage(ValueError):
    """Bytes that are not the expected message."""


class MessageTooLarge(InvalidMessage):
    """Message with too many bytes or fields."""


class _Decodable(Protocol):
    DESCRIPTOR: ClassVar["Descriptor"]

    @classmethod
    def FromString(cls, data: bytes) -> Self: ...


M = TypeVar("M", bound=_Decodable)


def decode(kind: type[M], data: bytes, *, max_fields: int = 256, max_bytes: int = 8 * 2**20) -> M:
    """Decode a message. `max_fields` includes nested fields and each item of a list. Raises `InvalidMessage`."""
    if len(data) > max_bytes:
        raise MessageTooLarge(f"it has {len(data)} bytes, expected at most {max_bytes}")
    # Each field takes at least one byte, so short messages need no scan.
    if len(data) > max_fields and _scan(kind.DESCRIPTOR, memoryview(data), max_fields, 0) < 0:
        raise MessageTooLarge(f"it has too many fields, expected at most {max_fields}")
    return decode_trusted(kind, data)


def decode_trusted(kind: type[M], data: bytes) -> M:
    """Decode a message without limits, for example from a local file. Raises `InvalidMessage`."""
    from google.protobuf.message import DecodeError

    try:
        return kind.FromString(data)
    except (DecodeError, UnicodeDecodeError):
        raise InvalidMessage(f"it is not a valid {kind.__name__}, or one of its strings is not UTF-8") from None


def _scan(descriptor: "Descriptor", data: memoryview, budget: int, depth: int) -> int:
    """Subtract the fields of a message from `budget`, and return the rest. Stop as soon as it is negative."""
    if depth > _MAX_DEPTH:
        raise InvalidMessage(f"it is nested too deeply, expected at most {_MAX_DEPTH} levels")
    fields = descriptor.fields_by_number
    for number, wire_type, start, end in split_fields(data):
        budget -= 1
        if wire_type == DELIMITED and start < end and (field := fields.get(number)):
            if field.message_type is not None:
                budget = _scan(field.message_type, data[start:end], budget, depth + 1)
            elif field.type not in (field.TYPE_STRING, field.TYPE_BYTES):
                # A packed list has at most one number per byte.
                budget -= end - start
        if budget < 0:
            break
    return budget


def split_fields(data: bytes | memoryview) -> Iterator[tuple[int, int, int, int]]:
    """Yield each field's number and wire type, and the start and end of its value. Raises `InvalidMessage`, also for groups."""
    end = 0
    while end < len(data):
        try:
            tag, start = read_varint(data, end)
            wire_type = tag & 7
            if wire_type == DELIMITED:
                size, start = read_varint(data, start)
                end = start + size
            elif wire_type == _VARINT:
                _, end = read_varint(data, start)
            else:
                end = start + _FIXED_SIZES[wire_type]
        except LookupError:
            raise InvalidMessage("a field is incomplete, or has an unknown wire type") from None
        if end > len(data) or tag >= 2**32:
            raise InvalidMessage("a field is incomplete, or has an invalid number")
        yield tag >> 3, wire_type, start, end


_FIXED_64: Final = 1
_DELIMITED: Final = 2
_DOUBLE: Final = struct.Struct("<d")
_MASK: Final = 2**64 - 1

Field: TypeAlias = int | str | bytes | Sequence[str | bytes] | None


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
    # Receivers refuse the whole message if one text is not UTF-8.
    data = value.encode(errors="replace") if isinstance(value, str) else value
    return encode_varint(number << 3 | _DELIMITED) + encode_varint(len(data)) + data


def encode_map(entries: Mapping[str, str | bytes] | None) -> list[bytes]:
    """Encode the entries of a protobuf map. The result can be passed to `encode_message` as the value of a field."""
    return [encode_message({1: key, 2: value}) for key, value in (entries or {}).items()]


def encode_duration(nanoseconds: int | None) -> bytes:
    """Encode a `google.protobuf.Duration`."""
    if not nanoseconds:
        return b""
    seconds, rest = divmod(abs(nanoseconds), 10**9)
    return encode_message({1: seconds, 2: rest} if nanoseconds > 0 else {1: -seconds, 2: -rest})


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
