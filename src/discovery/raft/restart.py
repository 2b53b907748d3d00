"""Construction of the log in memory from the stored snapshot and log."""

from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Sequence

from .errors import InvariantViolated
from .log import RaftLog, entry_size
from .membership import Membership
from .messages import Configuration, Entry, EntryKind, SnapshotMeta
from .options import RECENT_BYTES


def outline(entries: Iterable[Entry], recent_bytes: float) -> list[Entry]:
    """Return only those entries that a server needs in memory to start, so that a log of any size can be loaded.

    This *outline* has the first entry of each term, all configurations, and the newest entries up to `recent_bytes`. It always
    includes the last entry.
    """
    older: list[Entry] = []
    recent: deque[Entry] = deque()
    size = 0
    for entry in entries:
        recent.append(entry)
        size += entry_size(entry)
        while size > recent_bytes and len(recent) > 1:
            oldest = recent.popleft()
            size -= entry_size(oldest)
            if not older or older[-1].term != oldest.term or oldest.kind is EntryKind.CONFIGURATION:
                older.append(oldest)
    return [*older, *recent]


def find_term(entries: Sequence[Entry], index: int) -> int:
    """Return the term of the entry at `index`. `entries` is a result of `outline` that covers this index."""
    return entries[bisect_right(entries, index, key=lambda entry: entry.index) - 1].term


def is_contiguous(snapshot: SnapshotMeta | None, entries: Sequence[Entry]) -> bool:
    """Return whether stored `entries` (not empty) continue the log of `snapshot`: they overlap it or start directly after it."""
    first = entries[0].index
    last = entries[-1].index
    if snapshot is None:
        return first == 1
    if first == snapshot.index + 1:
        return True
    return first <= snapshot.index <= last and find_term(entries, snapshot.index) == snapshot.term


def build_log(snapshot: SnapshotMeta | None, entries: Sequence[Entry], recent_bytes: int = RECENT_BYTES) -> RaftLog:
    """Return the log in memory for a stored snapshot and stored entries.

    If the entries start neither at index 1 nor directly after the snapshot, the oldest entry becomes the log's base, of which
    only the index and the term are kept. Entries included in the snapshot count as applied. Raises `InvariantViolated` if
    `entries` do not continue the snapshot.
    """
    base_index, base_term = (snapshot.index, snapshot.term) if snapshot else (0, 0)
    snapshot_index = base_index
    membership = Membership(snapshot.configuration_index, snapshot.configuration) if snapshot else Membership(0, Configuration())
    if entries:
        if not is_contiguous(snapshot, entries):
            raise InvariantViolated(f"log {entries[0].index}..{entries[-1].index} does not continue snapshot {snapshot_index}")
        if entries[0].index == 1:
            base_index = 0
            base_term = 0
        elif entries[0].index <= snapshot_index:
            base_index = entries[0].index
            base_term = entries[0].term
            entries = entries[1:]
    if later := [entry for entry in entries if entry.index > snapshot_index]:
        membership.append(later)
    return RaftLog(base_index, base_term, entries, committed=snapshot_index, membership=membership, recent_bytes=recent_bytes)
