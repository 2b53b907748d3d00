"""Recovery makes the stored log and snapshots consistent."""

from pathlib import Path

import pytest

from discovery.raft.messages import HardState
from discovery.storage.errors import CorruptLog
from discovery.storage.log import LogStore
from discovery.storage.recovery import RecoveredState, recover
from discovery.storage.snapshots import SnapshotStore
from tests.unit.storage.rig import entries, flip_bit, meta, open_log


@pytest.fixture
def log(tmp_path: Path) -> LogStore:
    return open_log(tmp_path)


@pytest.fixture
def snapshots(tmp_path: Path) -> SnapshotStore:
    return SnapshotStore(tmp_path / "snapshots")


def test_recovery_of_an_empty_directory(log: LogStore, snapshots: SnapshotStore) -> None:
    assert recover(log, snapshots) == RecoveredState(HardState(), None, [])


def test_recovery_without_snapshot_returns_the_whole_log(log: LogStore, snapshots: SnapshotStore) -> None:
    log.append(entries(1, 5), HardState(1, "x"))
    assert recover(log, snapshots) == RecoveredState(HardState(1, "x"), None, entries(1, 5))


def test_recovery_with_log_that_overlaps_the_snapshot(log: LogStore, snapshots: SnapshotStore) -> None:
    log.append(entries(1, 20), HardState(1, ""))
    saved = snapshots.save(meta(12), [b"state"])
    log.compact(8)
    assert recover(log, snapshots) == RecoveredState(HardState(1, ""), saved, entries(9, 20))


def test_recovery_with_empty_log_after_the_snapshot(log: LogStore, snapshots: SnapshotStore) -> None:
    log.append(entries(1, 20), HardState(1, ""))
    saved = snapshots.save(meta(20), [b"state"])
    log.compact(20)
    assert recover(log, snapshots) == RecoveredState(HardState(1, ""), saved, [])


def test_snapshot_beyond_the_log_resets_the_log(log: LogStore, snapshots: SnapshotStore) -> None:
    """The server crashed after storing the snapshot and before resetting the log."""
    log.append(entries(1, 20), HardState(4, "x"))
    saved = snapshots.save(meta(100, 3), [b"state"])
    assert recover(log, snapshots) == RecoveredState(HardState(4, "x"), saved, ())
    assert log.last_index == 100
    assert recover(log, snapshots) == RecoveredState(HardState(4, "x"), saved, [])


def test_snapshot_that_conflicts_with_the_log_resets_the_log(log: LogStore, snapshots: SnapshotStore) -> None:
    log.append(entries(1, 20, term=2), HardState(4, "x"))
    saved = snapshots.save(meta(15, 3), [b"state"])
    assert recover(log, snapshots) == RecoveredState(HardState(4, "x"), saved, ())


def test_gap_between_snapshot_and_log_is_refused(log: LogStore, snapshots: SnapshotStore, tmp_path: Path) -> None:
    log.append(entries(1, 20), HardState(1, ""))
    log.compact(10)
    with pytest.raises(CorruptLog, match="no intact snapshot covers the entries before the log, which starts after 10"):
        recover(log, snapshots)
    snapshots.save(meta(9), [b"state"])
    with pytest.raises(CorruptLog, match=f"{tmp_path / 'raft.db'} is corrupt at index 10"):
        recover(log, snapshots)


def test_recovery_skips_a_corrupt_snapshot(log: LogStore, snapshots: SnapshotStore, tmp_path: Path) -> None:
    log.append(entries(1, 20), HardState(1, ""))
    older = snapshots.save(meta(10), [b"older"])
    snapshots.save(meta(15), [b"newer"])
    log.compact(8)
    newest = max((tmp_path / "snapshots").iterdir())
    flip_bit(newest, 2)
    assert recover(log, snapshots) == RecoveredState(HardState(1, ""), older, entries(9, 20))


def test_recovery_fails_without_an_intact_snapshot(log: LogStore, snapshots: SnapshotStore, tmp_path: Path) -> None:
    log.append(entries(1, 20), HardState(1, ""))
    snapshots.save(meta(15), [b"state"])
    log.compact(12)
    flip_bit(next((tmp_path / "snapshots").iterdir()), 2)
    with pytest.raises(CorruptLog, match="no intact snapshot"):
        recover(log, snapshots)
