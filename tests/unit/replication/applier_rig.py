"""An applier with a real store and a single-voter Raft core, without a disk or a network."""

import asyncio
from unittest import mock

from discovery.model import commands as c
from discovery.replication import applier
from discovery.state.store import Result, StateStore
from discovery.storage.log import LogStore
from discovery.telemetry import Metrics
from tests.framework.schema import SCHEMA
from tests.unit.raft.rig import S1, as_leader, raft

KEYS = 400
"""Number of keys in a long entry. The store pauses three times or more within it."""


def count_keys(store: StateStore) -> int:
    return len(store.kv.rows)


class Rig:
    def __init__(self) -> None:
        self.raft = as_leader(raft(voters=[S1]))
        self.store = StateStore(SCHEMA)
        self.results: dict[int, list[Result]] = {}
        self.failures: list[int] = []
        self.applier = applier.Applier(
            self.raft,
            self.store,
            mock.Mock(LogStore),
            Metrics(),
            may_be_old=lambda index: False,
            on_applied=lambda entry, results: self.results.update({entry.index: results}),
            on_failure=lambda entry, error: self.failures.append(entry.index),
            schedule=lambda: None,
        )
        self.reader = self.applier.reader
        # There is no stored log from which a restore could read its chunks again.
        self.store.keep_chunk = lambda chunk: lambda: chunk
        self.store.read_ahead = iter

    def commit(self, data: bytes) -> int:
        """Queue an entry for the applier, and return its index."""
        self.raft.propose(data)
        while self.raft.has_ready() and (ready := self.raft.ready()):
            self.applier.queue.extend(ready.committed)
            if ready.write_id is not None:
                self.raft.persisted(ready.write_id)
        return self.raft.last_index

    def commit_keys(self, prefix: str, count: int = KEYS) -> int:
        return self.commit(c.encode_block([c.KV("set", f"{prefix}/{number}") for number in range(count)]))

    def run_step(self) -> None:
        with mock.patch.object(applier, "APPLY_BUDGET", 0.0):
            self.applier.run_pass()

    def begin_long_entry(self, prefix: str = "a") -> None:
        self.commit_keys(prefix)
        self.run_step()
        assert self.applier.is_applying

    async def apply_all(self) -> None:
        """Apply one step in each iteration of the event loop."""
        while self.applier.queue:
            self.run_step()
            await asyncio.sleep(0)
