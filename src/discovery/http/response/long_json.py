"""Encoding of long values as JSON in parts, with pauses in between.

The result equals that of `to_json`. Long lists and maps are encoded in batches, also within records and other maps. With
`pretty`, each part is indented by the depth at which it occurs.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any, Final

import msgspec
from msgspec.structs import astuple

from discovery.model.records import CheckServiceNode, Record
from discovery.model.rpc.requests import NodeInfo
from discovery.tasks import Pauses
from discovery.tasks.response_memory import LARGE_BYTES, LimitReached, Share, response_share

from .reply import LazyParts, to_json

_MAX_ROWS: Final = 32
"""Maximum number of rows that are encoded without a pause. It is low, because a row may be a key with a value of 512 KiB."""
_CHECKS_PER_ROW: Final = 4
"""Number of checks that count as one row of an instance, so that a usual instance is a single row."""
_NESTED: Final = (NodeInfo, CheckServiceNode)
"""Types of list items that can have many rows themselves."""
_COLLECTIONS: Final = (list, dict)
_SCALARS: Final = frozenset({str, int, float, bool, type(None)})
_PART_BYTES: Final = 256 * 1024
"""Approximate size of the parts."""
_MAX_HELD_BYTES: Final = 32 << 20
"""Maximum size of an encoded list or map that is held in memory. A longer one is encoded twice: to measure it, and to send it."""
_INDENT: Final = 4
_PLACEHOLDER: Final = "\x00placeholder for a long value\x00"
"""Text that replaces a long value while the rest of its record is encoded."""
_ENCODED_PLACEHOLDER: Final = to_json(_PLACEHOLDER)


async def encode_json(value: Any, *, pretty: bool = False) -> list[bytes] | LazyParts:
    """Return `to_json(value)` in one or more parts. For a large value, wait while the memory limit for responses is reached."""
    share = response_share.get()
    while True:
        try:
            return await encode_within(share, value, pretty=pretty)
        except LimitReached:
            pass
        await share.acquire()


async def encode_within(share: Share, value: Any, *, pretty: bool) -> list[bytes] | LazyParts:
    """Encode like `encode_json`, but raise `LimitReached` instead of waiting."""
    if not is_long(value):
        data = to_json(value, pretty=pretty)
        if len(data) > LARGE_BYTES and not share.try_acquire():
            raise LimitReached
        return [data]
    pauses = Pauses()
    parts: list[bytes] = []
    size = 0
    is_held = True
    for part in _encode_parts(value, pretty=pretty):
        size += len(part)
        if part and size > LARGE_BYTES and not share.try_acquire():
            raise LimitReached
        if size > _MAX_HELD_BYTES and type(value) in (list, dict):
            parts = []
            is_held = False
        elif part:
            parts.append(part)
        await pauses.pause_if_due()
    # The caller may empty its list afterwards.
    return parts if is_held else LazyParts(size, partial(_encode_parts, value.copy(), pretty=pretty))


def _encode_parts(value: Any, *, pretty: bool) -> Iterator[bytes]:
    """Yield the JSON of `value` in parts. Between them, yield empty bytes to give the caller a chance to pause."""
    pending: list[bytes] = []
    size = 0
    for piece in _encode(value, 0 if pretty else None):
        pending.append(piece)
        size += len(piece)
        if size >= _PART_BYTES:
            yield b"".join(pending)
            pending = []
            size = 0
        else:
            yield b""
    yield b"".join(pending) + (b"\n" if pretty else b"")


def is_long(value: Any) -> bool:
    """Return whether `value` has too many rows to be encoded without a pause."""
    return _count_rows(value) > _MAX_ROWS


def _count_rows(value: Any) -> int:
    """Return the approximate number of rows in `value`. Counting stops early once it is clear that the value is long."""
    kind = type(value)
    if kind is list:
        if len(value) > _MAX_ROWS or not value or type(value[0]) not in _NESTED:
            return len(value)
        rows = 0
        parts = value
    elif kind is dict:
        if len(value) > _MAX_ROWS or _SCALARS.issuperset(map(type, value.values())):
            return len(value)
        rows = 0
        parts = value.values()
    elif kind is CheckServiceNode:
        return 1 + len(value.checks or ()) // _CHECKS_PER_ROW
    else:
        rows = 1
        parts = [part for part in astuple(value) if type(part) in _COLLECTIONS and part] if isinstance(value, Record) else ()
    for part in parts:
        if rows > _MAX_ROWS:
            break
        rows += _count_rows(part)
    return rows


def _collection_fields(record: Record) -> list[str]:
    return [name for name in record.__struct_fields__ if type(getattr(record, name)) in _COLLECTIONS]


# --- Parts -----------------------------------------------------------------------------------------------------------
# `depth` is the number of lists, maps and records that contain the value. None: the output is not indented.


def _encode(value: Any, depth: int | None) -> Iterator[bytes]:
    if _count_rows(value) <= _MAX_ROWS:
        yield _format(to_json(value), depth)
    elif type(value) is list:
        yield from _encode_items(value, depth)
    elif type(value) is dict:
        yield from _encode_entries(value, depth)
    else:
        yield from _encode_record(value, depth)


def _encode_items(items: list[Any], depth: int | None) -> Iterator[bytes]:
    yield _open(b"[", depth)
    batch: list[Any] = []
    rows = 0
    separator = b""
    for item in items:
        count = _count_rows(item) if type(item) in _NESTED else 1
        if batch and rows + count > _MAX_ROWS:
            yield separator + _strip(to_json(batch), depth)
            batch = []
            rows = 0
            separator = _separator(depth)
        if count > _MAX_ROWS:
            yield separator + _indentation(depth)
            yield from _encode(item, None if depth is None else depth + 1)
            separator = _separator(depth)
        else:
            batch.append(item)
            rows += count
    if batch:
        yield separator + _strip(to_json(batch), depth)
    yield _close(b"]", depth)


def _encode_entries(entries: dict[str, Any], depth: int | None) -> Iterator[bytes]:
    yield _open(b"{", depth)
    batch: dict[str, Any] = {}
    rows = 0
    separator = b""
    for key in sorted(entries):
        count = _count_rows(entries[key])
        if batch and rows + count > _MAX_ROWS:
            yield separator + _strip(to_json(batch), depth)
            batch = {}
            rows = 0
            separator = _separator(depth)
        if count > _MAX_ROWS:
            yield separator + _indentation(depth) + to_json(key) + (b":" if depth is None else b": ")
            yield from _encode(entries[key], None if depth is None else depth + 1)
            separator = _separator(depth)
        else:
            batch[key] = entries[key]
            rows += count
    if batch:
        yield separator + _strip(to_json(batch), depth)
    yield _close(b"}", depth)


def _encode_record(record: Record, depth: int | None) -> Iterator[bytes]:
    """Encode a record with placeholders for its lists and maps, and replace these by the encoded values."""
    names = _collection_fields(record)
    template = _format(to_json(msgspec.structs.replace(record, **dict.fromkeys(names, _PLACEHOLDER))), depth)
    pieces = template.split(_ENCODED_PLACEHOLDER)
    if len(pieces) != len(names) + 1:
        # The record itself contains the text of the placeholder.
        yield _format(to_json(record), depth)
        return
    yield pieces[0]
    for name, piece in zip(names, pieces[1:], strict=True):
        yield from _encode(getattr(record, name), None if depth is None else depth + 1)
        yield piece


# --- Indentation -----------------------------------------------------------------------------------------------------


def _format(data: bytes, depth: int | None) -> bytes:
    """Indent the JSON `data` for the nesting level `depth`, except for its first line. Return it unchanged if `depth` is None."""
    if depth is None:
        return data
    formatted = msgspec.json.format(b"[" * depth + data + b"]" * depth, indent=_INDENT)
    before = sum(2 + _INDENT * level for level in range(1, depth + 1))
    after = sum(2 + _INDENT * level for level in range(depth))
    return formatted[before : len(formatted) - after]


def _strip(data: bytes, depth: int | None) -> bytes:
    """Return the content of an encoded list or map, without its brackets."""
    if depth is None:
        return data[1:-1]
    return _format(data, depth)[2 : -2 - _INDENT * depth]


def _indentation(depth: int | None) -> bytes:
    return b"" if depth is None else b" " * _INDENT * (depth + 1)


def _separator(depth: int | None) -> bytes:
    return b"," if depth is None else b",\n"


def _open(bracket: bytes, depth: int | None) -> bytes:
    return bracket if depth is None else bracket + b"\n"


def _close(bracket: bytes, depth: int | None) -> bytes:
    return bracket if depth is None else b"\n" + b" " * _INDENT * depth + bracket
