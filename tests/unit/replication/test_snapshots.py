"""Snapshots on real servers: compaction of the log, transfer to followers, and archives of operators."""

import asyncio
import logging
import os
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import ServerId
from discovery.model import commands as c
from discovery.model.rpc import methods
from discovery.model.rpc.requests import KeyRequest
from discovery.raft.messages import InstallSnapshot
from discovery.replication import applier, compaction, log_retention, replica, snapshots
from discovery.replication.snapshots import SnapshotPolicy
from discovery.state.catalog_state import LONG_LIST
from discovery.state.snapshot import InvalidSnapshot, Snapshot
from discovery.state.store import StateLost
from discovery.storage.log import LogStore
from discovery.storage.snapshots import SnapshotStore
from discovery.tasks import MinimumRate
from discovery.transport.raft.snapshots import SnapshotRefused
from tests.framework.samples.archives import MemorySink
from tests.framework.server_rig import Cluster, Node, start_cluster
from tests.framework.waiting import wait_until
from tests.unit.replication.disks import OFTEN, fill, restore, save, snapshot_files
from tests.unit.server.calls import count_timers, create_session
from tests.unit.storage.rig import small_disk


def log_length(node: Node) -> int:
    raft = node.server.replica._raft
    return raft.last_index - raft.first_index + 1


async def check(node: Node, count: int, prefix: str = "k") -> None:
    for number in range(count):
        assert await node.get(f"{prefix}/{number}", allow_stale=True) == str(number).encode()


async def test_snapshot_compacts_the_log(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1, snapshots=OFTEN) as cluster:
        (only,) = cluster.nodes
        await fill(only, 300)
        await wait_until(lambda: log_length(only) < 70, "the log to be compacted")
        assert 1 <= len(snapshot_files(only)) <= 2
        await wait_until(lambda: not only.server.replica.compaction._end, "the stored log to be compacted")
        await only.restart()
        await cluster.leader()
        await check(only, 300)
        assert only.server.store.index >= 300


@pytest.mark.parametrize("row", [{"Key": 5}, {"Flags": 1 << 64}], ids=["unreadable", "unwritable"])
async def test_snapshot_that_cannot_be_loaded_replaces_nothing(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, row: object
) -> None:
    async with start_cluster(tmp_path, 1, snapshots=SnapshotPolicy(threshold=1, interval=3600, trailing=0)) as cluster:
        (only,) = cluster.nodes
        await only.server.raft_node.snapshots.take()
        before = snapshot_files(only)
        with mock.patch.object(Snapshot, "rows", lambda _view, section: [row] if section == "kv" else []):
            for prefix in "abc":
                await fill(only, 3, prefix)
                await only.server.raft_node.snapshots.take()
        assert snapshot_files(only) == before
        assert "failed to take a snapshot that can be loaded" in caplog.text
        await only.restart()
        await cluster.leader()
        for prefix in "abc":
            await check(only, 3, prefix)


