"""Consistency modes of reads, forwarding to the leader, and loss of leadership during a request."""

import asyncio
import time
from pathlib import Path
from typing import Any

import pytest

from discovery.base.errors import DiscoveryError, NoLeader, NotFound, OutcomeUnknown
from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.methods import Method
from tests.framework.server_rig import Node, start_cluster
from tests.framework.waiting import wait_until


async def read(node: Node, **options: Any) -> r.IndexedDirEntries:
    return await node.call(methods.KVS_GET, r.KeyRequest(key="a", **options))


async def test_reply_names_its_consistency_level(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        follower = (await cluster.followers())[0]
        await follower.put("a")
        await cluster.wait_for_replication()
        for options, level in (({}, "leader"), ({"allow_stale": True}, "stale"), ({"require_consistent": True}, "consistent")):
            reply = await read(follower, **options)
            assert (reply.consistency_level, reply.known_leader) == (level, True)
        assert (await read(await cluster.leader())).last_contact == 0


async def test_isolated_leader_executes_only_stale_reads(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, rpc_hold_time=0.3) as cluster:
        old = await cluster.leader()
        await old.put("a", b"old")
        with old.isolated():
            new = await cluster.leader(other_than=old)
            await new.put("a", b"new")
            assert await old.get("a", allow_stale=True) == b"old"
            for options in ({}, {"require_consistent": True}):
                with pytest.raises(NoLeader):
                    await old.get("a", **options)
        await cluster.wait_for_replication()
        assert await old.get("a") == b"new"


async def test_immediate_read_needs_same_conditions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def read_now(node: Node, **options: Any) -> bytes | None:
        found = node.server.read_now(methods.KVS_GET, r.KeyRequest(key="a", **options), watched=True)
        return found.reply.entries[0].value if found is not None and found.reply.entries else None

    async with start_cluster(tmp_path, 3) as cluster:
        old = await cluster.leader()
        await old.put("a", b"old")
        await cluster.wait_for_replication()
        follower = (await cluster.followers())[0]
        assert (read_now(old), read_now(old, allow_stale=True), read_now(follower, allow_stale=True)) == (b"old",) * 3
        assert read_now(follower) is None
        for options in ({"require_consistent": True}, {"min_query_index": 1}, {"datacenter": "dc2"}):
            assert read_now(old, **options) is None
        valid = iter([True, False])
        with monkeypatch.context() as patch:
            patch.setattr(old.server.replica.barriers, "has_valid_lease", lambda **_: next(valid))
            assert read_now(old) is None
        with old.isolated():
            new = await cluster.leader(other_than=old)
            await new.put("a", b"new")
            assert (read_now(old), read_now(old, allow_stale=True)) == (None, b"old")


async def test_consistent_read_waits_for_quorum(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        old = await cluster.leader()
        with old.isolated():
            reading = asyncio.create_task(old.get("a", require_consistent=True))
            new = await cluster.leader(other_than=old)
            await new.put("a", b"new")
            assert not reading.done()
        # The old leader lost leadership during the read, and forwarded it to the new one.
        assert await reading == b"new"


async def test_lease_expired_during_read_requires_quorum(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulates a process that was suspended between the check of the lease and the reply."""
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        await leader.put("a")
        replica = leader.server.replica
        valid = iter([True, False])
        barriers = []
        read_barrier = replica.barriers.confirm_leadership

        def count_read_barrier(**options: bool) -> asyncio.Future[None]:
            barriers.append(1)
            return read_barrier(**options)

        monkeypatch.setattr(replica.barriers, "has_valid_lease", lambda **_: next(valid))
        monkeypatch.setattr(replica.barriers, "confirm_leadership", count_read_barrier)
        assert await leader.get("a") == b"v"
        assert barriers == [1]


async def test_concurrent_consistent_reads_share_heartbeat_round(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.wait_for_reconciliation()
        before = leader.metrics.raft_verify_leader.count
        await asyncio.gather(*(leader.get("a", require_consistent=True) for _ in range(50)))
        assert leader.metrics.raft_verify_leader.count - before == 1


async def test_unproposed_writes_are_forwarded_to_next_leader(tmp_path: Path) -> None:
    """Writes that are not in the log were certainly not executed, so that it is safe to repeat them."""
    async with start_cluster(tmp_path, 3) as cluster:
        old = await cluster.leader()
        raft = old.server.replica._raft
        target = (await cluster.followers())[0]
        raft.transfer_leadership(target.id, time.monotonic())
        writing = [asyncio.create_task(old.put(f"k{number}")) for number in range(20)]
        assert await asyncio.gather(*writing) == [True] * 20
        new = await cluster.leader()
        assert new is target
        for number in range(20):
            assert await new.get(f"k{number}") == b"v"


async def test_outcome_of_proposed_write_is_unknown_after_lost_leadership(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        old = await cluster.leader()
        with old.isolated():
            with pytest.raises(OutcomeUnknown, match="leadership lost while committing log"):
                await old.put("lost")
            await cluster.leader(other_than=old)
        await cluster.wait_for_replication()
        assert await old.get("lost") is None


async def test_requests_fail_without_quorum(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, rpc_hold_time=0.3) as cluster:
        leader = await cluster.leader()
        for follower in await cluster.followers():
            await follower.stop()
        await wait_until(lambda: not leader.server.replica.is_leader, "the leader to step down")
        with pytest.raises(NoLeader):
            await leader.put("a")
        with pytest.raises(NoLeader):
            await leader.get("a")
        assert await leader.get("a", allow_stale=True) is None
        assert (await read(leader, allow_stale=True)).known_leader is False


async def test_forwarded_write_is_not_repeated_after_lost_connection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The request was sent and may have been executed."""
    async with start_cluster(tmp_path, 3) as cluster:
        leader, follower = await cluster.leader(), (await cluster.followers())[0]
        calls: list[str] = []
        original = leader.server.dispatcher.call_watched

        async def call_watched(method: Method[Any, Any], request: Any) -> Any:
            calls.append(method)
            await original(method, request)
            connections = list(leader.server._listener._connections)
            for connection in connections:
                connection.transport.abort()
            await asyncio.sleep(1)

        monkeypatch.setattr(leader.server.dispatcher, "call_watched", call_watched)
        with pytest.raises(OutcomeUnknown):
            await follower.put("a")
        assert calls == [methods.KVS_APPLY]


async def test_forwarded_read_is_repeated_after_lost_connection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader, follower = await cluster.leader(), (await cluster.followers())[0]
        await leader.put("a", b"1")
        original = leader.server.dispatcher.call_watched
        calls: list[str] = []

        async def call_watched(method: Method[Any, Any], request: Any) -> Any:
            calls.append(method)
            if len(calls) == 1:
                for connection in list(leader.server._listener._connections):
                    connection.transport.abort()
                await asyncio.sleep(1)
            return await original(method, request)

        monkeypatch.setattr(leader.server.dispatcher, "call_watched", call_watched)
        assert await follower.get("a") == b"1"
        assert len(calls) == 2


async def test_follower_returns_errors_of_the_leader(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader, follower = await cluster.leader(), (await cluster.followers())[0]
        unknown = r.PreparedQueryExecuteRequest(query_id_or_name="nope")
        with pytest.raises(NotFound, match="Query not found"):
            await leader.call(methods.PREPARED_QUERY_EXECUTE, unknown)
        with pytest.raises(NotFound, match="Query not found"):
            await follower.call(methods.PREPARED_QUERY_EXECUTE, unknown)
        bad = r.KVSRequest(op="explode", dir_ent=DirEntry(key="a"))
        with pytest.raises(DiscoveryError, match=r"^Invalid KVS operation 'explode'$"):
            await leader.call(methods.KVS_APPLY, bad)
        with pytest.raises(DiscoveryError, match=r"^rpc error making call: Invalid KVS operation 'explode'$"):
            await follower.call(methods.KVS_APPLY, bad)


async def test_unencodable_command_fails_alone(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        bad = r.KVSRequest(op="set", dir_ent=DirEntry(key="a\ud800", value=b""))
        results = await asyncio.gather(
            only.put("before"), only.call(methods.KVS_APPLY, bad), only.put("after"), return_exceptions=True
        )
        assert results[0] is True
        assert results[2] is True
        assert isinstance(results[1], DiscoveryError)
        assert "can't be stored" in str(results[1])


async def test_large_values_are_split_into_several_blocks(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        before = leader.server.replica.last_index
        await asyncio.gather(*(leader.put(f"large/{number}", b"x" * 500_000) for number in range(24)))
        assert leader.server.replica.last_index - before >= 12
        await cluster.wait_for_replication()
        for node in cluster.nodes:
            for number in range(24):
                assert await node.get(f"large/{number}", allow_stale=True) == b"x" * 500_000
