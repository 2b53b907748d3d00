"""Reads of one key or a range of keys, with filters, order and limit."""

from collections.abc import Callable, Iterator
from heapq import merge
from itertools import islice
from operator import attrgetter
from typing import Any, Final

from discovery.state.containers.tables import Steps

from . import operations as o
from .keyspace import Keyspace
from .pairs import Pair

_SORT_BATCH: Final = 2048
_PAIRS_PER_STEP: Final = 512
_SORT_KEYS: Final[dict[int, Callable[[Pair], Any]]] = {
    o.BY_KEY: attrgetter("key"),
    o.BY_VERSION: attrgetter("version"),
    o.BY_CREATE: attrgetter("create_revision"),
    o.BY_MOD: attrgetter("mod_revision"),
    o.BY_VALUE: attrgetter("value"),
}


def find_stop(key: bytes, range_end: bytes) -> bytes | None:
    """Return the lowest key after the range of a request. None: the range has no end."""
    return None if range_end == o.NO_END else range_end or key + b"\0"


def read_key(keyspace: Keyspace, request: o.Range, current: int) -> o.RangeResult:
    """Read one key. `current` is the newest revision that the caller sees. Raises `EtcdError`."""
    keyspace.range_count += 1
    pair = keyspace.index.get(request.key, keyspace.resolve(request.revision, current))
    if pair is None:
        return o.RangeResult(current)
    if request.count_only or (_has_filters(request) and not _passes_filters(request, pair)):
        return o.RangeResult(current, [], 1)
    return o.RangeResult(current, [pair.encode_without_value() if request.keys_only else pair.encoded], 1)


def read_range(keyspace: Keyspace, request: o.Range, current: int) -> Steps[o.RangeResult]:
    """Read any range, like `read_key`."""
    if not request.range_end:
        return read_key(keyspace, request, current)
    keyspace.range_count += 1
    revision = keyspace.resolve(request.revision, current)
    stop = find_stop(request.key, request.range_end)
    count = yield from keyspace.index.count(request.key, stop, revision)
    pairs = [] if request.count_only else (yield from _collect(keyspace.index.scan(request.key, stop, revision), request))
    keyspace.check_retained(revision)
    ordered = iter(pairs)
    if _needs_sort(request):
        ordered = yield from sort_in_steps(pairs, _SORT_KEYS[request.sort_target], reverse=request.sort_order == o.SORT_DESCEND)
    more = 0 < request.limit < len(pairs)
    kvs = yield from _encode(islice(ordered, request.limit) if more else ordered, keys_only=request.keys_only)
    return o.RangeResult(current, kvs, count, more)


def _collect(batches: Iterator[list[Pair]], request: o.Range) -> Steps[list[Pair]]:
    """Return the pairs that pass the filters. In key order, stop as soon as the limit is exceeded."""
    pairs: list[Pair] = []
    for batch in batches:
        pairs += [pair for pair in batch if _passes_filters(request, pair)] if _has_filters(request) else batch
        if 0 < request.limit < len(pairs) and not _needs_sort(request):
            break
        yield
    return pairs


def _encode(pairs: Iterator[Pair], *, keys_only: bool) -> Steps[list[bytes]]:
    kvs: list[bytes] = []
    while batch := [pair.encode_without_value() if keys_only else pair.encoded for pair in islice(pairs, _PAIRS_PER_STEP)]:
        kvs += batch
        yield
    return kvs


def _needs_sort(request: o.Range) -> bool:
    return request.sort_target != o.BY_KEY or request.sort_order == o.SORT_DESCEND


def sorts_by_bytes(request: o.Range) -> bool:
    """Return whether a range is sorted by its keys or values, which can be large."""
    return _needs_sort(request) and request.sort_target in (o.BY_KEY, o.BY_VALUE)


def _has_filters(request: o.Range) -> bool:
    return request.min_mod_revision | request.max_mod_revision | request.min_create_revision | request.max_create_revision != 0


def _passes_filters(request: o.Range, pair: Pair) -> bool:
    modified = pair.mod_revision
    created = pair.create_revision
    if not request.min_mod_revision <= modified <= (request.max_mod_revision or modified):
        return False
    return request.min_create_revision <= created <= (request.max_create_revision or created)


def sort_in_steps(items: list[Any], key: Callable[[Any], Any] | None = None, *, reverse: bool = False) -> Steps[Iterator[Any]]:
    """Sort batches of `items`, and return an iterator that merges them. Equal items keep their order."""
    batches = []
    for start in range(0, len(items), _SORT_BATCH):
        batches.append(sorted(items[start : start + _SORT_BATCH], key=key, reverse=reverse))
        yield
    return iter(merge(*batches, key=key, reverse=reverse))
