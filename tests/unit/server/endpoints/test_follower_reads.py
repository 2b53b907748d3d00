"""Consistent reads at followers (Raft thesis, section 6.4)."""

import asyncio
from pathlib import Path
from unittest import mock

import pytest

from discovery.base.errors import NoLeader
from discovery.server.execution import follower_reads
from discovery.tasks import BackgroundTasks
from tests.framework.server_rig import start_cluster
from tests.framework.waiting import wait_until


async def test_follower_asks_once_and_reads_its_own_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follower_reads, "_TIMEOUT_SECONDS", 10.0)
    async with start_cluster(tmp_path, 3) as cluster:
        leader, follower = await cluster.wait_for_reconciliation(), (await cluster.followers())[0]
        calls, queries = leader.metrics.rpc_request.count, leader.metrics.rpc_query.count
        for number in range(10):
            await leader.put("a", value := b"%d" % number)
            assert await asyncio.gather(*(follower.get("a", require_consistent=True) for _ in range(50))) == [value] * 50
        assert (leader.metrics.rpc_request.count - calls, leader.metrics.rpc_query.count - queries) == (10, 0)


async def test_follower_that_is_behind_forwards_the_read(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader, follower = await cluster.wait_for_reconciliation(), (await cluster.followers())[0]
        with mock.patch.object(follower.server.replica, "_apply"):
            await leader.put("a", b"new")
            assert await follower.get("a", require_consistent=True) == b"new"
            assert await follower.get("a", allow_stale=True) is None


async def test_read_does_not_share_a_request_that_was_sent_earlier(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The reply to that request may lack a write that ended before the read arrived."""
    monkeypatch.setattr(follower_reads, "_TIMEOUT_SECONDS", 10.0)
    requests: asyncio.Queue[asyncio.Future[int]] = asyncio.Queue()

    def request_index(_address: str, _request: object) -> asyncio.Future[int]:
        requests.put_nowait(reply := asyncio.get_running_loop().create_future())
        return reply

    async with start_cluster(tmp_path, 3) as cluster, asyncio.timeout(30):
        await cluster.wait_for_replication()
        reads = follower_reads.FollowerReads((await cluster.followers())[0].server.replica, request_index, BackgroundTasks())
        early = asyncio.create_task(reads.catch_up())
        first = await requests.get()
        late = asyncio.create_task(reads.catch_up())
        first.set_result(1)
        assert await early
        second = await requests.get()
        assert not late.done()
        second.set_result(1)
        assert await late


async def test_follower_waits_for_a_slow_leader_until_the_leader_changes(tmp_path: Path) -> None:
    async def reply_late(_address: str, _request: object) -> int:
        await asyncio.sleep(2 * follower_reads._TIMEOUT_SECONDS)
        return 1

    async with start_cluster(tmp_path, 3) as cluster, asyncio.timeout(30):
        await cluster.wait_for_replication()
        leader, replica = await cluster.leader(), (await cluster.followers())[0].server.replica
        assert await follower_reads.FollowerReads(replica, reply_late, BackgroundTasks()).catch_up()
        silent = follower_reads.FollowerReads(replica, lambda *_: asyncio.Future(), BackgroundTasks())
        reading = asyncio.create_task(silent.catch_up())
        await leader.stop()
        assert not await reading


async def test_leader_that_is_behind_a_follower_returns_no_older_value(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader, follower = await cluster.wait_for_reconciliation(), (await cluster.followers())[0]
        with mock.patch.object(leader.server.replica, "_apply"):
            writing = asyncio.create_task(leader.put("a", b"new"))
            await wait_until(lambda: follower.server.store.kv.get("a").value, "the follower to apply the write")
            rounds = leader.metrics.raft_verify_leader.count
            reading = asyncio.create_task(leader.get("a"))
            await wait_until(lambda: reading.done() or leader.metrics.raft_verify_leader.count > rounds, "the read")
        assert await writing
        assert await reading == b"new"


async def test_up_to_date_follower_reads_without_a_heartbeat_round(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader, follower = await cluster.wait_for_reconciliation(), (await cluster.followers())[0]
        await leader.put("a", b"new")
        with mock.patch.object(leader.server.replica.barriers, "confirm_leadership", side_effect=NoLeader):
            async with asyncio.timeout(30):
                # The leader needs a round until it has sent its commit index.
                while not await follower.server.dispatcher.confirm_consistency():
                    pass
        assert await follower.get("a", allow_stale=True) == b"new"
