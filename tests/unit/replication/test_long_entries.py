"""Entries that take several passes to apply: no read sees a part of a command, and Raft continues in between."""

import asyncio
from pathlib import Path
from unittest import mock

import pytest

from discovery.base.errors import NoLeader
from discovery.model.records import HealthCheck, NodeService
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.replication import applier, replica
from discovery.replication.condition import Condition
from tests.framework.server_rig import Cluster, Node, start_cluster
from tests.framework.waiting import wait_until

INSTANCES = 200


@pytest.fixture(autouse=True)
def one_step_for_each_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(applier, "APPLY_BUDGET", 0.0)


def registration(number: int) -> r.RegisterRequest:
    service = NodeService(id=f"web-{number}", service="web", port=80)
    check = HealthCheck(check_id=f"c-{number}", status="passing", service_id=service.id)
    return r.RegisterRequest(node="big", address="10.0.0.1", service=service, checks=[check])


async def register_all(leader: Node) -> None:
    request = r.RegisterManyRequest(registrations=[registration(number) for number in range(INSTANCES)])
    assert (await leader.call(methods.CATALOG_REGISTER_MANY, request)).changed == INSTANCES


async def count_instances(node: Node) -> int:
    """Count the instances with a read that any server answers from its own state."""
    reply = await node.call(methods.HEALTH_SERVICE_NODES, r.ServiceSpecificRequest(service_name="web", allow_stale=True))
    assert all(len(row.checks) == 1 for row in reply.nodes)
    return len(reply.nodes)


async def test_reads_see_large_commands_completely_or_not_at_all(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        counts: set[int] = set()
        half_applied = 0

        async def read_all_the_time() -> None:
            nonlocal half_applied
            while True:
                for node in cluster.nodes:
                    half_applied += node.server.replica.applier.is_applying
                    counts.add(await count_instances(node))
                await asyncio.sleep(0)

        reader = asyncio.create_task(read_all_the_time())
        for _ in range(3):
            await register_all(leader)
            await wait_until(lambda: INSTANCES in counts, "a read of all instances")
            await leader.call(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node="big"))
        reader.cancel()
        assert counts == {0, INSTANCES}
        assert half_applied
        assert await has_same_leader(cluster, leader)


async def has_same_leader(cluster: Cluster, leader: Node) -> bool:
    return await cluster.leader() is leader and leader.server.replica.term == cluster.nodes[0].server.replica.term


async def test_snapshot_is_taken_between_entries(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        leader = await cluster.leader()
        writing = asyncio.create_task(register_all(leader))
        await wait_until(lambda: leader.server.replica.applier.is_applying, "a half applied entry")
        await leader.server.raft_node.snapshots.take()
        await writing
        await leader.restart()
        assert await count_instances(await cluster.leader()) == INSTANCES


async def test_blocking_query_returns_after_the_whole_command(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        leader = await cluster.leader()
        request = r.ServiceSpecificRequest(service_name="web", min_query_index=1)
        waiting = asyncio.create_task(leader.call(methods.HEALTH_SERVICE_NODES, request))
        await asyncio.sleep(0)
        await register_all(leader)
        assert len((await waiting).nodes) == INSTANCES


@pytest.mark.parametrize("size", [1, 3])
async def test_stale_read_after_a_restart_does_not_see_a_part_of_the_log(tmp_path: Path, size: int) -> None:
    async with start_cluster(tmp_path, size) as cluster:
        leader = await cluster.leader()
        node = next((node for node in cluster.nodes if node is not leader), leader)
        for number in range(50):
            await leader.call(methods.CATALOG_REGISTER, registration(number))
        await wait_until(lambda: node.server.store.index == leader.server.store.index, "the replication")
        await node.restart()
        await node.server.replica.barriers.wait_until_applied(1)
        assert await count_instances(node) == 50


async def test_stale_read_during_a_replay_survives_the_loss_of_the_leader(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, rpc_hold_time=0.3) as cluster:
        leader, follower = await cluster.wait_for_reconciliation(), (await cluster.followers())[0]
        await leader.put("a", b"old")
        await cluster.wait_for_replication()
        index, has_forwarded = leader.server.replica.applied_index, asyncio.Event()

        async def fail_after_the_replay(*_call: object) -> None:
            has_forwarded.set()
            await follower.server.replica.barriers.wait_until_applied(index)
            await wait_until(
                lambda: follower.server.replica.freshness.condition is not Condition.CATCHING_UP, "the end of the replay"
            )
            raise NoLeader

        with mock.patch.object(replica.Replica, "_apply"):
            await follower.restart()
            follower.server.dispatcher._leader_link = mock.Mock(call=fail_after_the_replay)
            await wait_until(
                lambda: follower.server.replica.freshness.condition is Condition.CATCHING_UP, "contact with the leader"
            )
            read = asyncio.create_task(follower.get("a", allow_stale=True))
            await wait_until(has_forwarded.is_set, "the forwarded read")
        assert await read == b"old"
