"""Bulk registration and the stream of changes, on real clusters."""

import asyncio
from pathlib import Path

import msgspec

from discovery.model.records import HealthCheck, NodeService
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.syntax.duration import Nanoseconds
from tests.framework.server_rig import Node, start_cluster
from tests.framework.waiting import wait_until


def registration(number: int, port: int = 80) -> r.RegisterRequest:
    return r.RegisterRequest(
        node=f"n{number % 10}",
        address=f"10.0.0.{number % 10}",
        service=NodeService(id=f"s{number}", service="web", port=port),
        checks=[HealthCheck(check_id=f"c{number}", status="passing", service_id=f"s{number}")],
    )


async def bulk(node: Node, registrations: list[r.RegisterRequest]) -> r.RegisterManyResponse:
    return await node.call(methods.CATALOG_REGISTER_MANY, r.RegisterManyRequest(registrations=registrations))


async def test_bulk_registration_is_one_log_entry(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.wait_for_reconciliation()
        before = (leader.server.replica.last_index, leader.server.store.index)
        follower = next(node for node in cluster.nodes if node is not leader)
        assert await bulk(follower, [registration(number) for number in range(500)]) == r.RegisterManyResponse(changed=500)
        assert (leader.server.replica.last_index, leader.server.store.index) == (before[0] + 1, before[1] + 1)
        assert len(leader.server.store.catalog_reads.service_nodes("web").value) == 500
        await cluster.wait_for_replication()
        assert len(follower.server.store.catalog_reads.service_nodes("web").value) == 500


async def test_bulk_registration_writes_only_changes(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        leader = await cluster.wait_for_reconciliation()
        many = [registration(number) for number in range(50)]
        await bulk(leader, many)
        before = leader.server.store.index
        assert await bulk(leader, many) == r.RegisterManyResponse()
        assert leader.server.store.index == before
        many[7] = registration(7, port=81)
        reply = await bulk(leader, many)
        # Later registrations of the changed node are written too.
        assert reply.changed == len([number for number in range(7, 50) if number % 10 == 7])
        ports = {row.service_id: row.service_port for row in leader.server.store.catalog_reads.service_nodes("web").value}
        assert (ports["s7"], ports["s17"]) == (81, 80)


async def test_bulk_registration_with_error_changes_nothing(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        leader = await cluster.wait_for_reconciliation()
        index = leader.server.store.index
        orphan = r.RegisterRequest(node="n1", address="1", checks=[HealthCheck(check_id="x", service_id="none")])
        reply = await bulk(leader, [registration(1), orphan, registration(2), orphan])
        missing = 'failed inserting check: Missing service registration on node "n1"'
        assert [(error.op_index, error.what) for error in reply.errors or ()] == [(1, missing), (3, missing)]
        assert leader.server.store.catalog_reads.service_nodes("web").value == []
        reply = await bulk(leader, [registration(1), r.RegisterRequest(address="1")])
        assert [(error.op_index, error.what) for error in reply.errors or ()] == [(1, "Must provide node")]
        assert leader.server.store.index == index + 1


async def test_last_registration_of_a_service_takes_precedence(tmp_path: Path) -> None:
    """This holds even if the last registration equals the state before the request."""
    async with start_cluster(tmp_path, 1) as cluster:
        leader = await cluster.wait_for_reconciliation()
        await bulk(leader, [registration(1, port=80)])
        await bulk(leader, [registration(1, port=81), registration(1, port=80)])
        (row,) = leader.server.store.catalog_reads.service_nodes("web").value
        assert row.service_port == 80


async def test_any_server_returns_changes(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.wait_for_reconciliation()
        start = await leader.call(methods.INTERNAL_CHANGES, r.ChangesRequest())
        assert (start.changes, start.complete, start.index) == ([], True, leader.server.store.index)
        request = r.ChangesRequest(min_query_index=start.index, max_query_time=Nanoseconds(20 * 10**9), kinds=["service"])
        waiting = [
            asyncio.create_task(node.call(methods.INTERNAL_CHANGES, msgspec.structs.replace(request, allow_stale=stale)))
            for node in cluster.nodes
            for stale in (True, False)
        ]
        await wait_until(
            lambda: sum(node.server.blocking_queries.waiting for node in cluster.nodes) == len(waiting), "the followers to wait"
        )
        await leader.call(methods.CATALOG_REGISTER, registration(1))
        for reply in await asyncio.gather(*waiting):
            assert [(change.kind, change.node_name, change.id) for change in reply.changes] == [("service", "n1", "s1")]
            assert (reply.index, reply.complete) == (start.index + 1, True)


async def test_index_from_the_future_returns_at_once(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        leader = await cluster.leader()
        ahead = r.ChangesRequest(min_query_index=10**6, max_query_time=Nanoseconds(300 * 10**9))
        reply = await asyncio.wait_for(leader.call(methods.INTERNAL_CHANGES, ahead), 30)
        assert (reply.changes, reply.complete) == ([], False)
