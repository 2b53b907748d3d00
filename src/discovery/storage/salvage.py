"""Construction of a new Raft log from the intact parts of corrupt logs, of one server or of several.

Usually the leader rebuilds a server whose files are corrupt. But a server may be able to repair itself, and if too many servers
are corrupt, there is no leader. Their files together may still have every entry.

The *remains* of a server are the entries and snapshots in its Raft directory that pass their checksums. A *gap* is an index for
which it has no intact entry.

The rule: two logs that have an entry with the same index and term are equal up to that entry (Raft paper, 5.3). So one log may
fill the gaps of another only up to such a point. All entries of one term come from one leader, so it is enough that both logs
have entries of the same term. The new log starts at the newest matching snapshot. It ends before the first entry without an
intact copy, because later entries depend on that entry.

Example: server A has the entries 1 to 100, and has lost entry 40. Server B has the entries 1 to 80, and has lost entry 60.

1. Both have entry 80 with term 3, so their logs are equal up to index 80.
2. Starting from A, entry 40 is taken from B. The result ends at index 100.
3. Starting from B, entry 60 is taken from A. The result ends at index 80.
4. `salvage` chooses the result whose last entry has the highest term and index: that of step 2.

Taking each index from any server that has it would not work. A server may hold uncommitted entries that a later leader has
overwritten on the others, and the mixture would be a log that has never existed.

All functions block, and raise `OSError` or `StorageError`. The logs must be closed.
"""

from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import msgspec

from discovery.base.identifiers import ServerId
from discovery.raft.messages import Configuration, Entry, HardState, SnapshotMeta, decode_configuration

from .corrupt_log import CorruptLogReader
from .errors import CorruptSnapshot
from .files import LOG_FILE, SNAPSHOTS
from .log import LogStore
from .snapshots import SnapshotStore, read_all

_WRITE_BYTES: Final = 4 << 20


class Remains:
    """Intact entries and snapshots in one Raft directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.log = CorruptLogReader(directory / LOG_FILE)
        self.files = SnapshotStore(directory / SNAPSHOTS)
        self.snapshots: list[SnapshotMeta] = []
        self.terms = dict(self.log.terms)
        """Known terms by index: those of the intact entries, and those at the end of a snapshot."""
        configurations = {entry.index: decode_configuration(entry.data) for entry in self.log.list_configurations()}
        for meta in reversed(self.files.list()):
            if self.terms.setdefault(meta.index, meta.term) != meta.term:
                # A crash came between a received snapshot and the reset of the log.
                self.terms = {meta.index: meta.term}
                configurations = {}
            configurations[meta.index] = meta.configuration
            with suppress(CorruptSnapshot):
                read_all(self.files.read_chunks(meta))
                self.snapshots.append(meta)
        self.configuration = configurations[max(configurations)] if configurations else Configuration()
        """Newest configuration that can be read."""
        self.order = max(((term, index) for index, term in self.terms.items()), default=(0, 0))
        """Term and index of the newest entry that can be read."""


class SalvagedLog(msgspec.Struct, frozen=True):
    """Plan for a new log: which server's files provide the snapshot, and which provide each entry after it."""

    snapshot: tuple[Remains, SnapshotMeta] | None
    entries: list[Remains]
    """For each entry from `base_index + 1` on, the source that has an intact copy of it."""

    @property
    def base_index(self) -> int:
        return self.snapshot[1].index if self.snapshot else 0

    @property
    def base_term(self) -> int:
        return self.snapshot[1].term if self.snapshot else 0

    @property
    def order(self) -> tuple[int, int]:
        """Term and index of the last entry."""
        last = self.base_index + len(self.entries)
        return self.entries[-1].log.terms[last] if self.entries else self.base_term, last

    def write(self, directory: Path, server_id: ServerId, hard_state: HardState) -> None:
        """Create the durable log and snapshot in a new directory."""
        with closing(LogStore(directory / LOG_FILE)) as log:
            log.claim(server_id)
            if self.snapshot:
                source, meta = self.snapshot
                log.reset(SnapshotStore(directory / SNAPSHOTS).save(meta, source.files.read_chunks(meta)))
            batch: list[Entry] = []
            size = 0
            for index, source in enumerate(self.entries, self.base_index + 1):
                batch.append(source.log.read(index))
                if (size := size + len(batch[-1].data)) >= _WRITE_BYTES:
                    log.append(batch, None)
                    batch = []
                    size = 0
            log.append(batch, hard_state)


def salvage(sources: Sequence[Remains]) -> SalvagedLog:
    """Return the newest log without gaps that the `sources` have together. They must belong to one cluster."""
    return max((_complete(each, sources) for each in sources), key=lambda log: (log.order, log.base_index))


def salvage_without_loss(remains: Remains) -> SalvagedLog | None:
    """Return a new log with everything that the server has acknowledged, or None if some of that may be lost."""
    log = salvage([remains])
    return log if remains.log.is_end_known and log.order[1] >= remains.log.last_index and log.order == remains.order else None


def _complete(target: Remains, sources: Sequence[Remains]) -> SalvagedLog:
    """Return the log of `target`, with its gaps filled from those `sources` whose logs provably match it at these indexes."""
    terms = dict(target.terms)
    known = 0
    # What one source adds can show that another one is equal too.
    while known < len(terms):
        known = len(terms)
        for source in sources:
            own_ends = _find_ends(terms)
            other_ends = _find_ends(source.terms)
            # All entries of one term are from one leader.
            common = max((min(end, other_ends[term]) for term, end in own_ends.items() if term in other_ends), default=0)
            terms = {index: term for index, term in source.terms.items() if index <= common} | terms
    snapshots = [(source, meta) for source in sources for meta in source.snapshots if terms.get(meta.index) == meta.term]
    log = SalvagedLog(max(snapshots, key=lambda each: each[1].index, default=None), [])
    while True:
        last_term, last_index = log.order
        term = terms.get(last_index + 1, -1)
        copy = next((source for source in sources if source.log.terms.get(last_index + 1) == term), None)
        if copy is None or term < last_term:
            return log
        log.entries.append(copy)


def _find_ends(terms: dict[int, int]) -> dict[int, int]:
    """Return the highest known index of each term."""
    return {term: index for index, term in sorted(terms.items())}
