"""Hand-built snapshots of the state store, and their restore."""

import struct
from collections.abc import Iterable

import msgspec

from discovery.model import commands as c
from discovery.state.snapshot import FORMAT
from discovery.state.store import StateStore
from tests.framework.schema import SCHEMA

SERVICE = {"node": "n", "service": {"ID": "s", "Service": "s", "CreateIndex": 1, "ModifyIndex": 1}}


def restore_store(chunks: Iterable[bytes]) -> StateStore:
    store = StateStore(SCHEMA)
    store.restore(chunks)
    return store


def frame(section: int, content: object) -> bytes:
    body = msgspec.msgpack.encode(content)
    return struct.pack(">IB", len(body), section) + body


HEADER = frame(0, {"format": FORMAT, "index": 5})
NO_ROWS = frame(255, {"rows": 0})
ONE_ROW = frame(255, {"rows": 1})


def restore_commands(data: bytes, size: int, restore_id: str = "r1") -> list[c.RestoreChunk]:
    parts = [data[start : start + size] for start in range(0, len(data), size)]
    return [c.RestoreChunk(restore_id, part, last=number == len(parts) - 1) for number, part in enumerate(parts)]
