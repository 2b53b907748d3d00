"""Repeated registrations: without a change, they cause no log entry, no new index and no event."""

from pathlib import Path
from typing import Any

import pytest

from discovery.base.errors import DiscoveryError, NoLeader
from discovery.model.records import HealthCheck, NodeService
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from tests.framework.server_rig import Node, start_cluster


def registration(**changes: Any) -> r.RegisterRequest:
    fields: dict[str, Any] = {
        "datacenter": "dc1",
        "node": "web-1",
        "id": "11111111-2222-3333-4444-555555555555",
        "address": "10.0.0.1",
        "node_meta": {"rack": "r1"},
        "service": NodeService(id="web", service="web", tags=["a", "b"], port=80, meta={"version": "1"}),
        "checks": [HealthCheck(check_id="alive", name="alive", status="passing", output="ok", service_id="web")],
    }
    return r.RegisterRequest(**fields | changes)


async def register(node: Node, request: r.RegisterRequest) -> None:
    assert await node.call(methods.CATALOG_REGISTER, request) == r.Empty()


async def test_repeated_registration_changes_nothing(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.wait_for_reconciliation()
        await register(leader, registration())
        before = (leader.server.replica.last_index, leader.server.store.index)
        watch = leader.server.store.watches.watch((("services",), ("nodes",), ("checks",)))
        for node in cluster.nodes:
            await register(node, registration())
            await register(node, registration(skip_node_update=True))
            await register(node, registration(service=None, checks=None))
        assert (leader.server.replica.last_index, leader.server.store.index) == before
        assert not watch.fired


@pytest.mark.parametrize(
    "changes",
    [
        {"address": "10.0.0.2"},
        {"node_meta": {"rack": "r2"}},
        {"service": NodeService(id="web", service="web", tags=["a", "b"], port=81, meta={"version": "1"})},
        {"service": NodeService(id="web", service="web", tags=["b", "a"], port=80, meta={"version": "1"})},
        {"service": NodeService(id="other", service="web", port=80)},
        {"checks": [HealthCheck(check_id="alive", name="alive", status="critical", output="ok", service_id="web")]},
        {"checks": [HealthCheck(check_id="alive", name="alive", status="passing", output="fine", service_id="web")]},
        {"checks": [HealthCheck(check_id="more", name="more", status="passing")]},
    ],
)
async def test_changed_registration_is_written(tmp_path: Path, changes: dict[str, Any]) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        only = await cluster.wait_for_reconciliation()
        await register(only, registration())
        before = only.server.store.index
        await register(only, registration(**changes))
        assert only.server.store.index == before + 1
        await register(only, registration(**changes))
        assert only.server.store.index == before + 1


async def test_invalid_registration_is_refused_repeatedly(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        for _ in range(2):
            with pytest.raises(DiscoveryError, match="Missing service registration"):
                await only.call(methods.CATALOG_REGISTER, registration(service=None))
            with pytest.raises(DiscoveryError, match="Must provide address"):
                await only.call(methods.CATALOG_REGISTER, registration(address=""))


async def test_isolated_leader_does_not_confirm_registration(tmp_path: Path) -> None:
    """A new leader may have deregistered the service."""
    async with start_cluster(tmp_path, 3, rpc_hold_time=0.3) as cluster:
        old = await cluster.wait_for_reconciliation()
        await register(old, registration())
        with old.isolated():
            new = await cluster.leader(other_than=old)
            await new.call(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node="web-1"))
            with pytest.raises(NoLeader):
                await old.call(methods.CATALOG_REGISTER, registration())
        await cluster.wait_for_replication()
        await register(old, registration())
        assert (await cluster.leader()).server.store.catalog_reads.service_nodes("web").value
