"""Recovery at server start: load the newest snapshot and the log, and make them consistent."""

from __future__ import annotations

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
    """Load and verify the stored state. `load` receives the state in the newest snapshot. If it refuses it, try an older one.

    If a received snapshot is ahead of the log, reset the log: the server crashed after storing the snapshot and before resetting
    the log. If the log starts after the end of the snapshot, entries are missing: raise `CorruptLog`.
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
