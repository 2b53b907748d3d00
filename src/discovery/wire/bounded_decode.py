"""Decoding of requests from untrusted peers: bounds their structure before any object is created, and works in steps.

In MessagePack, one byte can be a whole object. A request of a few megabytes could thus occupy the process for seconds and need
hundreds of megabytes. `decode_in_steps` first walks through the encoded data and counts. It then decodes a long list, such as the
registrations of a bulk request, in chunks. The caller lets other tasks run between the steps.
"""

from collections.abc import Generator, Hashable
from typing import Any, Final, NamedTuple, NoReturn, cast

import msgpack
import msgspec

from discovery.base.limits import MAX_ELEMENTS, MAX_NESTING

from . import go_msgpack


class Limits(NamedTuple):
    """Maximum number of values in a request, and maximum number of lists and maps among these values."""

    values: int
    containers: int


REQUEST: Final = Limits(values=262_144, containers=16_384)
"""Limits for one request. They allow a registration with 5,000 checks."""
BULK_REQUEST: Final = Limits(values=2_097_152, containers=262_144)
"""Limits for a request with many registrations.

They are so high that they only stop abusive requests, such as a long list of empty objects.
"""

_PART: Final = Limits(values=65_536, containers=8192)
"""Limits for a part that is decoded in one step: one element of a long list, or the request without that list."""
_MAX_DEPTH: Final = MAX_NESTING + 8
"""Maximum depth of nested lists and maps.

It exceeds the limit for HTTP requests, because a value from an HTTP request is itself nested in the fields of the RPC request.
"""
_SMALL_BYTES: Final = 16_384
"""Size up to which a request with few containers is decoded without counting."""
_LONG_LIST: Final = 64
"""Number of elements from which a list may be decoded in chunks."""
_CONTAINERS_PER_STEP: Final = 4096
_VALUES_PER_STEP: Final = 16_384


def _create_sizes() -> tuple[int, ...]:
    """Return a table with the encoded size of a MessagePack value for each first byte.

    The size is 0 if the value has a length field, or is a list or map.
    """
    sizes = {0xC0: 1, 0xC2: 1, 0xC3: 1, 0xCA: 5, 0xCB: 9, 0xCC: 2, 0xCD: 3, 0xCE: 5, 0xCF: 9, 0xD0: 2, 0xD1: 3, 0xD2: 5, 0xD3: 9}
    sizes |= {0xD4: 3, 0xD5: 4, 0xD6: 6, 0xD7: 10, 0xD8: 18}
    sizes |= dict.fromkeys((*range(128), *range(224, 256)), 1)
    sizes |= {first: 1 + first - 0xA0 for first in range(0xA0, 0xC0)}
    return tuple(sizes.get(first, 0) for first in range(256))


_SIZES: Final = _create_sizes()
_LENGTH_WIDTHS: Final = {0xD9: 1, 0xDA: 2, 0xDB: 4, 0xC4: 1, 0xC5: 2, 0xC6: 4, 0xC7: 1, 0xC8: 2, 0xC9: 4}
"""Size of the length field of a text, binary or extension value, by the value's first byte."""
_EXTENSIONS: Final = (0xC7, 0xC8, 0xC9)
_CONTAINER_STARTS: Final = bytes((*range(0x80, 0xA0), *range(0xDC, 0xE0)))
_IS_CONTAINER_START: Final = bytes(byte in _CONTAINER_STARTS for byte in range(256))
_OUTER_LISTS: Final = b"\x91" * (1024 - _MAX_DEPTH)
"""Beginnings of nested lists. msgpack has a fixed limit of 1,024 levels, of which these leave `_MAX_DEPTH` to a request."""


def is_simple(data: bytes) -> bool:
    """Return whether a request is so small and flat that it can be decoded at once."""
    return len(data) <= _SMALL_BYTES and data.translate(_IS_CONTAINER_START).count(1) <= _MAX_DEPTH


def _is_one_step(data: bytes) -> bool:
    """Return whether a request is certainly within all limits, and short enough for one step, without a loop in Python."""
    if len(data) > _SMALL_BYTES or data.translate(_IS_CONTAINER_START).count(1) > _CONTAINERS_PER_STEP:
        return False
    scanner = msgpack.Unpacker(max_buffer_size=len(_OUTER_LISTS) + len(data))
    scanner.feed(_OUTER_LISTS + data)
    try:
        scanner.skip()
    except msgpack.UnpackException, ValueError:
        return False
    return True


def decode_in_steps[T](data: bytes, value_type: type[T], limits: Limits = REQUEST) -> Generator[None, None, T]:
    """Decode one object of the given type, and return it. Other tasks may run between the steps.

    Raises `go_msgpack.DecodeError` if the object is invalid, exceeds `limits` or is nested too deeply.
    """
    if _is_one_step(data):
        return go_msgpack.decode(data, value_type)
    scanner = _Scanner(data, limits)
    long_list = yield from scanner.find_long_list()
    if long_list is None:
        return go_msgpack.decode(data, value_type)
    attribute = next(
        (field.name for field in msgspec.structs.fields(cast(Any, value_type)) if field.encode_name == long_list.name), None
    )
    rest = go_msgpack.decode(data[: long_list.start] + b"\x90" + data[long_list.end :], value_type)
    if attribute is None:
        return rest
    yield
    elements: list[object] = []
    decode = go_msgpack.make_decoder(cast(Hashable, value_type))
    for chunk in long_list.chunks:
        elements += getattr(decode(b"\x81" + long_list.key + chunk.header + data[chunk.start : chunk.end]), attribute)
        yield
    return cast(T, msgspec.structs.replace(cast(Any, rest), **{attribute: elements}))


