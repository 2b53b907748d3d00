"""Disk for the simulation that uses the real log store: SQLite files, reopened after every crash.

A crash closes nothing. The restarted server gets a copy of the files. The interrupted write has left some sectors of its pages at
the end of the write-ahead log. The content of the store is compared with the image of the durable data.
"""

import math
import random
import shutil
from collections import Counter
from pathlib import Path

from discovery.raft.messages import Entry, SnapshotMeta
from discovery.storage.log import LogStore, StoredLog
from tests.robustness.simulation.raft.disk import Append, Disk, tear

SECTOR = 512
WAL_HEADER = 32
"""Size of the header that SQLite syncs before it writes the first frame of a write-ahead log."""
DATABASE, WRITE_AHEAD_LOG, MARK = "raft.db", "raft.db-wal", "raft.db.mark"


class StoredDisk(Disk):
    def __init__(self, directory: Path, counters: Counter[str]) -> None:
        super().__init__(directory / "0" / DATABASE, counters)
        self._directory = directory
        self._life = 0
        self._store_of_life: LogStore | None = None

    @property
    def _log(self) -> LogStore:
        assert self._store_of_life is not None
        return self._store_of_life

    def load(self, recent_bytes: float = math.inf) -> StoredLog:
        """Return the content of the store, and check that it is exactly what was synced."""
        LogStore(self.path).close()
        self._store_of_life = LogStore(self.path)
        stored = self._log.load()
        found = (stored.hard_state, stored.base_index, stored.entries)
        assert found == (self.hard_state, self.base_index, self.entries), f"{self.path} holds {found}"
        return self._log.load(recent_bytes)

    def read(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        return self._log.read(low, high, max_bytes)

    def reset(self, meta: SnapshotMeta) -> None:
        self._log.reset(meta)
        self.entries, self.base_index = [], meta.index

    def _compact(self, up_to: int) -> None:
        self._log.compact(up_to)
        if up_to > self.base_index:
            del self.entries[: up_to - self.base_index]
            self.base_index = up_to

    def _delete_files(self) -> None:
        shutil.rmtree(self.path.parent)
        self.path.parent.mkdir()

    def _store(self, write: Append) -> None:
        self._log.append(write.entries, write.hard_state)

    def _crash_during(self, write: Append | None, rng: random.Random) -> None:
        """Copy the files as a crash leaves them. An interrupted write has not updated the count of acknowledged writes."""
        before, after = self.path.parent, self._directory / str(self._life + 1)
        after.mkdir(parents=True)
        wal = before / WRITE_AHEAD_LOG
        shutil.copy(before / MARK, after)
        shutil.copy(before / DATABASE, after)
        synced = wal.read_bytes() if wal.exists() else b""
        if write is not None:
            self._store(write)
            written = wal.read_bytes()
            synced = synced or written[:WAL_HEADER]
            # The checkpoint after a configuration empties the file. Nothing of that write remains then.
            synced += tear(written[len(synced) :], SECTOR, rng) if written else b""
            self._counters["torn writes dropped"] += 1
        (after / WRITE_AHEAD_LOG).write_bytes(synced)
        self.close()
        shutil.rmtree(before)
        self._life += 1
        self.path = after / DATABASE

    def close(self) -> None:
        if self._store_of_life is not None:
            self._store_of_life.close()
            self._store_of_life = None
