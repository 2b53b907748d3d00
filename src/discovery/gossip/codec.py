"""Encoding of memberlist's messages: its msgpack dialect, and compound, checksum and compression.

The dialect encodes a struct as a map from field names to values, sorted by name. Text and bytes both use the old "raw" family.
nil and missing fields mean zero values. Decoders skip unknown fields. Encoders omit empty source fields.

A packet consists of these layers, from the outside in: encryption (see `security`), checksum, compression, compound, message.
All but the last are optional.
"""

import types
from collections.abc import Callable, Generator, Sequence
from functools import cache
from typing import Annotated, Any, Final, NamedTuple, cast, get_args, get_origin, get_type_hints
from zlib import crc32

import msgpack
import msgspec

from .lzw import CorruptLzw, compress, decompress_in_steps
from .messages import KINDS, Compressed, Kind, Message, WireStruct

MAX_DECOMPRESSED_PACKET_BYTES: Final = 65_536
MAX_STREAM_BYTES: Final = 40 << 20
"""Maximum size of a stream's message after decompression."""
COMPOUND_OVERHEAD: Final = 2
"""Size in bytes of a compound message's header, and also of the length field for each of its parts."""

MAX_ITEMS: Final = 1024
"""Maximum number of entries in each map or list of a packet."""

_MAX_CONTAINERS: Final = 16_384
"""Maximum total number of maps and lists in one value.

Serf's state needs the most: one map for each recent user event.
"""

UNPACK_ERRORS: Final = (ValueError, TypeError, OverflowError, RecursionError, msgpack.UnpackException)
"""Exceptions that the msgpack library raises for invalid data."""

_LZW: Final = 0
_MAX_PARTS: Final = 255
_OMIT_IF_EMPTY: Final = ("Problem", "PrunedMembers", "SourceAddr", "SourceNode", "SourcePort", "UnixSeconds")


class MalformedMessage(ValueError):
    """Received bytes that are not a valid message. The text states the reason."""


def encode(message: Message) -> bytes:
    """Encode a message as its type byte followed by its msgpack map."""
    return bytes((KINDS[type(message)],)) + pack(message)


def pack(message: WireStruct) -> bytes:
    """Return the msgpack map without a type byte, as used by stream headers and Serf messages."""
    return pack_value(_to_map(message))


def pack_value(value: object) -> bytes:
    """Encode an untyped value. Maps keep their order."""
    return cast(bytes, msgpack.packb(value, use_bin_type=False))


def _to_map(message: WireStruct) -> dict[str, object]:
    fields: dict[str, object] = msgspec.to_builtins(message, builtin_types=(bytes,), order="sorted")
    for name in _OMIT_IF_EMPTY:
        if not fields.get(name, True):
            del fields[name]
    return fields


def unpack[T: WireStruct](data: bytes, struct_type: type[T], max_items: int = MAX_ITEMS) -> T:
    """Decode one struct. Ignore trailing bytes, as Go's decoder does. Raises `MalformedMessage`."""
    return to_struct(unpack_value(data, max_items), struct_type)