async def test_trailing_commands_remain_in_the_log(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        only.server.set_snapshot_policy(SnapshotPolicy(threshold=1, interval=3600, trailing=40))
        await fill(only, 100)
        await only.server.raft_node.snapshots.take()
        assert 40 <= log_length(only) <= 45


async def test_trailing_limit_counts_commands_not_blocks(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        only.server.set_snapshot_policy(SnapshotPolicy(threshold=1, interval=3600, trailing=100))
        await fill(only, 20)
        for start in range(0, 500, 100):
            await asyncio.gather(*(only.put(f"block/{number}") for number in range(start, start + 100)))
        await only.server.raft_node.snapshots.take()
        assert log_length(only) <= 4


async def test_lagging_follower_receives_snapshot(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, snapshots=OFTEN) as cluster:
        await fill(cluster.nodes[0], 20)
        behind = (await cluster.followers())[0]
        await behind.stop()
        leader = await cluster.leader()
        await fill(leader, 200, "while-away")
        await wait_until(lambda: log_length(leader) < 100, "the log to be compacted")
        writing = asyncio.create_task(fill(leader, 100, "meanwhile"))
        await behind.start()
        await writing
        await cluster.wait_for_replication()
        await check(behind, 20)
        await check(behind, 200, "while-away")
        await check(behind, 100, "meanwhile")
        await wait_until(lambda: behind.metrics.raft_install_snapshot.count, "the duration of the installation")
        assert behind.metrics.raft_last_restore_ms.has_value
        behind.metrics.raft_last_restore_ms.set(-1)
        await behind.restart()
        assert behind.metrics.raft_last_restore_ms.value >= 0
        await cluster.wait_for_replication()
        await check(behind, 200, "while-away")


async def test_new_server_receives_snapshot_and_configuration(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1, snapshots=OFTEN) as cluster:
        (first,) = cluster.nodes
        await fill(first, 200)
        await wait_until(lambda: log_length(first) < 100, "the log to be compacted")
        new = await cluster.add_node().start()
        await wait_until(
            lambda: new.server.replica.configuration.get(ServerId(new.id)) is not None,
            "the new server to learn of its membership",
        )
        await cluster.wait_for_replication()
        await check(new, 200)
        assert new.server.replica.configuration == first.server.replica.configuration


async def test_installed_snapshot_fires_watches(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, snapshots=OFTEN) as cluster:
        await fill(cluster.nodes[0], 20)
        await cluster.wait_for_replication()
        behind = (await cluster.followers())[0]
        leader = await cluster.leader()
        watch = behind.server.store.watches.watch((("kv", "k/5"),))
        with behind.isolated():
            await fill(leader, 200, "more")
            await leader.put("k/5", b"changed")
            await wait_until(lambda: log_length(leader) < 100, "the log to be compacted")
        await cluster.wait_for_replication()
        assert watch.fired
        assert await behind.get("k/5", allow_stale=True) == b"changed"


async def test_no_snapshot_is_taken_during_installation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """During the installation, the state is ahead of the applied index. A snapshot would have the wrong index."""
    async with start_cluster(tmp_path, 3, snapshots=OFTEN) as cluster:
        await fill(cluster.nodes[0], 20)
        behind = (await cluster.followers())[0]
        await behind.stop()
        leader = await cluster.leader()
        await fill(leader, 200, "more")
        await wait_until(lambda: log_length(leader) < 100, "the log to be compacted")
        await behind.start()
        delayed: list[tuple[Any, ...]] = []
        restart = behind.server.replica.restart_log_after
        with monkeypatch.context() as patched:
            patched.setattr(behind.server.replica, "restart_log_after", lambda *arguments: delayed.append(arguments))
            await wait_until(lambda: delayed, "the restart of the log")
        before = snapshot_files(behind)
        await behind.server.raft_node.snapshots.take()
        assert snapshot_files(behind) == before
        with pytest.raises(DiscoveryError, match="being installed"):
            await behind.server._archive.save_own_state(MemorySink())
        # A server that is not current lets the leader write a stale backup.
        direct, forwarded = MemorySink(), MemorySink()
        await leader.server.save_snapshot(direct, datacenter="", token="", stale=False)
        await behind.server.save_snapshot(forwarded, datacenter="", token="", stale=True)
        assert forwarded.meta.index >= direct.meta.index
        assert await behind.get("more/1", allow_stale=True) == b"1"
        restart(*delayed[0])
        await cluster.wait_for_replication()
        await check(behind, 200, "more")


@pytest.mark.parametrize("metadata", [b"", b"\x95\x07\xa1\xff", b"\x91" * 100_000], ids=["empty", "no UTF-8", "nested"])
async def test_malformed_metadata_is_refused(tmp_path: Path, metadata: bytes) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        with pytest.raises(SnapshotRefused, match="malformed metadata"):
            await cluster.nodes[0].server.raft_node.snapshots.receive("leader", metadata)


async def test_refusal_after_the_transfer_is_no_internal_error(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        server = cluster.nodes[0].server
        await server.raft_node.snapshots.take()
        assert server.replica.snapshot is not None
        of_old_term = InstallSnapshot(ServerId("former leader"), server.replica.server_id, 0, server.replica.snapshot)
        for chunks, error in ((list(server.store.capture().chunks()), replica.MessageRefused), ([b"?" * 64], InvalidSnapshot)):
            with pytest.raises(error):
                await server.raft_node.snapshots.install(of_old_term, mock.Mock(read_chunks=chunks.copy))
        assert "internal error" not in caplog.text


async def test_corrupt_snapshot_is_replaced_before_sending(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, snapshots=OFTEN) as cluster:
        await fill(cluster.nodes[0], 20)
        behind = (await cluster.followers())[0]
        await behind.stop()
        leader = await cluster.leader()
        await fill(leader, 200, "more")
        await wait_until(lambda: log_length(leader) < 100, "the log to be compacted")
        leader.server.set_snapshot_policy(SnapshotPolicy(threshold=1 << 40, interval=3600))
        await asyncio.sleep(0.2)
        for path in (leader.directory / "snapshots").glob("*.snapshot"):
            path.write_bytes(b"\xff" + path.read_bytes()[1:])
        await behind.start()
        await cluster.wait_for_replication()
        await check(behind, 200, "more")


async def test_failed_snapshot_leaves_log_unchanged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        await fill(only, 50)
        length = log_length(only)

        def raise_disk_full(*_arguments: object) -> object:
            raise OSError(28, "No space left on device")

        with monkeypatch.context() as patched:
            patched.setattr(SnapshotStore, "save", raise_disk_full)
            await only.server.raft_node.snapshots.take()
        assert log_length(only) == length
        await only.put("still", b"here")
        await only.server.raft_node.snapshots.take()
        assert snapshot_files(only)


# --- Archives ---


async def test_any_server_can_save_and_restore_archive(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        await fill(cluster.nodes[0], 20)
        await cluster.wait_for_replication()
        archives = [await save(node) for node in cluster.nodes] + [await save(cluster.nodes[1], stale=True)]
        before = cluster.nodes[0].server.store.index
        for node, archive in zip([*cluster.nodes, cluster.nodes[0]], archives, strict=True):
            await node.put("new", b"x")
            await restore(node, archive)
            await cluster.wait_for_replication()
            for each in cluster.nodes:
                assert await each.get("new", allow_stale=True) is None
                await check(each, 20)
                assert each.server.store.index > before
        assert len({node.server.store.index for node in cluster.nodes}) == 1


async def test_archive_can_be_restored_in_other_cluster(tmp_path: Path) -> None:
    async with start_cluster(tmp_path / "one", 1) as cluster:
        await fill(cluster.nodes[0], 30)
        archive = await save(cluster.nodes[0])
    async with start_cluster(tmp_path / "other", 3) as cluster:
        await cluster.nodes[0].put("own")
        await restore((await cluster.followers())[0], archive)
        await cluster.wait_for_replication()
        for node in cluster.nodes:
            await check(node, 30)
            assert await node.get("own", allow_stale=True) is None
        await cluster.nodes[1].restart()
        await cluster.wait_for_replication()
        await check(cluster.nodes[1], 30)


class BlockedSink(MemorySink):
    """Destination that takes nothing until `resume` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.is_blocked, self.resume = asyncio.Event(), asyncio.Event()

    async def write(self, chunk: bytes) -> None:
        self.is_blocked.set()
        await self.resume.wait()


async def test_stalled_download_blocks_no_other_and_ends_after_a_restore(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,), sink = cluster.nodes, BlockedSink()
        await fill(only, 5)
        download = asyncio.create_task(only.server.save_snapshot(sink, datacenter="", token="", stale=False))
        await sink.is_blocked.wait()
        await restore(only, await save(only))
        sink.resume.set()
        with pytest.raises(DiscoveryError, match="the state was replaced while the snapshot was saved"):
            await download


async def test_slow_download_is_ended(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MinimumRate, "GRACE_SECONDS", 0.0)
    async with start_cluster(tmp_path, 1) as cluster:
        await fill(cluster.nodes[0], 1)
        with pytest.raises(DiscoveryError, match="the snapshot is read too slowly"):
            await cluster.nodes[0].server.save_snapshot(BlockedSink(), datacenter="", token="", stale=False)


async def test_restore_leaves_disk_space_for_the_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        await fill(only, 5)
        archive = await save(only)
        monkeypatch.setattr(os, "statvfs", lambda _path: os.statvfs_result((1, 1, 100 << 30, 0, 200 << 20, 0, 0, 0, 0, 0)))
        with pytest.raises(DiscoveryError, match=r"cannot store the snapshot in .*; free disk space"):
            await restore(only, archive)
        await only.put("accepted", b"1")
        await check(only, 5)


def corrupt(archive: bytes) -> Iterator[bytes]:
    yield b""
    yield b"not an archive"
    yield archive[: len(archive) // 2]
    for position in range(20, len(archive), len(archive) // 7):
        yield archive[:position] + bytes((archive[position] ^ 0x40,)) + archive[position + 1 :]


async def test_corrupt_archive_is_refused_without_changes(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        only = await cluster.wait_for_reconciliation()
        await fill(only, 20)
        archive = await save(only)
        await only.put("unchanged", b"1")
        for bad in corrupt(archive):
            before = only.server.replica.last_index
            with pytest.raises(DiscoveryError):
                await restore(only, bad)
            assert only.server.replica.last_index == before
        assert await only.get("unchanged") == b"1"


async def test_abandoned_restore_is_discarded_so_that_the_log_is_compacted(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, snapshots=OFTEN) as cluster:
        leader = await cluster.leader()
        await fill(leader, 5)
        await leader.server.replica.propose(c.RestoreChunk("abandoned", next(leader.server.store.capture().chunks()), last=False))
        assert leader.server.store.is_restoring
        await fill(leader, 200)
        await wait_until(lambda: all(log_length(node) < 100 for node in cluster.nodes), "the logs to be compacted")
        await check(leader, 200)


async def test_restart_during_a_restore_finds_its_chunks(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader, (follower, _) = await cluster.leader(), await cluster.followers()
        await leader.put("saved", b"1")
        first, *rest = leader.server.store.capture().chunks()
        await leader.put("later", b"1")
        async with leader.server._restores._lock:
            await leader.server.replica.propose(c.RestoreChunk("r", first, last=False))
            await cluster.wait_for_replication()
            await follower.server.raft_node.snapshots.take()
            await follower.restart()
            assert await leader.server.replica.propose(c.RestoreChunk("r", b"".join(rest), last=True)) is None
        await cluster.wait_for_replication()
        assert [await follower.get(key, allow_stale=True) for key in ("saved", "later")] == [b"1", None]


async def test_restore_cancels_the_snapshot_of_the_old_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        archive, write = await save(only), SnapshotStore.save
        has_begun, is_restored = threading.Event(), threading.Event()

        def write_late(*arguments: Any) -> object:
            has_begun.set()
            assert is_restored.wait(60)
            return write(*arguments)

        monkeypatch.setattr(SnapshotStore, "save", write_late)
        taking = asyncio.create_task(only.server.raft_node.snapshots.take())
        await wait_until(has_begun.is_set, "the snapshot to begin")
        await restore(only, archive)
        is_restored.set()
        await taking
        assert not list((only.directory / "snapshots").iterdir())


async def test_slow_disk_does_not_block_the_loop_during_a_restore(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        await only.put("saved", b"1")
        archive, read, loop = await save(only), LogStore.read, asyncio.get_running_loop()

        def read_when_the_loop_has_run(*arguments: Any) -> object:
            asyncio.run_coroutine_threadsafe(asyncio.sleep(0.05), loop).result(10)
            return read(*arguments)

        monkeypatch.setattr(LogStore, "read", read_when_the_loop_has_run)
        await restore(only, archive)
        assert await only.get("saved") == b"1"


async def test_restored_sessions_get_new_timers(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        await create_session(only, ttl="1h")
        archive = await save(only)
        await restore(only, archive)
        await wait_until(lambda: count_timers(only) == 1, "the timer")


async def test_log_with_large_commands_is_compacted_by_size(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_retention, "LARGE_LOG", 3_000_000)
    monkeypatch.setattr(compaction, "compute_trailing_limit", lambda *_sizes: 1_000_000)
    rare = SnapshotPolicy(threshold=1 << 40, interval=3600, trailing=10_000)
    async with start_cluster(tmp_path, 1, snapshots=rare) as cluster:
        (only,) = cluster.nodes
        for number in range(8):
            await only.put(f"large/{number}", b"x" * 500_000)
        await wait_until(lambda: snapshot_files(only) and log_length(only) <= 5, "the log to be compacted")
        assert only.server.replica.compaction._applied.measure_after(0)[1] < 3_000_000


async def test_interrupted_snapshot_transfer_is_resumed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        behind = (await cluster.followers())[0]
        await behind.stop()
        leader = await cluster.leader()
        for number in range(12):
            await leader.put(f"large/{number}", str(number).encode() * 250_000)
        leader.server.set_snapshot_policy(SnapshotPolicy(threshold=1, interval=3600, trailing=0))
        await leader.server.raft_node.snapshots.take()
        await wait_until(lambda: log_length(leader) < 3, "the log to be compacted")
        write, written = snapshots._IncomingSnapshot.write, []

        async def write_and_disconnect(self: snapshots._IncomingSnapshot, data: bytes) -> None:
            await write(self, data)
            written.append(len(data))
            if len(written) == 5:
                for connection in list(behind.server._listener._connections):
                    connection.transport.abort()

        monkeypatch.setattr(snapshots._IncomingSnapshot, "write", write_and_disconnect)
        with caplog.at_level(logging.INFO):
            await behind.start()
            await cluster.wait_for_replication()
        assert "resuming interrupted snapshot transfer" in caplog.text
        size = next((leader.directory / "snapshots").glob("*.snapshot")).stat().st_size
        assert sum(written) <= size
        for number in range(12):
            assert await behind.get(f"large/{number}", allow_stale=True) == str(number).encode() * 250_000


# --- Faults during a transfer or an installation ---


async def fall_behind(cluster: Cluster, behind: Node) -> Node:
    """Stop a follower, and write 3 MB that only a snapshot can give it. Return the leader."""
    await behind.stop()
    leader = await cluster.leader()
    for number in range(12):
        await leader.put(f"large/{number}", bytes(250_000))
    leader.server.set_snapshot_policy(SnapshotPolicy(threshold=1, interval=3600, trailing=0))
    await leader.server.raft_node.snapshots.take()
    await wait_until(lambda: log_length(leader) < 5, "the log to be compacted")
    return leader


async def test_snapshot_that_does_not_fit_is_refused_before_the_transfer(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        behind = (await cluster.followers())[0]
        await behind.put("old", b"1")
        await cluster.wait_for_replication()
        await fall_behind(cluster, behind)
        with small_disk(tmp_path / "disk", "8m") as disk:
            behind.directory = shutil.copytree(behind.directory, disk / "raft")
            (disk / "filler").write_bytes(bytes(shutil.disk_usage(disk).free - 2_500_000))
            await behind.start()
            await wait_until(lambda: "failed to send snapshot" in caplog.text, "the rejection")
            (first, *_) = (each for each in caplog.records if each.msg == "rejected snapshot")
            assert "; free disk space" in vars(first)["fields"]["reason"]
            assert await behind.get("old", allow_stale=True) == b"1"
            (disk / "filler").unlink()
            await cluster.wait_for_replication()
            assert await behind.get("large/11", allow_stale=True)
            await behind.stop()


async def test_older_snapshot_is_deleted_to_free_space_for_a_received_one(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        behind = (await cluster.followers())[0]
        for _ in range(2):
            for number in range(8):
                await behind.put(f"large/{number}", bytes(250_000))
            await cluster.wait_for_replication()
            await behind.server.raft_node.snapshots.take()
        await fall_behind(cluster, behind)
        with small_disk(tmp_path / "disk", "20m") as disk:
            behind.directory = shutil.copytree(behind.directory, disk / "raft")
            (disk / "filler").write_bytes(bytes(shutil.disk_usage(disk).free - 2_800_000))
            await behind.start()
            await cluster.wait_for_replication()
            await behind.stop()


async def test_partial_snapshot_is_deleted_when_the_log_has_replaced_it(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1, snapshots=SnapshotPolicy(interval=0.05)) as cluster:
        (only,) = cluster.nodes
        node, directory = only.server.raft_node, only.directory / "snapshots"
        meta = replace(node.replica.describe_snapshot(), index=node.replica.last_index + 20, size=100)
        node.snapshots.keep_interrupted(await node.snapshots._open_receiver(meta))
        assert list(directory.glob("*.partial"))
        await fill(only, 20)
        await wait_until(lambda: not list(directory.glob("*.partial")), "the partial snapshot to be deleted")


async def test_dropped_state_is_not_read_after_a_failed_load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        await only.put("key")
        archive = await save(only)
        blocked = asyncio.create_task(only.get("key", allow_stale=True, min_query_index=1 << 40))
        await wait_until(lambda: only.server.blocking_queries.waiting, "the query to wait")
        monkeypatch.setattr(only.server.store, "keep_chunk", lambda _chunk: mock.Mock(side_effect=OSError("disk failed")))
        with pytest.raises(DiscoveryError):
            await restore(only, archive)
        assert isinstance(only.failures.pop(), StateLost)
        with pytest.raises(DiscoveryError):
            await only.server.context.save_backup(MemorySink())
        # As at the end of its waiting time.
        list(only.server.store.watches.fire_all())
        with pytest.raises(DiscoveryError):
            await blocked


async def test_long_list_is_read_in_chunks_after_a_restore(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A read that arrives while the state is dropped must not take the list for short, and then block the event loop."""
    monkeypatch.setattr(applier, "APPLY_BUDGET", 0.0)
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        await only.server.replica.propose_keys([c.KV("set", f"k/{number}", b"") for number in range(2 * LONG_LIST)])
        is_dropped = asyncio.Event()

        def read_again(chunk: bytes) -> bytes:
            is_dropped.set()
            return chunk

        monkeypatch.setattr(only.server.store, "keep_chunk", lambda chunk: lambda: read_again(chunk))
        restoring = asyncio.create_task(restore(only, await save(only)))
        await is_dropped.wait()
        with mock.patch.object(only.server.dispatcher, "_read_long", wraps=only.server.dispatcher._read_long) as read_long:
            reply = await only.server.call(methods.KVS_LIST, KeyRequest(key="k/", allow_stale=True))
        assert (len(reply.entries or ()), read_long.call_count) == (2 * LONG_LIST, 1)
        await restoring


async def test_interrupted_restore_says_that_the_state_is_unchanged(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        archive = await save(leader)
        await leader.put("later", b"1")
        with leader.isolated(), pytest.raises(DiscoveryError, match="the leader changed; the state is unchanged"):
            await restore(leader, archive)
        assert await leader.get("later") == b"1"


async def test_restore_does_not_poll_while_the_disk_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        await only.put("key", b"1")
        is_reading = threading.Event()
        is_healed = threading.Event()

        def read_again(chunk: bytes) -> bytes:
            is_reading.set()
            is_healed.wait(60)
            return chunk

        monkeypatch.setattr(only.server.store, "keep_chunk", lambda chunk: lambda: read_again(chunk))
        restoring = asyncio.create_task(restore(only, await save(only)))
        await wait_until(is_reading.is_set, "the read to hang")
        with mock.patch.object(
            only.server.replica.applier, "_apply_entries", wraps=only.server.replica.applier._apply_entries
        ) as apply:
            for _ in range(20):
                await asyncio.sleep(0)
        is_healed.set()
        await restoring
        assert apply.call_count == 0
        assert await only.get("key") == b"1"


async def test_snapshot_offers_do_not_accumulate_while_the_disk_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    is_healed = threading.Event()
    require_space = mock.Mock(side_effect=lambda _size: is_healed.wait(60))
    monkeypatch.setattr(snapshots.Snapshots, "_require_space", require_space)
    async with start_cluster(tmp_path, 3) as cluster:
        behind = (await cluster.followers())[0]
        await fall_behind(cluster, behind)
        with mock.patch.object(snapshots.Snapshots, "receive", autospec=True, side_effect=snapshots.Snapshots.receive) as receive:
            await behind.start()
            await wait_until(lambda: require_space.called, "the first offer to hang")
            with (
                mock.patch.object(behind.server.replica, "check_snapshot"),
                pytest.raises(SnapshotRefused, match="still waiting"),
            ):
                await receive(*receive.call_args.args)
        is_healed.set()
        await cluster.wait_for_replication()
