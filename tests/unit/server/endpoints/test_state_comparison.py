"""Comparisons while clients write, with other releases, and with callers that are not servers."""

import asyncio
import itertools
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from discovery.acl.identity import PermissionDenied
from discovery.base.errors import RequestFailed
from discovery.model.capabilities import CapabilityUnavailable
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.state_comparison import DigestRequest, StateComparison
from discovery.model.server_members import CAPABILITIES_TAG
from tests.framework.server_rig import Cluster, Node, start_cluster
from tests.framework.waiting import wait_until


async def compare(node: Node) -> StateComparison:
    return await node.call(methods.OPERATOR_STATE_COMPARE, r.Request())


async def wait_for_cluster_id(cluster: Cluster) -> Node:
    leader = await cluster.wait_for_reconciliation()
    await wait_until(lambda: all(node.server.replica.configuration.cluster_id for node in cluster.nodes), "the cluster id")
    await cluster.wait_for_replication()
    return leader


def wrap_capture(node: Node, wrapper: Any) -> None:
    """Replace the handler of `Status.Capture` by `wrapper(handler, request)`."""
    endpoints = node.server.dispatcher.endpoints
    endpoint = endpoints[methods.STATUS_CAPTURE]
    endpoints[methods.STATUS_CAPTURE] = replace(endpoint, handler=lambda request: wrapper(endpoint.handler, request))


async def test_state_is_captured_between_two_entries_of_one_pass(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await wait_for_cluster_id(cluster)
        late, other = await cluster.followers()
        replica = leader.server.replica
        request = DigestRequest(raft_index=replica.last_index + 2, cluster_id=replica.configuration.cluster_id)
        captures = asyncio.gather(*(node.call(methods.STATUS_CAPTURE, request) for node in (late, other)))
        handlers: list[Any] = [node.server.dispatcher.endpoints[methods.STATUS_CAPTURE].handler for node in (late, other)]
        await wait_until(lambda: all(each.__self__._current for each in handlers), "the requests")
        with mock.patch.object(late.server.replica.applier, "has_failed", True):
            for number in range(5):
                await leader.put(f"key{number}")
            await wait_until(lambda: late.server.replica.commit_index == replica.last_index, "all entries")
        assert [each.is_captured for each in await captures] == [True, True]
        first, second = [(await node.call(methods.STATUS_DIGEST, request)).digests for node in (late, other)]
        assert "kv" in first
        assert first == second


async def test_servers_agree_although_writes_overtake_the_request(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await wait_for_cluster_id(cluster)
        slow, numbers, indexes = (await cluster.followers())[0], itertools.count(), []

        async def write_until_applied(index: int) -> None:
            while slow.server.replica.applied_index < index:
                await leader.register(f"n{next(numbers) % 5}", f"service{next(numbers)}")

        async def arrive_late(handler: Any, request: DigestRequest) -> Any:
            indexes.append(request.raft_index)
            await write_until_applied(slow.server.replica.applied_index + 3)
            return (await asyncio.gather(handler(request), write_until_applied(request.raft_index + 1)))[0]

        wrap_capture(slow, arrive_late)
        assert [each.status for each in (await compare(leader)).servers] == ["agrees"] * 3
        assert len(indexes) > 1


async def test_server_of_another_release_is_not_compared(tmp_path: Path) -> None:
    async def claim_later_release(handler: Any, request: DigestRequest) -> Any:
        return replace(await handler(request), release="9.0.0")

    async with start_cluster(tmp_path, 3) as cluster:
        leader = await wait_for_cluster_id(cluster)
        later = (await cluster.followers())[0]
        wrap_capture(later, claim_later_release)
        (unknown,) = (each for each in (await compare(leader)).servers if each.status != "agrees")
        assert (unknown.node, unknown.status) == (later.name, "unknown")
        assert unknown.reason.startswith("it runs 9.0.0, and the leader")


async def test_servers_do_not_compare_while_one_is_missing_the_capability(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader, (old, _) = await cluster.leader(), await cluster.followers()
        old.tags = {CAPABILITIES_TAG: ""}
        cluster.pool.put(old.member())
        servers = leader.server.context.members.list_servers
        await wait_until(lambda: not all(each.capabilities for each in servers()), "the tags to be confirmed")
        with pytest.raises(CapabilityUnavailable, match=old.name):
            await compare(leader)


async def test_rebuild_needs_the_cluster_id_and_the_last_comparison(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        leader = await wait_for_cluster_id(cluster)
        index, cluster_id = (await compare(leader)).raft_index, leader.server.replica.configuration.cluster_id
        guarded: list[Any] = [methods.STATUS_CAPTURE, methods.STATUS_DIGEST, methods.STATUS_REBUILD]
        for method in guarded:
            with pytest.raises(PermissionDenied, match="cluster id"):
                await leader.call(method, DigestRequest(raft_index=index))
        with pytest.raises(RequestFailed, match="has not captured"):
            await leader.call(methods.STATUS_REBUILD, DigestRequest(raft_index=index - 1, cluster_id=cluster_id))
        with pytest.raises(RequestFailed, match="no data directory"):
            await leader.call(methods.STATUS_REBUILD, DigestRequest(raft_index=index, cluster_id=cluster_id))
