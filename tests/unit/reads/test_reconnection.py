"""Service lookups and prepared queries right after a client agent has regained its servers."""

from unittest.mock import AsyncMock, Mock

import pytest

from discovery.base.errors import RequestFailed
from discovery.model.records import CRITICAL, PASSING, SERF_CHECK_ID, CheckServiceNode, HealthCheck, Node, NodeService
from discovery.model.rpc.requests import (
    IndexedCheckServiceNodes,
    PreparedQueryExecuteRequest,
    PreparedQueryExecuteResponse,
    ServiceSpecificRequest,
)
from discovery.reads.cluster_tracker import ClusterTracker, KnownCluster
from discovery.reads.reconnection import RECOVERY_SECONDS, Recovery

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


def create_reply(status: str, index: int, created: int = 1, check_id: str = SERF_CHECK_ID) -> IndexedCheckServiceNodes:
    check = HealthCheck(check_id=check_id, status=status, create_index=created, modify_index=index)
    return IndexedCheckServiceNodes(nodes=[CheckServiceNode(INSTANCE.node, INSTANCE.service, [check])], known_leader=True)


async def is_rejected(recovery: Recovery, reply: IndexedCheckServiceNodes, expression: str = "") -> bool:
    try:
        await recovery.check(ServiceSpecificRequest(service_name="web", filter=expression), reply)
    except RequestFailed:
        return True
    return False


@pytest.mark.parametrize("has_restarted", [False, True])
@pytest.mark.parametrize(
    ("reply", "expression", "expected"),
    [
        (create_reply(CRITICAL, 10), "", False),
        (create_reply(CRITICAL, 11), "", True),
        (create_reply(CRITICAL, 11, check_id="disk"), "", False),
        (create_reply(PASSING, 11), "", False),
        # The node may have returned after the server filtered it out. A new node cannot have.
        (create_reply(PASSING, 11), "Checks.Status == passing", True),
        (create_reply(PASSING, 11, created=11), "Checks.Status == passing", False),
    ],
)
async def test_lookup_fails_only_for_nodes_that_failed_during_the_cut(
    reply: IndexedCheckServiceNodes, expression: str, expected: bool, has_restarted: bool
) -> None:
    cluster = ClusterTracker(None, int)
    recovery = Recovery("dc1", AsyncMock(return_value=reply), cluster, lambda _: False)
    for index in (10, 5):
        await recovery.check(ServiceSpecificRequest(), IndexedCheckServiceNodes(index=index))
    recovery.set_cut_off(True)
    if has_restarted:
        recovery = Recovery("dc1", AsyncMock(return_value=reply), cluster, lambda _: False)
        recovery.set_cut_off(True)
    recovery.set_cut_off(False)
    assert await is_rejected(recovery, reply, expression) == expected


@pytest.mark.parametrize(
    ("status", "alive", "expected"), [(CRITICAL, "n1", True), (CRITICAL, "n2", False), (PASSING, "n1", False)]
)
async def test_agent_without_an_index_waits_only_for_live_nodes(status: str, alive: str, expected: bool) -> None:
    recovery = Recovery("dc1", AsyncMock(), ClusterTracker(None, int), lambda name: name == alive)
    recovery.set_cut_off(True)
    assert await is_rejected(recovery, create_reply(status, 11)) == expected


async def test_end_of_the_recovery_accepts_failures_and_drops_the_saved_index(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = ClusterTracker(None, int)
    cluster.update(KnownCluster(index_before_cut=10))
    recovery = Recovery("dc1", AsyncMock(), cluster, lambda _: False)
    for now, is_cut_off, index in ((0, True, 10), (99, True, 10), (100, False, 10), (100 + RECOVERY_SECONDS, False, None)):
        monkeypatch.setattr("discovery.tasks.runtime.monotonic", Mock(return_value=now))
        recovery.set_cut_off(is_cut_off)
        assert cluster.known.index_before_cut == index
    assert not await is_rejected(recovery, create_reply(CRITICAL, 11))
