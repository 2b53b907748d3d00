"""Log entries since the last compaction, held in memory, and the indexes that track their processing.

    base <= applied <= applying <= min(committed, persisted)      committed <= last      persisted <= writing <= last

Entries up to `applying` were returned to the caller for applying, entries up to `writing` for writing. Entries up to
`persisted` are durable. Writes finish in the order in which they started. If an entry is replaced while its write is in
progress, that write must not count as persisting the new entry. For example:

    1. The write of 5@1 (index 5, term 1) starts.
    2. A new leader replaces the entry, and the write of 5@2 starts.
    3. The first write finishes. It stored 5@1, so `persisted` stays at 4.
    4. The second write finishes, and `persisted` becomes 5.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence

from .errors import InvariantViolated
from .membership import Membership
from .messages import Entry

ENTRY_OVERHEAD = 32
"""Bytes counted for each entry in addition to its data, so that empty entries count towards size limits."""


def entry_size(entry: Entry) -> int:
    return len(entry.data) + ENTRY_OVERHEAD


class RaftLog:
    def __init__(
        self, base_index: int, base_term: int, entries: Sequence[Entry], *, committed: int, membership: Membership
    ) -> None:
        """Create a log of durable `entries` that follow (`base_index`, `base_term`).

        Entries up to `committed` count as applied.
        """
        self.membership = membership
        self.base_index = base_index
        self.base_term = base_term
        self._entries = list(entries)
        self.last_index = base_index + len(entries)
        self.committed = committed
        self.applied = committed
        self.applying = committed
        self.persisted = self.last_index
        self.writing = self.last_index
        self._writes: deque[int] = deque()

    def __repr__(self) -> str:
        return (
            f"RaftLog(base {self.base_index}@{self.base_term}, applied {self.applied}, committed {self.committed}, "
            f"persisted {self.persisted}, last {self.last_index}@{self.last_term})"
        )

    @property
    def first_index(self) -> int:
        return self.base_index + 1

    @property
    def last_term(self) -> int:
        return self._entries[-1].term if self._entries else self.base_term

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if the entry is compacted or does not exist yet."""
        if index == self.base_index:
            return self.base_term
        if self.base_index < index <= self.last_index:
            return self._entries[index - self.base_index - 1].term
        return None

    def entry(self, index: int) -> Entry:
        return self._entries[index - self.base_index - 1]

    def slice(self, low: int, high: int, max_bytes: int) -> tuple[Entry, ...]:
        """Return the entries from `low` to `high` (inclusive) up to `max_bytes` in total, but at least one."""
        if low > high:
            return ()
        if low <= self.base_index or high > self.last_index:
            raise InvariantViolated(f"slice {low}..{high} outside {self!r}")
        start, end = low - self.base_index - 1, high - self.base_index
        size = 0
        for position in range(start, end):
            size += entry_size(self._entries[position])
            if size > max_bytes and position > start:
                end = position
                break
        return tuple(self._entries[start:end])

    def find_conflict_hint(self, index: int, term: int) -> tuple[int, int]:
        """Return (index, term) of the last entry at or before `index` with a term not above `term`; term 0 if it is compacted.

        Terms never decrease along a log, so two logs can only agree at or before this entry. One message thus skips a whole term.
        """
        index = min(index, self.last_index)
        if index < self.base_index:
            return index, 0
        position = bisect_right(self._entries, term, hi=index - self.base_index, key=lambda entry: entry.term)
        if position:
            found = self._entries[position - 1]
            return found.index, found.term
        return (self.base_index, self.base_term) if self.base_term <= term else (max(self.base_index - 1, 0), 0)

    def find_first_conflict(self, entries: Sequence[Entry]) -> int:
        """Return the position in `entries` of the first entry that is missing here or has a different term.

        If there is none, return the number of entries.
        """
        for position, entry in enumerate(entries):
            if self.term_at(entry.index) != entry.term:
                return position
        return len(entries)

    def append(self, entries: Sequence[Entry]) -> None:
        """Store `entries` at their indexes. Remove all entries at or after the first of them, including configurations."""
        first = entries[0].index
        if first <= self.committed or first > self.last_index + 1:
            raise InvariantViolated(f"append at {first} would rewrite or skip entries of {self!r}")
        if first <= self.last_index:
            self._truncate(first)
        self._entries.extend(entries)
        self.last_index = self.base_index + len(self._entries)
        self.membership.append(entries)

    def _truncate(self, first: int) -> None:
        del self._entries[first - self.first_index :]
        self.writing = min(self.writing, first - 1)
        self.persisted = min(self.persisted, first - 1)
        self._writes = deque(min(write, first - 1) for write in self._writes)

    def has_unwritten(self) -> bool:
        return self.writing < self.last_index

    def start_write(self, *, with_entries: bool) -> tuple[Entry, ...]:
        """Return the entries to write next, or none without `with_entries`.

        The caller must finish each call with `finish_write`.
        """
        entries: tuple[Entry, ...] = ()
        if with_entries:
            entries = tuple(self._entries[self.writing - self.base_index :])
            self.writing = self.last_index
        self._writes.append(self.writing)
        return entries

    def finish_write(self) -> None:
        """Record that the oldest write in progress is durable."""
        self.persisted = max(self.persisted, self._writes.popleft())

    def commit_to(self, index: int) -> None:
        if index > self.last_index:
            raise InvariantViolated(f"commit {index} beyond {self!r}: this log was damaged, truncated or lost")
        self.committed = max(self.committed, index)

    def take_committed(self, max_bytes: int) -> tuple[Entry, ...]:
        """Return the next entries to apply, up to `max_bytes` in total. They are committed and durable on this server."""
        entries = self.slice(self.applying + 1, min(self.committed, self.persisted), max_bytes)
        self.applying += len(entries)
        return entries

    def applied_to(self, index: int) -> None:
        if not self.applied <= index <= self.applying:
            raise InvariantViolated(f"applied {index} outside {self.applied}..{self.applying}")
        self.applied = index

    def compact(self, index: int) -> None:
        """Remove the entries up to `index`, which must be applied. Keep the term of the last one."""
        if index > self.applied:
            raise InvariantViolated(f"compaction to {index} beyond applied in {self!r}")
        if index > self.base_index:
            term = self.entry(index).term
            del self._entries[: index - self.base_index]
            self.base_index, self.base_term = index, term

    def restore(self, index: int, term: int, membership: Membership) -> None:
        """Replace the whole log with an empty one that follows a snapshot."""
        self._entries.clear()
        self.membership = membership
        self.base_index, self.base_term = index, term
        self.last_index = self.committed = self.applied = self.applying = self.persisted = self.writing = index
        self._writes = deque(0 for _ in self._writes)
