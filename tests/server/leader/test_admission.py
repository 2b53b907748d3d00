"""The leader admits registrations, and ends the rollback only for one that the previous release would refuse."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from discovery.model import methods
from discovery.model import records as m
from discovery.model import requests as r
from discovery.model.capabilities import NEW_RULES
from discovery.model.errors import DiscoveryError
from discovery.model.problems import Problem
from discovery.model.support import find_service_gaps
from discovery.server.leader import admission
from tests.framework.waiting import wait_until
from tests.server.rig import Node, start_cluster
from tests.state.store_helpers import kv_op

PATHS = [m.ExposePath(path="/h", listener_port=port) for port in (21500, 21501)]
PLAIN = m.NodeService(id="s", service="s", port=1)
PROXY = replace(PLAIN, kind="connect-proxy", proxy=m.Proxy(destination_service_name="web", expose=m.Expose(paths=PATHS)))
GATEWAY = replace(PLAIN, kind="mesh-gateway", meta={"consul-wan-federation": "1"})
WAYS = ["single", "bulk", "transaction"]


async def write(node: Node, way: str, service: m.NodeService | None) -> str:
    """Register a service, and return the first error or an empty text."""
    request = r.RegisterRequest(datacenter="dc1", node="n", address="10.0.0.1", service=service)
    reply: Any = None
    try:
        if way == "single":
            await node.call(methods.CATALOG_REGISTER, request)
        elif way == "bulk":
            reply = await node.call(
                methods.CATALOG_REGISTER_MANY, r.RegisterManyRequest(datacenter="dc1", registrations=[request])
            )
        else:
            assert service is not None
            ops = [r.TxnOp(node=r.TxnNodeOp("set", m.Node(node="n"))), r.TxnOp(service=r.TxnServiceOp("set", "n", service))]
            reply = await node.call(methods.TXN_APPLY, r.TxnRequest(datacenter="dc1", ops=ops))
    except DiscoveryError as error:
        return error.text
    return reply.errors[0].what if reply and reply.errors else ""


def has_ended_rollback(node: Node) -> bool:
    return NEW_RULES.name in node.server.store.used_capabilities


@pytest.mark.parametrize(
    ("way", "service", "ends_rollback"),
    [
        *((way, GATEWAY, True) for way in WAYS),
        # The store of 0.4.0 does not check the proxies of a transaction.
        *((way, PROXY, way != "transaction") for way in WAYS),
        ("single", replace(PLAIN, kind="api-gateway", port=0), False),
    ],
)
async def test_only_a_newly_allowed_write_ends_the_rollback(
    tmp_path: Path, way: str, service: m.NodeService, ends_rollback: bool
) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        leader = await cluster.leader()
        assert await write(leader, way, service) == ""
        assert leader.server.store.catalog.find_service("n", "s")
        assert has_ended_rollback(leader) == ends_rollback


@pytest.mark.parametrize(("port", "start"), [(1, "failed inserting service: Invalid Service Meta"), (0, "Invalid Service Meta")])
async def test_api_gateway_with_invalid_metadata_keeps_its_error(tmp_path: Path, port: int, start: str) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        error = await write(await cluster.leader(), "single", replace(PLAIN, kind="api-gateway", port=port, meta={"a b": ""}))
        assert error.startswith(start)


async def test_refused_transaction_does_not_try_to_delete_a_large_tree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.state.store._MAX_TRIAL_CHANGES", 100)
    async with start_cluster(tmp_path, 1) as cluster:
        leader, count = await cluster.leader(), 3000
        for start in range(0, count, 250):
            ops = [kv_op("set", f"k{start + number}") for number in range(250)]
            await leader.call(methods.TXN_APPLY, r.TxnRequest(datacenter="dc1", ops=ops))
        kv = leader.server.store.kv
        ops = [kv_op("delete-tree", "k"), r.TxnOp(service=r.TxnServiceOp("set", "n", replace(PLAIN, meta={"a b": ""})))]
        with patch.object(type(kv), "revert", autospec=True, side_effect=type(kv).revert) as revert:
            reply = await leader.call(methods.TXN_APPLY, r.TxnRequest(datacenter="dc1", ops=ops))
        assert [error.op_index for error in reply.errors or ()] == [1]
        assert len(kv.rows) == count
        # The trial and its undo block the event loop.
        assert 0 < revert.call_count < count / 2


def test_gateway_for_federation_gets_a_warning() -> None:
    assert [each.field for each in find_service_gaps(GATEWAY)] == ["Meta.consul-wan-federation"]


async def test_mixed_cluster_names_the_reason_and_the_server(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        leader, old = await cluster.leader(), cluster.add_node(features="etcd")
        await old.start()
        await wait_until(lambda: len(leader.server.store.catalog_reads.service_nodes("consul").value) == 2, "the old server")
        error = await write(leader, "single", PROXY)
        assert 'refuses the service "s" (1 error occurred: * expose.paths: duplicate paths exposed); feature "rules"' in error
        assert error.endswith(old.name)
        assert leader.server.store.catalog.find_node("n") is None


async def test_write_that_fails_anyway_keeps_the_rollback(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        leader = await cluster.leader()
        check = m.HealthCheck(check_id="c", service_id="missing")
        request = r.RegisterRequest(datacenter="dc1", node="n", address="10.0.0.1", service=PROXY, check=check)
        with pytest.raises(DiscoveryError, match="Missing service registration"):
            await leader.call(methods.CATALOG_REGISTER, request)
        ops = [r.TxnOp(service=r.TxnServiceOp("set", "n", GATEWAY))]
        reply = await leader.call(methods.TXN_APPLY, r.TxnRequest(datacenter="dc1", ops=ops))
        assert reply.errors == [r.TxnError(op_index=0, what="Missing node registration")]
        assert not has_ended_rollback(leader)


@pytest.mark.parametrize("way", WAYS)
async def test_write_that_the_log_refuses_keeps_the_rollback(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        leader = await cluster.wait_for_reconciliation()
        with monkeypatch.context() as patches:
            patches.setattr("discovery.server.replication.proposals.MAX_PROPOSAL_BYTES", 2000)
            assert "can't be stored" in await write(leader, way, replace(GATEWAY, tags=["t" * 100] * 30))
        leader.server.replica.space.is_low = True
        assert "no space for new data" in await write(leader, way, GATEWAY)
        assert await write(leader, "single", None) == ""
        assert not has_ended_rollback(leader)


@pytest.mark.parametrize("way", WAYS)
async def test_one_function_loosens_and_tightens_the_rules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str) -> None:
    original = admission.find_problems

    def find_problems(rules: admission.Rules, node: str, service: m.NodeService) -> Iterator[Problem]:
        if rules is admission.Rules.MISTAKES and service.port == 1:
            yield Problem("port 1 is reserved")
        if rules is not admission.Rules.META:
            yield from original(rules, node, service)

    with_space = replace(PLAIN, meta={"a b": ""})
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        assert await write(leader, way, PLAIN) == ""
        assert "Key contains invalid characters" in await write(leader, way, with_space)
        monkeypatch.setattr(admission, "find_problems", find_problems)
        assert await write(leader, way, replace(PLAIN, id="new")) == "port 1 is reserved"
        assert not has_ended_rollback(leader)
        assert await write(leader, way, with_space) == ""
        await wait_until(
            lambda: all(each.server.store.index == leader.server.store.index for each in cluster.nodes), "all servers"
        )
        for node in cluster.nodes:
            assert has_ended_rollback(node)
            assert node.server.store.catalog.services.rows["n", "s"].meta == with_space.meta
