"""Decoding of untrusted protobuf messages within limits. Source: Protocol Buffers, "Encoding".

The protobuf library decodes a whole message in one call, and allocates an object for each nested message. An empty one takes two
bytes on the wire, so 2 MiB of input can become 136 MiB. A limit on bytes alone is therefore not enough. `decode` first scans the
input and counts its fields at all levels. The message's descriptor tells the scan which fields have nested content.

The library only copies `bytes` fields and unknown fields, so each counts once, whatever it contains. That includes the payload
of an `Any`, which gets its own limits when it is decoded.

Message classes are generated from `.proto` files. Their modules import the library, so load them with `load_module` on first use.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, ClassVar, Final, Protocol, Self

from discovery.syntax.varint import read_varint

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
    DESCRIPTOR: ClassVar[Descriptor]

    @classmethod
    def FromString(cls, data: bytes) -> Self: ...


def decode[M: _Decodable](kind: type[M], data: bytes, *, max_fields: int = 256, max_bytes: int = 8 * 2**20) -> M:
    """Decode a message. `max_fields` includes nested fields and each item of a list. Raises `InvalidMessage`."""
    if len(data) > max_bytes:
        raise MessageTooLarge(f"it has {len(data)} bytes, expected at most {max_bytes}")
    # Each field takes at least one byte, so short messages need no scan.
    if len(data) > max_fields and _scan(kind.DESCRIPTOR, memoryview(data), max_fields, 0) < 0:
        raise MessageTooLarge(f"it has too many fields, expected at most {max_fields}")
    return decode_trusted(kind, data)


def decode_trusted[M: _Decodable](kind: type[M], data: bytes) -> M:
    """Decode a message without limits, for example from a local file. Raises `InvalidMessage`."""
    from google.protobuf.message import DecodeError

    try:
        return kind.FromString(data)
    except DecodeError, UnicodeDecodeError:
        raise InvalidMessage(f"it is not a valid {kind.__name__}, or one of its strings is not UTF-8") from None


def _scan(descriptor: Descriptor, data: memoryview, budget: int, depth: int) -> int:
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