class _Chunk(NamedTuple):
    """Consecutive elements of a long list. `header` is the MessagePack header for a list of just these elements."""

    header: bytes
    start: int
    end: int


class _LongList(NamedTuple):
    """Field with a list that is decoded in chunks. `key` is its encoded name."""

    name: str
    key: bytes
    start: int
    end: int
    chunks: list[_Chunk]


class _Scanner:
    """Walks through an encoded object without decoding it, and counts its values."""

    def __init__(self, data: bytes, limits: Limits) -> None:
        self._data = data
        self._limits = limits
        self._values = 0
        self._containers = 0

    def find_long_list(self) -> Generator[None, None, _LongList | None]:
        """Check the whole object. Return the field that must be decoded in chunks, or None if the object is small."""
        try:
            if not _is_map(self._data[0]):
                self._skip(0)
                return None
            return (yield from self._scan_fields())
        except IndexError:
            raise go_msgpack.DecodeError("invalid message: it is truncated") from None

    def _scan_fields(self) -> Generator[None, None, _LongList | None]:
        values, position = self._read_item_count(0)
        long_list: _LongList | None = None
        rest_values = rest_containers = 0
        for _ in range(values // 2):
            key_start = position
            position = self._skip(position)
            before = self._values, self._containers
            if long_list is None and _is_list(self._data[position]) and self._read_item_count(position)[0] >= _LONG_LIST:
                start = position
                chunks, position = yield from self._scan_elements(start)
                if len(chunks) > 1:
                    key = self._data[key_start:start]
                    long_list = _LongList(_decode_name(key), key, start, position, chunks)
                    continue
            else:
                position = self._skip(position)
            rest_values += self._values - before[0]
            rest_containers += self._containers - before[1]
            self._check_part(rest_values, rest_containers)
        return long_list

    def _scan_elements(self, position: int) -> Generator[None, None, tuple[list[_Chunk], int]]:
        """Divide the elements of a list into chunks that take about the same time to decode."""
        count, position = self._read_item_count(position)
        if count > MAX_ELEMENTS:
            _refuse(f"one of its lists has {count} elements, the limit is {MAX_ELEMENTS}")
        chunks: list[_Chunk] = []
        start = position
        first = 0
        before = self._values, self._containers
        for number in range(1, count + 1):
            size = _SIZES[self._data[position]]
            if size:
                position += size
                self._values += 1
            else:
                position = self._skip(position)
            is_full = self._values - before[0] >= _VALUES_PER_STEP or self._containers - before[1] >= _CONTAINERS_PER_STEP
            if is_full or number == count:
                chunks.append(_Chunk(b"\xdd" + (number - first).to_bytes(4, "big"), start, position))
                start = position
                first = number
                before = self._values, self._containers
                yield
        return chunks, position

    def _read_item_count(self, position: int) -> tuple[int, int]:
        """Return the number of values in a list or map, and the position of the first one. Keys of a map count as values."""
        first = self._data[position]
        if first < 0x90:
            return 2 * (first - 0x80), position + 1
        if first < 0xA0:
            return first - 0x90, position + 1
        width = 2 if first in (0xDC, 0xDE) else 4
        end = position + 1 + width
        items = int.from_bytes(self._data[position + 1 : end], "big")
        return (2 * items if _is_map(first) else items), end

    def _skip(self, position: int) -> int:
        """Count one value with all that it contains, and return the position after it. Raises `DecodeError`, `IndexError`."""
        data = self._data
        sizes = _SIZES
        values = containers = 0
        remaining = 1
        outer: list[int] = []
        while True:
            while remaining:
                remaining -= 1
                values += 1
                first = data[position]
                size = sizes[first]
                if size:
                    position += size
                elif first in _LENGTH_WIDTHS:
                    width = _LENGTH_WIDTHS[first]
                    # The data of an extension follows its type.
                    start = position + 1 + width + (first in _EXTENSIONS)
                    position = start + int.from_bytes(data[position + 1 : position + 1 + width], "big")
                elif _IS_CONTAINER_START[first]:
                    outer.append(remaining)
                    remaining, position = self._read_item_count(position)
                    containers += 1
                    if values + remaining > _PART.values or containers > _PART.containers:
                        self._check_part(values + remaining, containers)
                    if len(outer) > _MAX_DEPTH:
                        _refuse(f"it is nested more than {_MAX_DEPTH} levels deep")
                else:
                    raise go_msgpack.DecodeError(f"invalid message: unknown type {first:#04x}")
            if not outer:
                break
            remaining = outer.pop()
        self._values += values
        self._containers += containers
        if self._values > self._limits.values or self._containers > self._limits.containers:
            _refuse(f"it has more than {self._limits.values} values, or more than {self._limits.containers} lists and maps")
        return position

    def _check_part(self, values: int, containers: int) -> None:
        if values > _PART.values or containers > _PART.containers:
            _refuse(f"one of its elements has more than {_PART.values} values, or more than {_PART.containers} lists and maps")


def _is_map(first: int) -> bool:
    return 0x80 <= first < 0x90 or first in (0xDE, 0xDF)


def _is_list(first: int) -> bool:
    return 0x90 <= first < 0xA0 or first in (0xDC, 0xDD)


def _decode_name(key: bytes) -> str:
    name = go_msgpack.unpack(key)
    return name.decode(errors="replace") if isinstance(name, bytes) else ""


def _refuse(reason: str) -> NoReturn:
    raise go_msgpack.DecodeError(f"request rejected: {reason}")
