"""Pages of keys and leases for people. Keys are texts here, in which `\\xNN` stands for a byte that cannot be printed."""

import heapq
import re
from collections.abc import Iterator
from typing import Final

from discovery.features.etcd import schema
from discovery.state.containers.tables import Steps

from .key_index import KeyIndex
from .leases import Lease
from .pairs import Pair
from .store import EtcdStore

PAGE_SIZE: Final = 200
MAX_VERSIONS: Final = 100
_LEASES_PER_STEP: Final = 4096
_UNPRINTABLE: Final = re.compile(rb"[\x00-\x1f\x7f\\]")
_ESCAPED: Final = re.compile(rb"\\x([0-9a-f]{2})")


def format_key(key: bytes) -> str:
    """Return the text for a key. Control characters, backslashes and bytes that are not UTF-8 become `\\xNN`."""
    return _UNPRINTABLE.sub(lambda match: b"\\x%02x" % match[0][0], key).decode(errors="backslashreplace")


def parse_key(text: str) -> bytes:
    """Reverse `format_key`."""
    return _ESCAPED.sub(lambda match: bytes([int(match[1], 16)]), text.encode(errors="replace"))


def format_lease(lease_id: int) -> str:
    """Return the id as etcdctl prints it, or nothing for 0, which means no lease."""
    return f"{lease_id:016x}" if lease_id else ""


def _find_end(prefix: bytes) -> bytes | None:
    """Return the lowest key after all that start with `prefix`. None: there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else None


def _describe(pair: Pair) -> schema.KeyRow:
    return schema.KeyRow(
        key=format_key(pair.key),
        size=pair.value_size,
        create_revision=pair.create_revision,
        mod_revision=pair.mod_revision,
        version=pair.version,
        lease=format_lease(pair.lease),
    )


def list_keys(store: EtcdStore, request: schema.KeyListRequest) -> Steps[schema.KeyList]:
    """Return one page of the keys with a prefix. Raises `EtcdError` if a compaction or a restore interrupts the read."""
    index = store.keyspace.index
    revision = store.revision
    prefix = parse_key(request.prefix)
    start = max(prefix, parse_key(request.cursor))
    stop = _find_end(prefix)
    total = yield from index.count(prefix, stop, revision)
    if request.text or request.lease:
        rows = yield from _search(index.scan(start, stop, revision), parse_key(request.text).lower(), request.lease)
    else:
        rows = yield from _list_children(index, prefix, start, revision)
    store.keyspace.check_retained(revision)
    cursor = rows.pop().key if len(rows) > PAGE_SIZE else ""
    return schema.KeyList(enabled=True, revision=revision, total=total, rows=rows, cursor=cursor)


def _search(batches: Iterator[list[Pair]], text: bytes, lease_id: int) -> Steps[list[schema.KeyRow]]:
    matches: list[Pair] = []
    for batch in batches:
        matches += [pair for pair in batch if text in pair.key.lower() and (not lease_id or pair.lease == lease_id)]
        if len(matches) > PAGE_SIZE:
            break
        yield
    return [_describe(pair) for pair in matches[: PAGE_SIZE + 1]]


def _list_children(index: KeyIndex, prefix: bytes, first: bytes, revision: int) -> Steps[list[schema.KeyRow]]:
    """Return the keys from `first` on. All that share the part up to the next slash are one row, and are skipped."""
    rows: list[schema.KeyRow] = []
    start: bytes | None = first
    while start is not None and len(rows) <= PAGE_SIZE:
        pair = yield from _find_first(index.scan(start, _find_end(prefix), revision))
        if pair is None:
            break
        if child := pair.key[: pair.key.find(b"/", len(prefix)) + 1]:
            start = _find_end(child)
            rows.append(schema.KeyRow(key=format_key(child), keys=(yield from index.count(child, start, revision))))
        else:
            start = pair.key + b"\0"
            rows.append(_describe(pair))
    return rows


def _find_first(batches: Iterator[list[Pair]]) -> Steps[Pair | None]:
    for batch in batches:
        yield
        if batch:
            return batch[0]
    return None


def read_versions(store: EtcdStore, request: schema.KeyRequest) -> schema.KeyVersions:
    """Return the latest versions of a key since its creation, and one value."""
    pairs: list[Pair] = []
    pair = store.get(parse_key(request.key))
    while pair is not None and len(pairs) < MAX_VERSIONS:
        pairs.append(pair)
        pair = store.previous(pair)
    selected = next((each for each in pairs if request.revision in (0, each.mod_revision)), None)
    return schema.KeyVersions(enabled=True, versions=list(map(_describe, pairs)), value=selected.value if selected else b"")


def find_leases(store: EtcdStore, first_id: int) -> Steps[list[Lease]]:
    """Return the leases from this id on, in the order of their ids: those of one page, and one more."""
    all_ids = list(store.leases)
    lowest: list[int] = []
    for start in range(0, len(all_ids), _LEASES_PER_STEP):
        candidates = [each for each in all_ids[start : start + _LEASES_PER_STEP] if each >= first_id]
        lowest = heapq.nsmallest(PAGE_SIZE + 1, lowest + candidates)
        yield
    return [store.leases[each] for each in lowest if each in store.leases]
