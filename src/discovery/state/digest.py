"""Digest of the state, by which servers find out whether the same log has given them the same data.

Correct servers must have equal digests, whether they have applied the log or loaded a snapshot, and no matter when each was
upgraded. A hash of the snapshot file does not work, because their snapshots do not always have equal bytes. So the digest leaves
out what may differ:

- The order of the entries in maps. Instances with equal metadata share one map, and the order of past writes decides which.
- Disposable sections (data that a rollback may drop), and the fields `Interval` and `Timeout` of checks. A server lacks any such
  data that arrived while it ran release 0.2.0.
- Topics and tombstones. They are not client data, and only give reads their index.
"""

from collections.abc import Generator
from hashlib import sha256
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from discovery.model.commands import FIRST_DISPOSABLE
from discovery.model.feature import Schema

from .snapshot import Snapshot, divide_rows

_IGNORED_SECTIONS: Final = frozenset({"topics", "topic_tombstones", "key_tombstones", "tree_tombstones"})

_encoder: Final = msgspec.msgpack.Encoder(enc_hook=int, order="deterministic")


def compute_digests(schema: Schema, snapshot: Snapshot, secret: bytes) -> Generator[None, None, dict[str, str]]:
    """Return a hexadecimal digest for the state index and for each section with rows, by name. May run in another thread.

    Yields after each batch of rows. Without `secret`, a digest would let its reader test guesses of the values.
    """
    hashes = {"index": sha256(secret + b"%d" % snapshot.index)}
    for number, (name, _) in schema.sections.items():
        if number >= FIRST_DISPOSABLE or name in _IGNORED_SECTIONS:
            continue
        for rows in divide_rows(snapshot.rows(name)):
            if name == "checks":
                rows = [replace(check, interval="", timeout="") for check in rows]
            hashes.setdefault(name, sha256(secret)).update(_encode(rows))
            yield
    return {name: each.hexdigest() for name, each in hashes.items()}


def _encode(rows: list[Any]) -> bytes:
    try:
        return _encoder.encode(rows)
    except TypeError:
        # msgspec sorts only maps whose keys are text. An RPC client can put others into the configuration of a proxy.
        return _encoder.encode(_sort_maps(msgspec.msgpack.decode(msgspec.msgpack.encode(rows, enc_hook=int))))


def _sort_maps(value: Any) -> Any:
    if isinstance(value, dict):
        return {_encoder.encode(key).hex(): _sort_maps(item) for key, item in value.items()}
    return list(map(_sort_maps, value)) if isinstance(value, list) else value
