"""Application of committed log entries to the state store.

One entry may delete a million keys, but heartbeats and requests must not wait for it. So entries are applied in *passes* of about
`APPLY_BUDGET` seconds. A large entry takes several passes, and is *half applied* between them (see `store_reader`).
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from typing import Final

from discovery.base.errors import DiscoveryError, NoLeader
from discovery.model import commands as c
from discovery.raft.core import Raft
from discovery.raft.messages import (
    Entry,
    EntryKind,
    decode_configuration,
)
from discovery.replication.timestamps import current_time
from discovery.state.catalog_state import changes_only_keys
from discovery.state.store import ReadChunk, Result, StateLost, StateStore
from discovery.storage.force_configuration import is_forced
from discovery.storage.log import LogStore
from discovery.tasks import RAFT_THREADS, ReadAhead, runtime
from discovery.telemetry import Metrics

from .proposals import fail_future
from .received_blocks import ReceivedBlocks
from .store_reader import StoreReader

APPLY_BUDGET: Final = 0.005
"""Seconds after which a pass of apply ends, so that heartbeats and requests are not delayed. The next iteration continues."""

READ_BYTES: Final = 1 << 20
"""Maximum bytes of log entries that are read from the disk at once, to send them to a follower or to apply them."""


class Progress:
    """Flag that says whether a part of the state is half applied, with the reads that wait for that part."""

    def __init__(self) -> None:
        self.is_applying = False
        self._waiters: list[asyncio.Future[None]] = []
        self._is_stopped = False

    async def finish_entry(self) -> None:
        """Wait until nothing is half applied. Raises `DiscoveryError` if the replica stops first."""
        while self.is_applying:
            if self._is_stopped:
                raise NoLeader("this server has stopped")
            self._waiters.append(asyncio.get_running_loop().create_future())
            await self._waiters[-1]

    def stop(self, error: DiscoveryError) -> None:
        self._is_stopped = True
        for waiter in self._waiters:
            fail_future(waiter, error)


class Applier(Progress):
    """Queue of committed entries, and the only writer of the store apart from snapshots.

    `may_be_old` returns whether the entry at an index may have been written before this server started. `on_applied` gets each
    finished entry with the results of its commands, and `on_failure` an entry that raised. `schedule` requests another pass.
    """

    def __init__(
        self,
        raft: Raft,
        store: StateStore,
        log_store: LogStore,
        metrics: Metrics,
        *,
        may_be_old: Callable[[int], bool],
        on_applied: Callable[[Entry, list[Result]], None],
        on_failure: Callable[[Entry, Exception], None],
        schedule: Callable[[], None],
    ) -> None:
        super().__init__()
        self._raft = raft
        self._store = store
        self._log_store = log_store
        self._metrics = metrics
        self._may_be_old = may_be_old
        self._on_applied = on_applied
        self._on_failure = on_failure
        self._schedule = schedule
        self.catalog = Progress()
        """Progress of the store's `CatalogState`, which is whole during an entry that changes only keys."""
        self.reader = StoreReader(store, self, self.catalog)
        self.received_blocks = ReceivedBlocks(store.schema)
        self.queue: deque[Entry] = deque()
        self.has_failed = False
        """Whether an entry has raised an exception. No entry may be queued until a snapshot has replaced the state."""
        self._steps: Iterator[None] | None = None
        """Remaining work for the first entry of the queue, or None if that entry has not been started."""
        self._results: list[Result] = []
        self._restore_reader = ReadAhead(RAFT_THREADS)
        store.keep_chunk = self._locate_chunk
        store.read_ahead = self._restore_reader.read

    @property
    def has_work(self) -> bool:
        """Whether a committed entry is on this server's disk, and can be applied."""
        raft = self._raft
        return raft.applied_index < raft.commit_index and raft.applied_index < raft.persisted_index and not self.has_failed

    def stop(self, error: DiscoveryError) -> None:
        super().stop(error)
        self.catalog.stop(error)

    def begin_snapshot(self) -> None:
        """Drop the queued entries, because the snapshot that is about to be installed covers them."""
        assert self._steps is None, "a snapshot is only received between two entries"
        self.queue.clear()
        self.received_blocks.clear()
        self.is_applying = self.catalog.is_applying = True

    def finish_snapshot(self) -> None:
        self.is_applying = self.catalog.is_applying = False
        self.has_failed = False
        self._notify_readers()

    def run_pass(self) -> bool:
        """Apply queued entries for about `APPLY_BUDGET` seconds. Return False if a restore is still waiting for the disk."""
        if (reading := self._restore_reader.pending) is not None and not reading.done():
            return False
        started = runtime.monotonic()
        count = self._apply_entries(started + APPLY_BUDGET)
        seconds = runtime.monotonic() - started
        self._metrics.raft_commit_num_logs.set(count)
        self._metrics.raft_fsm_apply.observe(seconds)
        self._metrics.raft_observer.record_apply(seconds, has_completed_entry=count > 0)
        return True

    def _apply_entries(self, deadline: float) -> int:
        """Apply entries until `deadline`, and return how many were completed."""
        count = 0
        # After an entry that took several passes, the reads that waited for it run first. Otherwise they could starve.
        is_continued = self._steps is not None
        while self.queue:
            entry = self.queue[0]
            try:
                if not self._apply_entry(entry, deadline):
                    break
            except MemoryError, StateLost:
                raise
            except Exception as error:
                self._steps = None
                self.is_applying = self.catalog.is_applying = False
                self._results = []
                self.queue.clear()
                self.has_failed = True
                self._on_failure(entry, error)
                self._notify_readers()
                break
            self._steps = None
            self.is_applying = self.catalog.is_applying = False
            self.queue.popleft()
            self._raft.applied(entry.index)
            self._on_applied(entry, self._results)
            self._results = []
            self._notify_readers()
            while self._store.garbage:
                self._free(self._store.garbage.pop())
            count += 1
            if is_continued or runtime.monotonic() >= deadline:
                break
        return count

    def _free(self, steps: Iterator[None]) -> None:
        """Free a dropped table, with one step in each iteration of the event loop."""
        for _ in steps:
            asyncio.get_running_loop().call_soon(self._free, steps)
            return

    def _apply_entry(self, entry: Entry, deadline: float) -> bool:
        """Begin or continue to apply an entry, and return whether it is finished."""
        if self._steps is None:
            if entry.kind is EntryKind.COMMAND:
                commands = self.received_blocks.take(entry)
                self.catalog.is_applying = not changes_only_keys(commands)
                self._steps = self._store.apply_in_steps(commands, self._results)
            elif entry.kind is EntryKind.CONFIGURATION and is_forced(entry, self._raft.term_at(entry.index - 1) or 0):
                self.catalog.is_applying = True
                self._steps = self._store.recover(decode_configuration(entry.data).ids())
            else:
                return True
        self.is_applying = True
        self._store.feed.time = "" if self._may_be_old(entry.index) else current_time()
        for _ in self._steps:
            if (reading := self._restore_reader.pending) is not None:
                reading.add_done_callback(lambda _: self._schedule())
                return False
            if runtime.monotonic() >= deadline:
                return False
        return True

    def _notify_readers(self) -> None:
        for notify in self.reader.on_applied:
            notify(self._store)
        for progress in (self, self.catalog):
            for waiter in progress._waiters:
                if not waiter.done():
                    waiter.set_result(None)
            progress._waiters = []

    def _locate_chunk(self, _chunk: bytes) -> ReadChunk:
        """Return a function that reads the restore chunk that is currently being applied, by fetching it from the log again.

        The entry stays in the log, because no snapshot is taken during a restore. The function may run in another thread.
        """
        index = self.queue[0].index
        position = len(self._results)

        def read() -> bytes:
            (entry,) = self._log_store.read(index, index, READ_BYTES)
            command = self._store.schema.decode_block(entry.data)[position]
            assert isinstance(command, c.RestoreChunk)
            return command.data

        return read