class ContainerLimit:
    """Counter that limits the total number of maps and lists in one decoded value.

    With only a limit for the length of each, nested maps and lists could contain millions of values.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.found = 0

    def count(self, container: object) -> object:
        """Count a decoded map or list, and return it. The library calls this for each one. Raises `ValueError`."""
        self.found += 1
        if self.found > self._limit:
            raise ValueError(f"more than {self._limit} nested maps or lists")
        return container


def unpack_value(data: bytes, max_items: int = MAX_ITEMS) -> Any:
    """Decode one untyped value, with text as bytes.

    Raises `MalformedMessage` if the data is invalid, or if a map or list has more than `max_items` entries.
    """
    limit = ContainerLimit(_MAX_CONTAINERS)
    try:
        return msgpack.unpackb(
            data,
            raw=True,
            strict_map_key=False,
            max_array_len=max_items,
            max_map_len=max_items,
            list_hook=limit.count,
            object_hook=limit.count,
        )
    except msgpack.ExtraData as extra:
        return extra.unpacked
    except UNPACK_ERRORS as error:
        raise MalformedMessage(f"invalid msgpack: {str(error) or type(error).__name__}") from error


def unpack_leading[T: WireStruct](data: bytes, struct_type: type[T]) -> tuple[T, bytes]:
    """Decode one struct and return it with the bytes after it. Raises `MalformedMessage`."""
    try:
        msgpack.unpackb(data, raw=True, strict_map_key=False, max_array_len=MAX_ITEMS, max_map_len=MAX_ITEMS)
    except msgpack.ExtraData as extra:
        return to_struct(extra.unpacked, struct_type), bytes(extra.extra)
    except UNPACK_ERRORS as error:
        raise MalformedMessage(f"invalid msgpack: {str(error) or type(error).__name__}") from error
    raise MalformedMessage(f"no data after {struct_type.__name__}")


def to_struct[T: WireStruct](value: Any, struct_type: type[T]) -> T:
    """Convert an unpacked map to a struct. Raises `MalformedMessage`."""
    return cast(T, _make_struct_converter(struct_type)(value))


_Converter = Callable[[Any], Any]


class _Field(NamedTuple):
    attribute: str
    convert: _Converter


@cache
def _make_struct_converter(struct_type: type[WireStruct]) -> _Converter:
    """Return the function that converts a map to this struct. It is built once from the annotations."""
    hints = get_type_hints(struct_type, include_extras=True)
    fields = {
        field.encode_name.encode(): _Field(field.name, _make_converter(hints[field.name]))
        for field in msgspec.structs.fields(struct_type)
    }

    def convert(value: Any) -> WireStruct:
        if type(value) is not dict:
            raise MalformedMessage(f"expected a map for {struct_type.__name__}, got {type(value).__name__}")
        values: dict[str, Any] = {}
        for key, item in value.items():
            field = fields.get(key)
            if field is not None and item is not None:
                values[field.attribute] = field.convert(item)
        return struct_type(**values)

    return convert


def _make_converter(annotation: Any) -> _Converter:
    origin = get_origin(annotation)
    arguments = get_args(annotation)
    if origin is Annotated:
        return _make_unsigned_converter(arguments[1].le)
    if origin is list:
        return _make_list_converter(arguments[0])
    if origin is dict:
        return _make_dict_converter(*arguments)
    if origin is types.UnionType:
        return _make_converter(arguments[0])
    return _SCALARS.get(annotation) or _make_struct_converter(annotation)


def _to_bytes(value: Any) -> bytes:
    if type(value) is not bytes:
        raise MalformedMessage(f"expected bytes, got {type(value).__name__}")
    return value


def _to_bool(value: Any) -> bool:
    if type(value) is not bool:
        raise MalformedMessage(f"expected a boolean, got {type(value).__name__}")
    return value


def _to_float(value: Any) -> float:
    if type(value) not in (float, int):
        raise MalformedMessage(f"expected a number, got {type(value).__name__}")
    return float(value)


def _make_unsigned_converter(limit: int) -> _Converter:
    def to_unsigned(value: Any) -> int:
        if type(value) is not int or not 0 <= value <= limit:
            raise MalformedMessage(f"expected an integer from 0 to {limit}, got {value!r:.40}")
        return value

    return to_unsigned


def _to_text(value: Any) -> str:
    if type(value) is not bytes:
        raise MalformedMessage(f"expected text, got {type(value).__name__}")
    try:
        return value.decode()
    except UnicodeDecodeError:
        raise MalformedMessage(f"text is not valid UTF-8: {value[:40]!r}") from None


_SCALARS: Final[dict[Any, _Converter]] = {bytes: _to_bytes, bool: _to_bool, float: _to_float, str: _to_text}


def _make_list_converter(annotation: Any) -> _Converter:
    convert = _make_converter(annotation)
    nullable = get_origin(annotation) is types.UnionType

    def to_list(value: Any) -> list[Any]:
        if type(value) is not list:
            raise MalformedMessage(f"expected a list, got {type(value).__name__}")
        return [None if item is None and nullable else convert(item) for item in value]

    return to_list


def _make_dict_converter(key: Any, value_annotation: Any) -> _Converter:
    convert_key = _make_converter(key)
    convert = _make_converter(value_annotation)

    def to_dict(value: Any) -> dict[Any, Any]:
        if type(value) is not dict:
            raise MalformedMessage(f"expected a map, got {type(value).__name__}")
        return {convert_key(name): convert(item) for name, item in value.items()}

    return to_dict


def make_compound(parts: Sequence[bytes]) -> bytes:
    """Combine messages into one packet. A single message needs no compound header."""
    if len(parts) == 1:
        return parts[0]
    assert 1 < len(parts) <= _MAX_PARTS, f"{len(parts)} parts in one compound message"
    lengths = b"".join(len(part).to_bytes(2, "big") for part in parts)
    return b"".join((bytes((Kind.COMPOUND, len(parts))), lengths, *parts))


def split_compound(body: bytes) -> tuple[list[bytes], int]:
    """Return the complete parts of a compound message, given without its type byte, and the number of truncated parts.

    Raises `MalformedMessage` if the table of lengths is incomplete.
    """
    if not body or len(body) < 1 + 2 * body[0]:
        raise MalformedMessage(f"compound message has {len(body)} bytes, which is too short for its table of lengths")
    start = 1 + 2 * body[0]
    parts = []
    for index in range(1, start, 2):
        end = start + int.from_bytes(body[index : index + 2], "big")
        if end > len(body):
            break
        parts.append(body[start:end])
        start = end
    return parts, body[0] - len(parts)


def add_crc(data: bytes) -> bytes:
    return bytes((Kind.CRC,)) + crc32(data).to_bytes(4, "big") + data


def check_crc(body: bytes) -> bytes:
    """Verify the checksum at the start of `body`, and return the data after it. Raises `MalformedMessage` on a mismatch.

    `body` is a checksum message without its type byte.
    """
    if len(body) < 4:
        raise MalformedMessage("checksum is truncated")
    expected = int.from_bytes(body[:4], "big")
    actual = crc32(body[4:])
    if expected != actual:
        raise MalformedMessage(f"expected checksum {expected:08x}, got {actual:08x}")
    return body[4:]


def compress_message(data: bytes) -> bytes:
    return encode(Compressed(_LZW, compress(data)))


def decompress_message(compressed: Compressed, limit: int) -> bytes:
    """Decompress a message. Raises `MalformedMessage` if it is invalid or the result exceeds `limit` bytes."""
    steps = decompress_message_in_steps(compressed, limit)
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: bytes = end.value
            return result


def decompress_message_in_steps(compressed: Compressed, limit: int) -> Generator[bool, None, bytes]:
    """Decompress like `decompress_message`, but in steps of about a millisecond, between which the caller can pause.

    Raises `MalformedMessage`.
    """
    if compressed.algo != _LZW:
        raise MalformedMessage(f"Cannot decompress unknown algorithm {compressed.algo}")
    try:
        return (yield from decompress_in_steps(compressed.buf, limit))
    except CorruptLzw as error:
        raise MalformedMessage(f"invalid compressed data: {error}") from error
