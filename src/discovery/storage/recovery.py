"""Recovery at server start: load the newest snapshot and the log, and make them consistent."""

from collections.abc import Sequence

import msgspec

from discovery.raft.messages import Entry, HardState, SnapshotMeta
from discovery.raft.options import RECENT_BYTES
from discovery.raft.restart import is_contiguous

from .errors import CorruptLog, UnsupportedFormat
from .log import LogStore, StoredLog
from .snapshots import Load, SnapshotStore, read_all


class RecoveredState(msgspec.Struct, frozen=True):
    """Stored state from which `raft.core.Raft` starts. `entries` have gaps if the log is large (`raft.restart.outline`)."""

    hard_state: HardState
    snapshot: SnapshotMeta | None
    entries: Sequence[Entry]


def recover(log: LogStore, snapshots: SnapshotStore, load: Load = read_all, recent_bytes: int = RECENT_BYTES) -> RecoveredState:
    """Load and verify the stored snapshot and log.

    `load` is called with the content of the newest snapshot. If `load` rejects that snapshot, the next older one is tried.

    If the snapshot is ahead of the log, the log is reset: the server has crashed after it stored a snapshot from the leader, and
    before it could reset the log. Raise `CorruptLog` if entries are missing between the snapshot and the start of the log.
    """
    snapshot = snapshots.newest(load)
    stored = log.load(recent_bytes)
    snapshot_index = snapshot.index if snapshot else 0
    if stored.base_index > snapshot_index:
        if (intact := snapshots.newest()) is not None and intact.index >= stored.base_index:
            raise UnsupportedFormat(f"snapshot {intact.index} in {snapshots.directory} is intact, but cannot be loaded")
        raise CorruptLog(
            log.path,
            snapshot_index + 1,
            f"no intact snapshot covers the entries before the log, which starts after {stored.base_index}",
        )
    if snapshot is None or _continues(snapshot, stored):
        return RecoveredState(stored.hard_state, snapshot, stored.entries)
    log.reset(snapshot)
    return RecoveredState(stored.hard_state, snapshot, ())


def _continues(snapshot: SnapshotMeta, stored: StoredLog) -> bool:
    if stored.entries:
        return is_contiguous(snapshot, stored.entries)
    return stored.base_index == snapshot.index
