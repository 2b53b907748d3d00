"""A new log from the intact parts of damaged ones, of one server or of several.

Two logs that have an entry with the same index and term are equal up to it (Raft paper, 5.3). So one can fill the gaps of the
other. The new log ends before the first entry without an intact copy, because the later ones depend on it.

All functions block, and raise `OSError` or `StorageError`. The logs must be closed.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import msgspec

from discovery.model.identifiers import ServerId
from discovery.raft.messages import Configuration, Entry, HardState, SnapshotMeta, decode_configuration

from .damaged_log import DamagedLog
from .errors import CorruptSnapshot
from .files import LOG_FILE, SNAPSHOTS
from .log import LogStore
from .snapshots import SnapshotStore, read_all

_WRITE_BYTES: Final = 4 << 20


class Remains:
    """Intact entries and snapshots in one Raft directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.log = DamagedLog(directory / LOG_FILE)
        self.files = SnapshotStore(directory / SNAPSHOTS)
        self.snapshots: list[SnapshotMeta] = []
        self.terms = dict(self.log.terms)
        """Known terms by index: those of the intact entries, and those at the end of a snapshot."""
        configurations = {entry.index: decode_configuration(entry.data) for entry in self.log.list_configurations()}
        for meta in reversed(self.files.list()):
            if self.terms.setdefault(meta.index, meta.term) != meta.term:
                # A crash came between a received snapshot and the reset of the log.
                self.terms, configurations = {meta.index: meta.term}, {}
            configurations[meta.index] = meta.configuration
            with suppress(CorruptSnapshot):
                read_all(self.files.read_chunks(meta))
                self.snapshots.append(meta)
        self.configuration = configurations[max(configurations)] if configurations else Configuration()
        """Newest configuration that can be read."""
        self.order = max(((term, index) for index, term in self.terms.items()), default=(0, 0))
        """Term and index of the newest entry that can be read."""


class SalvagedLog(msgspec.Struct, frozen=True):
    """Places of an intact snapshot and of the entries that follow it."""

    snapshot: tuple[Remains, SnapshotMeta] | None
    entries: list[Remains]
    """Directory with an intact copy of each entry, from `base_index + 1` on."""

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
                    batch, size = [], 0
            log.append(batch, hard_state)


def salvage(sources: Sequence[Remains]) -> SalvagedLog:
    """Return the newest log without gaps that the `sources` have together. They must belong to one cluster."""
    return max((_complete(each, sources) for each in sources), key=lambda log: (log.order, log.base_index))


def salvage_without_loss(remains: Remains) -> SalvagedLog | None:
    """Return a log with all that the server has acknowledged, if the damage has hit nothing that it still needs."""
    log = salvage([remains])
    return log if remains.log.is_end_known and log.order[1] >= remains.log.last_index and log.order == remains.order else None


def _complete(target: Remains, sources: Sequence[Remains]) -> SalvagedLog:
    """Fill the gaps in the log of `target` from the parts of the others that are equal to it."""
    terms, known = dict(target.terms), 0
    # What one source adds can show that another one is equal too.
    while known < len(terms):
        known = len(terms)
        for source in sources:
            own_ends, other_ends = _find_ends(terms), _find_ends(source.terms)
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
