"""The simulated disk keeps all synced data, and a prefix of the remaining writes."""

import random
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.raft.messages import Configuration, Entry, EntryKind, HardState, SnapshotMeta
from tests.robustness.simulation.raft.disk import FramedDisk


def entry(index: int, term: int, data: bytes = b"data that fills some sectors of a disk") -> Entry:
    return Entry(index, term, EntryKind.COMMAND, data)


def disk() -> FramedDisk:
    return FramedDisk("d", Counter())


def synced(target: FramedDisk) -> None:
    while target.has_work:
        target.finish_one()()


def done() -> None:
    return


def test_unsynced_write_is_not_loaded() -> None:
    target = disk()
    target.append([entry(1, 1)], HardState(1, "a"), done)
    assert target.load().entries == []
    synced(target)
    assert target.load().entries == [entry(1, 1)]
    assert target.load().hard_state == HardState(1, "a")


def test_append_replaces_later_entries() -> None:
    target = disk()
    target.append([entry(1, 1), entry(2, 1), entry(3, 1)], HardState(1, ""), done)
    target.append([entry(2, 2)], HardState(2, ""), done)
    synced(target)
    assert target.load().entries == [entry(1, 1), entry(2, 2)]


def test_compaction_and_log_reset_replace_the_file() -> None:
    target = disk()
    target.append([entry(1, 1), entry(2, 1), entry(3, 1)], HardState(1, "b"), done)
    target.compact(2)
    synced(target)
    assert (target.load().base_index, target.load().entries) == (2, [entry(3, 1)])
    target.restart_after(SnapshotMeta(9, 2, Configuration(), 1), done)
    synced(target)
    assert (target.load().base_index, target.load().entries, target.load().hard_state) == (9, [], HardState(1, "b"))


@settings(max_examples=200, deadline=None)
@given(seed=st.integers(), before=st.integers(0, 3), waiting=st.integers(0, 3))
def test_crash_keeps_synced_writes_and_a_prefix_of_the_others(seed: int, before: int, waiting: int) -> None:
    target = disk()
    for index in range(1, before + 1):
        target.append([entry(index, 1)], HardState(index, ""), done)
    synced(target)
    for index in range(before + 1, before + waiting + 1):
        target.append([entry(index, 1)], HardState(index, ""), done)
    target.crash(random.Random(seed))
    loaded = target.load()
    count = len(loaded.entries)
    assert before <= count <= before + waiting
    assert loaded.entries == [entry(index, 1) for index in range(1, count + 1)]
    assert loaded.hard_state == (HardState(count, "") if count else HardState())


def test_crashes_cause_torn_writes() -> None:
    counters: Counter[str] = Counter()
    for seed in range(50):
        target = FramedDisk("d", counters)
        target.append([entry(1, 1)], HardState(1, ""), done)
        target.crash(random.Random(seed))
        target.load()
    assert counters["torn writes dropped"] > 5


def test_disk_without_checksums_returns_invalid_data() -> None:
    """Without the checksum, some crashes result in an entry that was never written, or in invalid msgpack."""
    failures = 0
    for seed in range(200):
        target = FramedDisk("d", Counter(), ignores_checksums=True)
        target.append([entry(1, 1)], HardState(1, ""), done)
        target.crash(random.Random(seed))
        try:
            failures += target.load().entries not in ([], [entry(1, 1)])
        except ValueError:
            failures += 1
    assert failures


def test_disk_keeps_the_newest_two_snapshots() -> None:
    target = disk()
    assert target.newest() is None
    for index in (5, 9, 7):
        target.save(SnapshotMeta(index, 1, Configuration(), 1), b"")
    newest = target.newest()
    assert newest is not None
    assert newest.index == 9
    assert sorted(target.snapshots) == [7, 9]


@pytest.mark.parametrize(("index", "term", "expected"), [(1, 1, True), (2, 1, True), (4, 2, True), (4, 1, False), (5, 2, False)])
def test_has_entry_includes_log_and_snapshots(index: int, term: int, expected: bool) -> None:
    target = disk()
    target.append([entry(number, 1 if number < 4 else 2) for number in range(1, 5)], None, done)
    synced(target)
    target.save(SnapshotMeta(2, 1, Configuration(), 1), b"")
    target.compact(2)
    synced(target)
    assert target.has_entry(index, term) is expected
