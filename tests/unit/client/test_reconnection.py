"""Prepared queries right after a client agent has regained its servers."""

from unittest.mock import AsyncMock

import pytest

from discovery.base.errors import RequestFailed
from discovery.client.reconnection import Recovery
from discovery.dns.cluster_tracker import ClusterTracker
from discovery.model.records import CheckServiceNode, Node, NodeService
from discovery.model.rpc.requests import IndexedCheckServiceNodes, PreparedQueryExecuteRequest, PreparedQueryExecuteResponse

INSTANCE = CheckServiceNode(node=Node(node="n1"), service=NodeService(service="web"), checks=[])


async def check_without_visible_local_instances(datacenter: str, peer: str, nodes: list[CheckServiceNode]) -> None:
    recovery = Recovery("dc1", AsyncMock(return_value=IndexedCheckServiceNodes()), ClusterTracker(None, int), lambda _: False)
    recovery.set_cut_off(False)
    recovery.set_cut_off(True)
    recovery.set_cut_off(False)
    reply = PreparedQueryExecuteResponse(service="web", datacenter=datacenter, peer_name=peer, nodes=nodes, known_leader=True)
    await recovery.check(PreparedQueryExecuteRequest(), reply)


@pytest.mark.parametrize(("datacenter", "peer"), [("dc2", ""), ("", "partner")])
async def test_remote_result_is_accepted_unless_it_is_empty(datacenter: str, peer: str) -> None:
    await check_without_visible_local_instances(datacenter, peer, [INSTANCE])
    with pytest.raises(RequestFailed, match="not synced yet"):
        await check_without_visible_local_instances(datacenter, peer, [])


@pytest.mark.parametrize("nodes", [[], [INSTANCE]])
async def test_local_result_that_the_caller_cannot_verify_is_rejected(nodes: list[CheckServiceNode]) -> None:
    with pytest.raises(RequestFailed, match="not synced yet"):
        await check_without_visible_local_instances("dc1", "", nodes)
