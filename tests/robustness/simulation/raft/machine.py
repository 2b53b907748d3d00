"""Replicated state machine of the simulation: the real state store and the real encoding of commands."""

import zlib

import msgspec

from discovery.raft.messages import Entry, EntryKind
from discovery.state.store import Result, StateStore
from tests.framework.schema import SCHEMA, decode_block

ReadValue = tuple[str, int] | None
"""Value and ModifyIndex of a key. None if the key does not exist."""


class _Image(msgspec.Struct, array_like=True):
    applied: int
    digest: int
    state: bytes


class Machine:
    """State machine.

    `digest` covers all applied entries and their results: if it is equal at one index, the histories are equal.
    """

    def __init__(self) -> None:
        self.applied = 0
        self.digest = 0
        self.store = StateStore(SCHEMA)

    def apply(self, entry: Entry) -> list[Result]:
        """Apply an entry and return one result per command."""
        if entry.index != self.applied + 1:
            raise AssertionError(f"entry {entry.index} applied after {self.applied}")
        self.applied = entry.index
        results = self.store.apply(decode_block(entry.data)) if entry.kind is EntryKind.COMMAND else []
        summary = f"{entry.index}@{entry.term} {entry.kind} {results} {self.store.index}".encode()
        self.digest = zlib.crc32(entry.data, zlib.crc32(summary, self.digest))
        return results

    def read(self, key: str) -> ReadValue:
        entry = self.store.kv.get(key).value
        return None if entry is None else ((entry.value or b"").decode(), entry.modify_index)

    def snapshot(self) -> bytes:
        return msgspec.msgpack.encode(_Image(self.applied, self.digest, b"".join(self.store.capture().chunks())))

    def restore(self, image: bytes) -> None:
        stored = msgspec.msgpack.decode(image, type=_Image)
        self.applied, self.digest = stored.applied, stored.digest
        self.store.restore([stored.state])
