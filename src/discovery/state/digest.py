"""Digest of the state, by which servers find out whether the same log has given them the same data.

Correct servers must have equal digests, whether they have applied the log or loaded a snapshot, and no matter when each was
upgraded. A hash of the snapshot file does not work, because their snapshots do not always have equal bytes. So the digest leaves
out what may differ:

- The order of the entries in maps. Instances with equal metadata share one map, and the order of past writes decides which.
- Disposable sections (data that a rollback may drop), the fields `Interval` and `Timeout` of checks, and `FollowsMainGroup` of
  ranged prefixes. An old data directory may be missing such data for good, while those of the other servers have it.
- Topics and tombstones. They are not client data, and only give reads their index.
"""

from collections.abc import Callable, Generator, Iterable, Iterator
from hashlib import sha256
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from discovery.model.commands import FIRST_DISPOSABLE, encode_array_header
from discovery.model.feature import Schema
from discovery.model.records import DirEntry

from .snapshot import Snapshot

_IGNORED_SECTIONS: Final = frozenset({"topics", "topic_tombstones", "key_tombstones", "tree_tombstones"})
_BATCH_ROWS: Final = 500
_BATCH_BYTES: Final = 256 * 1024

_encoder: Final = msgspec.msgpack.Encoder(enc_hook=int, order="deterministic")


def compute_digests(schema: Schema, snapshot: Snapshot, secret: bytes) -> Generator[None, None, dict[str, str]]:
    """Return a hexadecimal digest for the state index and for each section with rows, by name. May run in another thread.

    Yields between rows. Without `secret`, a digest would let its reader test guesses of the values.
    """
    hashes = {"index": sha256(secret + b"%d" % snapshot.index)}
    for number, (name, _) in schema.sections.items():
        if number >= FIRST_DISPOSABLE or name in _IGNORED_SECTIONS:
            continue
        for rows in _divide_rows(snapshot.rows(name)):
            if name == "checks":
                rows = [replace(check, interval="", timeout="") for check in rows]
            elif name == "range_table":
                rows = [replace(row, prefixes=tuple(replace(p, follows_main_group=False) for p in row.prefixes)) for row in rows]
            before = hashes.get(name) or sha256(secret)
            try:
                hashes[name] = before.copy()
                yield from _hash_rows(hashes[name].update, rows, _encoder.encode)
            except TypeError:
                # msgspec sorts only maps whose keys are text. An RPC client can put others into the configuration of a proxy.
                hashes[name] = before
                yield from _hash_rows(before.update, rows, _encode_with_any_keys)
    return {name: each.hexdigest() for name, each in hashes.items()}


def _divide_rows(rows: Iterable[Any]) -> Iterator[list[Any]]:
    """Divide rows into batches. The digest depends on their lengths, so this rule must be the same in all releases."""
    batch: list[Any] = []
    size = 0
    for row in rows:
        batch.append(row)
        if type(row) is DirEntry and row.value is not None:
            size += len(row.value)
        elif type(row) is bytes:
            size += len(row)
        if len(batch) >= _BATCH_ROWS or size >= _BATCH_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


def _hash_rows(update: Callable[[bytes], None], rows: list[Any], encode: Callable[[Any], bytes]) -> Iterator[None]:
    """Pass the encoded list of `rows` to `update` in steps. The whole list can have gigabytes."""
    pending = bytearray(encode_array_header(len(rows)))
    for row in rows:
        if len(pending) >= _BATCH_BYTES:
            update(bytes(pending))
            pending.clear()
            yield
        pending += encode(row)
    update(bytes(pending))
    yield


def _encode_with_any_keys(row: Any) -> bytes:
    return _encoder.encode(_sort_maps(msgspec.msgpack.decode(msgspec.msgpack.encode(row, enc_hook=int))))


def _sort_maps(value: Any) -> Any:
    if isinstance(value, dict):
        return {_encoder.encode(key).hex(): _sort_maps(item) for key, item in value.items()}
    return list(map(_sort_maps, value)) if isinstance(value, list) else value
