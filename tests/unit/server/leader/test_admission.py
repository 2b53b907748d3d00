"""The leader admits registrations, and a rejected one changes nothing."""

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from discovery.base.errors import DiscoveryError
from discovery.model import records as m
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.server.leader import admission
from discovery.validation.unsupported_fields import find_service_gaps
from tests.framework.server_rig import Node, start_cluster
from tests.framework.waiting import wait_until
from tests.unit.state.store_helpers import check, node_op, registration, serf, session, uuid

PATHS = [m.ExposePath(path="/h", listener_port=port) for port in (21500, 21501)]
PLAIN = m.NodeService(id="s", service="s", port=1)
PROXY = replace(PLAIN, kind="connect-proxy", proxy=m.Proxy(destination_service_name="web", expose=m.Expose(paths=PATHS)))
GATEWAY = replace(PLAIN, kind="mesh-gateway", meta={"consul-wan-federation": "1"})
API_GATEWAY = replace(PLAIN, kind="api-gateway", port=0)
AGENT_META = {m.AGENT_META_KEY: ""}
PROBLEMS: list[dict[str, Any]] = [
    {"meta": {"a b": "c"}},
    {"address": "0.0.0.0"},
    {"service": ""},
    {"id": "", "service": ""},
    {"ports": [m.ServicePort(name="", port=1)]},
    {"kind": "connect-proxy", "proxy": m.Proxy()},
    {"tags": ["t" * 100] * 30},
]
WAYS = ["single", "bulk", "set", "cas"]
"""The two endpoints for registrations, and the two verbs with which a transaction stores a service."""


async def write(node: Node, way: str, service: m.NodeService, /, **fields: Any) -> str:
    """Register a service, and return the first error or an empty text."""
    request = r.RegisterRequest(datacenter="dc1", node="n", address="10.0.0.1", service=service)
    request = replace(request, **fields)
    reply: Any = None
    try:
        if way == "single":
            await node.call(methods.CATALOG_REGISTER, request)
        elif way == "bulk":
            reply = await node.call(
                methods.CATALOG_REGISTER_MANY, r.RegisterManyRequest(datacenter="dc1", registrations=[request])
            )
        else:
            if way == "cas" and (stored := node.server.store.catalog.find_service(request.node, service.id)):
                service = replace(service, modify_index=stored.modify_index)
            ops = [node_op("set", request.node, id=request.id), r.TxnOp(service=r.TxnServiceOp(way, request.node, service))]
            ops += [r.TxnOp(check=r.TxnCheckOp("set", replace(each, node=request.node))) for each in request.checks or ()]
            reply = await node.call(methods.TXN_APPLY, r.TxnRequest(datacenter="dc1", ops=ops))
    except DiscoveryError as error:
        return error.text
    return reply.errors[0].what if reply and reply.errors else ""


@pytest.mark.parametrize("way", WAYS)
async def test_unusual_gateways_and_proxies_are_accepted(tmp_path: Path, way: str) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        leader = await cluster.leader()
        for service in (GATEWAY, PROXY, API_GATEWAY):
            assert await write(leader, way, service) == ""
            assert leader.server.store.catalog.services.rows["n", "s"].kind == service.kind


def read_catalog(node: Node) -> list[object]:
    store = node.server.store
    return [
        dict(table.rows) for table in (store.catalog.nodes, store.catalog.services, store.catalog.checks, store.sessions.table)
    ]


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("name", ["new", "node", "NODE"])
async def test_rejected_registration_changes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str, name: str
) -> None:
    """A registration may also replace a failed node, or one that differs in case and that the token may not write."""
    monkeypatch.setattr("discovery.replication.proposals.MAX_PROPOSAL_BYTES", 2500)
    rng = random.Random(0)
    async with start_cluster(tmp_path, 1) as cluster:
        leader = await cluster.wait_for_reconciliation()
        identities = Mock(resolve=AsyncMock(return_value=Mock(authorizer=Mock(allows=lambda *_: False))))
        monkeypatch.setattr(leader.server.identities, "resolve", identities.resolve)
        for number in range(1, 81):
            failed = registration(f"node{number}", id=uuid(number), service=replace(PLAIN, id="old"), check=serf(m.CRITICAL))
            await leader.server.context.propose(replace(failed, is_admitted=True))
            await leader.server.context.propose(session(number, f"node{number}"))
            problem = rng.choice(PROBLEMS) if rng.random() < 0.4 else {}
            service = replace(rng.choice([PLAIN, PROXY, GATEWAY, API_GATEWAY]), **problem)
            checked = rng.choice(["", "s", "old", "missing"])
            checks = [check(service_id=checked)]
            before = read_catalog(leader)

            error = await write(
                leader, way, service, node=f"{name}{number}", id=uuid(100 + number), node_meta=AGENT_META, checks=checks
            )

            assert (read_catalog(leader) == before) == bool(error), (service, checks, error)
            is_missing_old = name == "new" or (name, way) == ("NODE", "single")
            assert bool(error) == bool(problem or checked == "missing" or (checked == "old" and is_missing_old)), (service, error)


@pytest.mark.parametrize("verb", ["get", "delete", "delete-cas"])
def test_operation_that_stores_nothing_may_have_invalid_metadata(verb: str) -> None:
    assert admission.judge_operation(Mock(), r.TxnServiceOp(verb, "n", replace(PLAIN, meta={"a b": "c"}))) == ""


def test_gateway_for_federation_gets_a_warning() -> None:
    assert [each.field for each in find_service_gaps(GATEWAY)] == ["Meta.consul-wan-federation"]


@pytest.mark.parametrize("way", WAYS)
async def test_one_function_loosens_and_tightens_the_rules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str) -> None:
    def find_problems(service: m.NodeService) -> Iterator[str]:
        if service.port == 1:
            yield "port 1 is reserved"

    with_space = replace(PLAIN, meta={"a b": ""})
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        assert await write(leader, way, PLAIN) == ""
        assert "Key contains invalid characters" in await write(leader, way, with_space)
        monkeypatch.setattr(admission, "find_service_problems", find_problems)
        monkeypatch.setattr(admission, "validate_metadata", lambda *_: ())
        assert await write(leader, way, replace(PLAIN, id="new")) == "port 1 is reserved"
        assert await write(leader, way, with_space) == ""
        await wait_until(
            lambda: all(each.server.store.index == leader.server.store.index for each in cluster.nodes), "all servers"
        )
        for node in cluster.nodes:
            assert node.server.store.catalog.services.rows["n", "s"].meta == with_space.meta
