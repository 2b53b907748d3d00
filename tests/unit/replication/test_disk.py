"""Failed, full, slow and corrupt disks. The server stops, the others continue, and no acknowledged write is lost."""

import asyncio
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from discovery.base.errors import NoLeader, OutcomeUnknown, RequestFailed
from discovery.model.records import DirEntry, HealthCheck, Session
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.storage.disk import SpaceReserve
from discovery.storage.errors import DataDirectoryLocked, DataDirectoryOwnerMismatch, StorageFailed
from discovery.storage.log import LogStore
from tests.framework.server_rig import FAILED, Cluster, Node, start_cluster
from tests.framework.waiting import wait_until
from tests.unit.replication.disks import fill_disk, start_on_small_disks
from tests.unit.storage.rig import flip_bit


def break_disk(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make all further writes of this server fail."""
    store = node.server.raft_node.log_store

    def failing(*_arguments: Any) -> None:
        raise StorageFailed(f"{store.path}: disk I/O error")

    monkeypatch.setattr(store, "append", failing)


async def stop_after_failure(cluster: Cluster, node: Node) -> None:
    """Wait for the reported failure, and stop the server as the agent does."""
    await wait_until(lambda: node.failures, "the failure to be reported")
    assert isinstance(node.failures.pop(), StorageFailed)
    await node.stop(FAILED)


async def test_leader_with_failed_disk_refuses_all_requests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.wait_for_reconciliation()
        await leader.put("before", b"1")
        break_disk(leader, monkeypatch)
        with pytest.raises(OutcomeUnknown, match="disk failed"):
            await leader.put("during")
        for options in ({}, {"allow_stale": True}, {"require_consistent": True}):
            with pytest.raises(NoLeader):
                await leader.get("before", **options)
        with pytest.raises(NoLeader):
            await leader.put("after")
        await stop_after_failure(cluster, leader)
        new = await cluster.leader()
        assert await new.get("before") == b"1"
        await new.put("after")


async def test_follower_with_failed_disk_stops(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader, broken = await cluster.wait_for_reconciliation(), (await cluster.followers())[0]
        raft, log = leader.server.replica._raft, broken.server.raft_node.log_store
        # A follower that lags can store and apply entries before the leader has read its acknowledgement.
        await wait_until(lambda: raft.progress[broken.id].match == raft.last_index, "the acknowledgement of all entries")
        break_disk(broken, monkeypatch)
        acknowledged = raft.progress[broken.id].match
        await leader.put("a", b"1")
        await stop_after_failure(cluster, broken)
        assert raft.progress[broken.id].match == acknowledged == log.last_index < raft.last_index
        await leader.put("b", b"2")


async def test_single_server_does_not_acknowledge_failed_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        only = await cluster.wait_for_reconciliation()
        await only.put("before", b"1")
        break_disk(only, monkeypatch)
        with pytest.raises(OutcomeUnknown, match="disk failed"):
            await only.put("during", b"2")
        await stop_after_failure(cluster, only)
        monkeypatch.undo()
        await only.start()
        await cluster.leader()
        assert await only.get("before") == b"1"


def is_full(node: Node) -> bool:
    return node.server.replica.space.is_full


async def write_until(node: Node, condition: Callable[[], bool]) -> int:
    """Write keys until the condition is true, and return their number."""
    written = 0
    while not condition():
        await node.put(f"k{written}", b"x" * 20_000)
        written += 1
    return written


async def put_forever(node: Node, acknowledged: list[int]) -> None:
    while True:
        await node.put(f"k{len(acknowledged)}", b"x" * 20_000)
        acknowledged.append(len(acknowledged))


async def test_follower_with_full_disk_continues_and_recovers(tmp_path: Path) -> None:
    async with start_on_small_disks(tmp_path, 3) as cluster:
        leader, full = await cluster.leader(), (await cluster.followers())[0]
        ballast = fill_disk(full.directory.parent)
        written = await write_until(leader, lambda: is_full(full))
        await full.put("new", b"1")
        assert await full.get("new", allow_stale=True) == b"1", "its own state is old"
        assert full.server.leader_contact() is None, "cached responses may be old"
        assert full.metrics.raft_disk_low.value == 1
        ballast.unlink()
        await cluster.wait_for_replication()
        assert not is_full(full)
        assert len(full.server.store.kv.list_under("k").value) == written
        await full.restart()
        await cluster.wait_for_replication()
        assert await full.get("new", allow_stale=True) == b"1"


async def test_full_disk_notifies_the_watches_of_a_follower(tmp_path: Path) -> None:
    """Its blocking queries would otherwise wait until their timeout, and miss all changes until then."""
    async with start_on_small_disks(tmp_path, 3) as cluster:
        leader, full = await cluster.leader(), (await cluster.followers())[0]
        store, notified = full.server.store, asyncio.Event()
        store.watches.watch(store.kv.get("watched").topics).on_fire(notified.set)
        fill_disk(full.directory.parent)
        await write_until(leader, lambda: is_full(full))
        assert notified.is_set()


async def test_leader_with_full_disk_transfers_leadership(tmp_path: Path) -> None:
    async with start_on_small_disks(tmp_path, 3) as cluster:
        old = await cluster.leader()
        ballast = fill_disk(old.directory.parent)
        acknowledged: list[int] = []
        with pytest.raises(OutcomeUnknown, match=r"no space left on the disk|leadership lost"):
            await put_forever(old, acknowledged)
        new = await cluster.leader(other_than=old)
        await old.put("after", b"1")
        for number in acknowledged:
            assert await new.get(f"k{number}") == b"x" * 20_000
        ballast.unlink()
        await cluster.wait_for_replication()
        assert old.server.store.kv.get("after").value is not None


async def test_single_server_with_full_disk_refuses_writes_until_there_is_space(tmp_path: Path) -> None:
    async with start_on_small_disks(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        await only.put("before", b"1")
        ballast = fill_disk(only.directory.parent)
        with pytest.raises(OutcomeUnknown, match="no space left on the disk"):
            await write_until(only, lambda: False)
        with pytest.raises(RequestFailed, match="no space left on the disk"):
            await only.put("refused", b"1")
        for options in ({}, {"allow_stale": True}, {"require_consistent": True}):
            assert await only.get("before", **options) == b"1"
        ballast.unlink()
        await wait_until(lambda: not is_full(only), "the disk to be writable")
        await only.put("after", b"1")
        await only.restart()
        await cluster.leader()
        assert (await only.get("before"), await only.get("after"), await only.get("refused")) == (b"1", b"1", None)


async def test_only_deletions_are_accepted_if_disk_space_is_low(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        space = only.server.replica.space
        await only.put("old", b"1")
        await only.register("n1", "web", checks=[HealthCheck(check_id="c1", status="passing")])
        space._reserve = SpaceReserve(bytes=1 << 60, fraction=1.0)
        await wait_until(lambda: space.is_low, "the low space to be noticed")
        for write in (
            only.put("new"),
            only.register("n1", "db"),
            only.call(methods.TXN_APPLY, r.TxnRequest(ops=[r.TxnOp(kv=r.TxnKVOp(verb="set", dir_ent=DirEntry(key="a")))])),
            only.call(methods.SESSION_APPLY, r.SessionRequest(op="create", session=Session(node="n1"))),
        ):
            with pytest.raises(RequestFailed, match="only deletions are accepted"):
                await write
        assert await only.call(methods.KVS_APPLY, r.KVSRequest(op="delete", dir_ent=DirEntry(key="old"))) is True
        await only.register("n1", check=HealthCheck(node="n1", check_id="c1", status="critical"))
        await only.call(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node="n1"))
        assert await only.get("old") is None
        assert only.metrics.raft_disk_low.value == 1
        space._reserve = SpaceReserve()
        await wait_until(lambda: not space.is_low, "the space to be sufficient")
        await only.put("new")


async def test_slow_follower_disk_causes_no_election(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Disk writes run in a thread, so that heartbeats and their replies are not delayed."""
    async with start_cluster(tmp_path, 3) as cluster:
        leader, slow = await cluster.leader(), (await cluster.followers())[0]
        append = LogStore.append

        def append_slowly(self: LogStore, *arguments: Any) -> None:
            assert threading.current_thread() is not threading.main_thread()
            if self is slow.server.raft_node.log_store:
                time.sleep(1.0)
            append(self, *arguments)

        monkeypatch.setattr(LogStore, "append", append_slowly)
        term = leader.server.replica.term
        for number in range(10):
            await leader.put(f"k{number}")
            await asyncio.sleep(0.1)
        await cluster.wait_for_replication()
        assert (leader.server.replica.is_leader, leader.server.replica.term) == (True, term)


async def test_data_directory_of_other_server_is_refused(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        await only.put("a")
        await only.stop()
        other = cluster.add_node()
        other.directory = only.directory
        with pytest.raises(DataDirectoryOwnerMismatch, match=f"belongs to server {only.id}, not to {other.id}"):
            await other.start()
        await only.start()
        await cluster.leader()


async def test_data_directory_in_use_is_refused(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        other = cluster.add_node()
        other.directory = only.directory
        with pytest.raises(DataDirectoryLocked):
            await other.start()
        await only.put("a")


async def test_server_with_corrupt_log_is_rebuilt(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        victim = (await cluster.followers())[0]
        for number in range(50):
            await victim.put(f"k{number}", b"x" * 500)
        await cluster.wait_for_replication()
        await victim.stop(FAILED)
        database = victim.directory / "raft.db"
        flip_bit(database, database.read_bytes().rindex(b"x" * 400))
        corrupt = database.read_bytes()
        await victim.start()
        await cluster.wait_for_replication()
        assert await victim.get("k49", allow_stale=True) == b"x" * 500
        assert (victim.directory / "damaged-1/raft.db").read_bytes() == corrupt


async def test_server_starts_after_failed_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the port is in use, the log must be closed and unlocked."""
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        await only.put("a", b"1")
        await only.stop()
        blocker = await asyncio.start_server(lambda _r, _w: None, only.host, 8300)
        with pytest.raises(OSError, match="in use"):
            await only.start()
        blocker.close()
        await blocker.wait_closed()
        await only.server.stop()
        await only.start()
        await cluster.leader()
        assert await only.get("a") == b"1"
