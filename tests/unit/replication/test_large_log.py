"""Logs that do not fit into memory, and the rules for their size."""

import asyncio
import logging
import tracemalloc
from pathlib import Path
from unittest.mock import Mock

import pytest

from discovery.model import commands as c
from discovery.raft.options import RECENT_BYTES
from discovery.replication import log_retention
from discovery.replication.condition import Condition
from discovery.replication.log_retention import AppliedEntries, LastSnapshot, StateSize, compute_trailing_limit
from discovery.replication.log_writer import LogWriter
from discovery.replication.snapshots import SnapshotPolicy
from discovery.state.store import StateStore
from discovery.storage.errors import CorruptLog
from discovery.storage.log import LogStore
from tests.framework.schema import SCHEMA
from tests.framework.server_rig import Node, start_cluster
from tests.framework.waiting import wait_until
from tests.unit.replication.disks import snapshot_files
from tests.unit.storage.rig import small_disk

MIB, GIB = 1 << 20, 1 << 30
VALUE_BYTES = 500_000


async def overwrite(node: Node, total_bytes: int) -> bytes:
    """Write one key again and again, and return its last value."""
    for number in range(total_bytes // VALUE_BYTES):
        value = bytes([number % 256]) * VALUE_BYTES
        await node.put("key", value)
    return value


async def test_large_log_is_written_and_replayed_with_little_memory(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        tracemalloc.start()
        try:
            value = await overwrite(only, 100 * MIB)
            await only.restart()
            await cluster.leader()
            assert await only.get("key") == value
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
        assert not snapshot_files(only)
        assert peak < 50 * MIB


async def test_restore_reads_its_chunks_from_the_log(tmp_path: Path) -> None:
    source = StateStore(SCHEMA)
    source.apply([c.KV("set", f"large/{number}", bytes([number]) * VALUE_BYTES) for number in range(80)])
    encoded = b"".join(source.capture().chunks())
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        await cluster.leader()
        # Without this lock, the leader would discard the restore as unfinished.
        await only.server._restores._lock.acquire()
        propose = only.server.replica.propose
        tracemalloc.start()
        try:
            for start in range(0, len(encoded), VALUE_BYTES):
                chunk = c.RestoreChunk("id", encoded[start : start + VALUE_BYTES], last=False)
                await asyncio.gather(propose(c.KV("set", "in the same entry", b"")), propose(chunk))
            held = tracemalloc.get_traced_memory()[0]
        finally:
            tracemalloc.stop()
        assert held < len(encoded) / 2
        await only.server.raft_node.snapshots.take()
        assert await propose(c.RestoreChunk("id", b"", last=True)) is None
        assert await only.get("large/79") == bytes([79]) * VALUE_BYTES


async def test_follower_catches_up_from_the_disk_of_the_leader(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        behind = (await cluster.followers())[0]
        await behind.stop()
        leader = await cluster.leader()
        await leader.put("first", b"1")
        value = await overwrite(leader, 2 * RECENT_BYTES)
        await leader.server.raft_node.snapshots.take()
        await behind.start()
        await cluster.wait_for_replication()
        assert [await behind.get(key, allow_stale=True) for key in ("first", "key")] == [b"1", value]
        assert not snapshot_files(behind)


async def test_server_stops_if_an_old_entry_is_corrupt(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def read_corrupt(self: LogStore, low: int, *_limits: int) -> None:
        raise CorruptLog(self.path, low, "checksum mismatch")

    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        await overwrite(only, RECENT_BYTES + MIB)
        monkeypatch.setattr(LogStore, "read", read_corrupt)
        await only.restart()
        await wait_until(lambda: only.failures, "the failure")
        assert isinstance(only.failures.pop(), CorruptLog)
        assert only.server.replica.freshness.condition is Condition.STOPPED


async def test_snapshot_waits_for_a_log_as_large_as_the_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_retention, "SMALL_STATE", 0)
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        snapshots = only.server.raft_node.snapshots
        for number in range(8):
            await only.put(f"large/{number}", bytes(VALUE_BYTES))
        await snapshots.take()
        only.server.set_snapshot_policy(SnapshotPolicy(threshold=2, interval=0.01))
        await overwrite(only, 6 * VALUE_BYTES)
        assert not log_retention.decide_snapshot(snapshots._describe_situation(0, checks_threshold=True)).is_due
        await overwrite(only, 3 * VALUE_BYTES)
        await wait_until(lambda: len(snapshot_files(only)) == 2, "the second snapshot")
        only.server.set_snapshot_policy(SnapshotPolicy(threshold=1, interval=0.01))
        await only.put("small", b"1")
        await wait_until(lambda: only.server.replica.compaction.measure_log()[0] == 0, "a snapshot of each change (migration)")


async def test_snapshot_that_does_not_fit_leaves_space_for_the_log(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with small_disk(tmp_path / "disk", "40m") as disk:
        async with start_cluster(disk, 1) as cluster:
            (only,) = cluster.nodes
            for number in range(42):
                await only.put(f"large/{number}", bytes(VALUE_BYTES))
            with caplog.at_level(logging.ERROR):
                await only.server.raft_node.snapshots.take()
            (record,) = (record for record in caplog.records if "failed to take a snapshot" in record.message)
            assert "bytes for the Raft log" in str(vars(record)["fields"]["error"])
            assert list((only.directory / "snapshots").iterdir()) == []
            await only.put("still", b"here")


async def test_deferred_job_runs_between_continuous_writes() -> None:
    unused = Mock()
    writer = LogWriter(on_idle=unused, on_failure=unused, on_full=unused, on_writable=unused, on_hang=unused)
    deferred = asyncio.Event()

    def write() -> None:
        writer.submit(lambda: None, write)

    write()
    writer.submit_deferred(lambda: None, deferred.set)
    try:
        await wait_until(deferred.is_set, "the deferred job")
    finally:
        writer.stop()


@pytest.mark.parametrize(
    ("size", "commands", "log_bytes", "changes", "expected"),
    [
        pytest.param(100 * MIB, 8192, MIB, {}, True, id="small state"),
        pytest.param(100 * MIB, 8191, 200 * MIB, {}, False, id="below the threshold"),
        pytest.param(GIB, 17_000, 17 * MIB, {}, False, id="small writes beside a large state"),
        pytest.param(GIB, 17_000, GIB, {}, True, id="log as large as the state"),
        pytest.param(GIB, 1_000_000, 20 * MIB, {}, True, id="many tiny commands"),
        pytest.param(MIB, 600, 300 * MIB, {}, True, id="few large commands"),
        pytest.param(GIB, 600, 300 * MIB, {}, False, id="few large commands beside a large state"),
        pytest.param(GIB, 1, 100, {"rows": 300}, True, id="most keys deleted"),
        pytest.param(GIB, 1, 100, {"rows": 700}, False, id="some keys deleted"),
        pytest.param(GIB, 600, 300 * MIB, {"free": 2 * GIB}, True, id="little space"),
        pytest.param(GIB, 10, 1000, {"free": -1}, False, id="no space and nothing to gain"),
        pytest.param(GIB, 17_000, 17 * MIB, {"now": 90_000}, True, id="after a day"),
    ],
)
def test_snapshot_is_due_when_it_is_worth_its_cost(
    size: int, commands: int, log_bytes: int, changes: dict[str, int], expected: bool
) -> None:
    is_due = LastSnapshot(size, StateSize(1000, 0), 0).is_outdated(
        StateSize(changes.get("rows", 1000), 0),
        commands=commands,
        log_bytes=log_bytes,
        is_threshold_reached=commands >= 8192,
        free_bytes=changes.get("free", 100 * GIB),
        now=changes.get("now", 60),
    )
    assert is_due == expected


def test_estimate_follows_the_size_of_etcd_data() -> None:
    assert LastSnapshot(1000, StateSize(10, 800), 0).estimate_remaining_bytes(StateSize(10, 200)) == 400


def test_trailing_entries_are_limited_by_snapshot_and_space() -> None:
    sizes = [(MIB, 100 * GIB), (200 * MIB, 100 * GIB), (8 * GIB, 100 * GIB), (8 * GIB, 8 * GIB), (GIB, -1)]
    assert [compute_trailing_limit(*each) for each in sizes] == [64 * MIB, 200 * MIB, 8 * GIB, 2 * GIB, 0]


def test_applied_entries_are_counted_by_commands_and_bytes() -> None:
    applied = AppliedEntries(10)
    for commands in (1, 2, 3, 4):
        applied.add(commands, 100 * commands)
    applied.discard(11)
    assert applied.measure_after(12) == (7, 700)
    assert [applied.count_by_commands(13, commands) for commands in (2, 3, 5, 99)] == [0, 1, 2, 2]
    assert [applied.count_by_bytes(14, size) for size in (399, 400, 899)] == [0, 1, 2]
