"""Log entries since the last compaction, and the indexes that track their processing.

    base <= applied <= applying <= min(committed, persisted)      committed <= last      persisted <= writing <= last

Entries up to `applying` were returned to the caller for applying, entries up to `writing` for writing. Entries up to
`persisted` are durable. Writes finish in the order in which they started. If an entry is replaced while its write is in
progress, that write must not count as persisting the new entry. For example:

    1. The write of 5@1 (index 5, term 1) starts.
    2. A new leader replaces the entry, and the write of 5@2 starts.
    3. The first write finishes. It stored 5@1, so `persisted` stays at 4.
    4. The second write finishes, and `persisted` becomes 5.

Only the newest entries are in memory. Of older ones, which are all durable, only the terms are. A reader that needs their data
gets nothing at first: the log requests a `LogRead`, and holds its result for that reader.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Sequence

from .errors import InvariantViolated
from .membership import Membership
from .messages import Entry
from .options import RECENT_BYTES
from .ready import LogRead

ENTRY_OVERHEAD = 32
"""Bytes counted for each entry in addition to its data, so that empty entries count towards size limits."""
_STATE_MACHINE = ""
"""Reader name under which entries are read for the state machine. Reads for a follower use its server ID as the name."""


def entry_size(entry: Entry) -> int:
    return len(entry.data) + ENTRY_OVERHEAD


class RaftLog:
    def __init__(
        self,
        base_index: int,
        base_term: int,
        entries: Sequence[Entry],
        *,
        committed: int,
        membership: Membership,
        recent_bytes: int = RECENT_BYTES,
    ) -> None:
        """Create a log of durable `entries` that follow (`base_index`, `base_term`). They may have gaps (`restart.outline`).

        Entries up to `committed` count as applied. At most `recent_bytes` of durable entries remain in memory.
        """
        self.membership = membership
        self.base_index = base_index
        self.base_term = base_term
        self.last_index = entries[-1].index if entries else base_index
        older = bisect_left(range(len(entries)), self.last_index - len(entries) + 1, key=lambda at: entries[at].index - at)
        self._entries = list(entries[older:])
        """Newest entries, from `_first_in_memory` to `last_index`."""
        self._first_in_memory = self.last_index + 1 - len(self._entries)
        self._bytes = sum(map(entry_size, self._entries))
        self._recent_bytes = recent_bytes
        self._older_terms = [(entry.index, entry.term) for entry in entries[:older]]
        """(index, term) of entries that are no longer in memory. It includes at least the first entry of each term."""
        self._pages: dict[str, Sequence[Entry]] = {}
        """Entries that were last read from disk for each reader, by the reader's name."""
        self._running_reads: dict[str, LogRead] = {}
        self.new_reads: list[LogRead] = []
        """Requests to read entries from disk, which the caller has not started yet."""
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
        return self._entries[-1].term if self._entries else self._find_older_term(self.last_index)

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if the entry is compacted or does not exist yet."""
        if self._first_in_memory <= index <= self.last_index:
            return self._entries[index - self._first_in_memory].term
        return self._find_older_term(index) if self.base_index <= index <= self.last_index else None

    def _find_older_term(self, index: int) -> int:
        position = bisect_left(self._older_terms, (index + 1, 0))
        return self._older_terms[position - 1][1] if position else self.base_term

    def entry(self, index: int) -> Entry:
        """Return an entry that is in memory. Raises `InvariantViolated` for any other."""
        if index < self._first_in_memory:
            raise InvariantViolated(f"entry {index} of {self!r} is not in memory")
        return self._entries[index - self._first_in_memory]

    def slice(self, low: int, high: int, max_bytes: int, reader: str = _STATE_MACHINE) -> tuple[Entry, ...]:
        """Return entries from `low` to at most `high` (inclusive), up to `max_bytes` in total, but at least one entry.

        If the first entry is not in memory, return an empty tuple and request a read from disk. Call this again after
        `finish_read`. Raises `InvariantViolated` if the range is not in the log.
        """
        if low > high:
            return ()
        if low <= self.base_index or high > self.last_index:
            raise InvariantViolated(f"slice {low}..{high} outside {self!r}")
        entries: Sequence[Entry] = self._entries
        if low < self._first_in_memory:
            entries = self._pages.get(reader, ())
            if not entries or not entries[0].index <= low <= entries[-1].index:
                self._request_read(reader, low)
                return ()
        elif self._pages:
            self._pages.pop(reader, None)
        first = entries[0].index
        start = low - first
        end = min(high - first + 1, len(entries))
        size = 0
        for position in range(start, end):
            size += entry_size(entries[position])
            if size > max_bytes and position > start:
                end = position
                break
        return tuple(entries[start:end])

    def _request_read(self, reader: str, low: int) -> None:
        if reader not in self._running_reads:
            self._pages.pop(reader, None)
            read = self._running_reads[reader] = LogRead(reader, low, self._first_in_memory - 1)
            self.new_reads.append(read)

    def finish_read(self, read: LogRead, entries: Sequence[Entry]) -> None:
        """Hold the result of a read for its reader, unless the entries were replaced or compacted meanwhile.

        Raises `InvariantViolated` if the stored entries are not those of the log.
        """
        if self._running_reads.get(read.reader) is not read:
            return
        del self._running_reads[read.reader]
        if read.low <= self.base_index:
            return
        if not entries or entries[0].index != read.low or entries[-1].term != self.term_at(entries[-1].index):
            raise InvariantViolated(f"the stored entries from {read.low} on do not match {self!r}")
        self._pages[read.reader] = entries

    def cancel_reads(self) -> None:
        """Discard the results of all reads from disk, including unfinished reads, because the stored entries change."""
        self._pages.clear()
        self._running_reads.clear()

    def find_conflict_hint(self, index: int, term: int) -> tuple[int, int]:
        """Return the (index, term) of the last entry at or before `index` whose term is at most `term`.

        The returned term is 0 if that entry is compacted. If another log has `term` at `index`, the two logs cannot match after
        the returned entry, because terms never decrease along a log. So the leader can skip all entries in between, instead of
        trying them one by one.
        """
        index = min(index, self.last_index)
        if index < self.base_index:
            return index, 0
        count = bisect_right(range(self.first_index, index + 1), term, key=lambda at: self.term_at(at) or 0)
        if count:
            return self.base_index + count, self.term_at(self.base_index + count) or 0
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
        """Store `entries` at their indexes. Remove all entries at or after the first of them, including configurations.

        Raises `InvariantViolated` if that would replace a committed entry or leave a gap.
        """
        first = entries[0].index
        if first <= self.committed or first > self.last_index + 1:
            raise InvariantViolated(f"append at {first} would rewrite or skip entries of {self!r}")
        if first <= self.last_index:
            self._truncate(first)
        self._entries.extend(entries)
        for entry in entries:
            self._bytes += len(entry.data) + ENTRY_OVERHEAD
        self.last_index = first + len(entries) - 1
        self.membership.append(entries)

    def _truncate(self, first: int) -> None:
        self._remove_from(first)
        self.writing = min(self.writing, first - 1)
        self.persisted = min(self.persisted, first - 1)
        self._writes = deque(min(write, first - 1) for write in self._writes)

    def _remove_from(self, first: int) -> None:
        position = max(0, first - self._first_in_memory)
        self._bytes -= sum(map(entry_size, self._entries[position:]))
        del self._entries[position:]
        del self._older_terms[bisect_left(self._older_terms, (first, 0)) :]
        self._first_in_memory = min(self._first_in_memory, first)
        self.cancel_reads()

    def has_unwritten(self) -> bool:
        return self.writing < self.last_index

    def start_write(self, *, with_entries: bool) -> tuple[Entry, ...]:
        """Return the entries to write next, or no entries if `with_entries` is false.

        The caller must call `finish_write` once for each call.
        """
        entries: tuple[Entry, ...] = ()
        if with_entries:
            entries = tuple(self._entries[self.writing + 1 - self._first_in_memory :])
            self.writing = self.last_index
        self._writes.append(self.writing)
        return entries

    def finish_write(self) -> None:
        """Record that the oldest write in progress is durable."""
        self.persisted = max(self.persisted, self._writes.popleft())
        if self._bytes > self._recent_bytes:
            self._evict()

    def _evict(self) -> None:
        """Remove the oldest durable entries from memory.

        This removes more entries than necessary, because each removal has to move all remaining entries in the list.
        """
        index = self._first_in_memory
        limit = self._recent_bytes * 15 // 16
        term = self._find_older_term(index - 1)
        for entry in self._entries:
            if self._bytes <= limit or index > self.persisted:
                break
            if entry.term != term:
                term = entry.term
                self._older_terms.append((index, term))
            self._bytes -= entry_size(entry)
            index += 1
        del self._entries[: index - self._first_in_memory]
        self._first_in_memory = index

    def commit_to(self, index: int) -> None:
        """Advance the commit index. Raises `InvariantViolated` if it is beyond the log."""
        if index > self.last_index:
            raise InvariantViolated(f"commit {index} beyond {self!r}: this log was corrupted, truncated or lost")
        self.committed = max(self.committed, index)

    def take_committed(self, max_bytes: int) -> tuple[Entry, ...]:
        """Return the next entries to apply, up to `max_bytes` in total. They are committed and durable on this server."""
        entries = self.slice(self.applying + 1, min(self.committed, self.persisted), max_bytes)
        self.applying += len(entries)
        return entries

    def applied_to(self, index: int) -> None:
        """Advance the applied index. Raises `InvariantViolated` if `take_committed` has not returned that entry yet."""
        if not self.applied <= index <= self.applying:
            raise InvariantViolated(f"applied {index} outside {self.applied}..{self.applying}")
        self.applied = index

    def compact(self, index: int) -> None:
        """Remove the entries up to `index`, but remember the term of the entry at `index`.

        Raises `InvariantViolated` if that entry has not been applied yet.
        """
        if index > self.applied:
            raise InvariantViolated(f"compaction to {index} beyond applied in {self!r}")
        if index > self.base_index:
            self.base_term = self.term_at(index) or 0
            self.base_index = index
            count = max(0, index + 1 - self._first_in_memory)
            self._bytes -= sum(map(entry_size, self._entries[:count]))
            del self._entries[:count]
            del self._older_terms[: bisect_left(self._older_terms, (index + 1, 0))]
            self._first_in_memory += count
            self._pages = {reader: page for reader, page in self._pages.items() if page[-1].index > index}

    def restore(self, index: int, term: int, membership: Membership) -> None:
        """Replace the whole log with an empty one that follows a snapshot."""
        self._remove_from(0)
        self._first_in_memory = index + 1
        self.membership = membership
        self.base_index = index
        self.base_term = term
        self.last_index = self.committed = self.applied = self.applying = self.persisted = self.writing = index
        self._writes = deque(0 for _ in self._writes)
