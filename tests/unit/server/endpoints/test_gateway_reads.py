"""Reads that combine the catalog with config entries: services of gateways, and proxies with their central settings."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.features.mesh import schema
from discovery.model.mesh.gateway_services import CATALOG_GATEWAY_SERVICES
from discovery.model.records import HealthCheck, NodeService, Proxy, Upstream
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from tests.framework.server_rig import Node
from tests.framework.waiting import wait_until
from tests.unit.server.access.tokens import ROOT, Tokens, start_protected_cluster

DESTINATION = {"Addresses": ["bank.example"], "Port": 443}


class Rig:
    def __init__(self, node: Node, tokens: Tokens) -> None:
        self.node, self.tokens = node, tokens

    async def register(self, name: str, **fields: Any) -> None:
        service = NodeService(**{"id": name, "service": name, "port": 80, **fields})
        await self.node.call(
            methods.CATALOG_REGISTER, r.RegisterRequest(node="n1", address="10.0.0.1", service=service, token=ROOT)
        )

    async def write(self, kind: str, name: str, **fields: Any) -> None:
        await self.node.call(
            schema.CONFIG_ENTRY_APPLY, r.ConfigEntryRequest(op="upsert", kind=kind, name=name, entry=fields, token=ROOT)
        )

    async def watch(self, method: methods.Method[Any, Any], request: Any, change: Awaitable[None]) -> Any:
        """Return the reply of a blocking query that `change` must end."""
        index = (await self.node.call(method, request)).index
        query = asyncio.ensure_future(self.node.call(method, replace(request, min_query_index=index, max_query_time=30 * 10**9)))
        await wait_until(lambda: self.node.server.blocking_queries.waiting > 0, "the query to wait")
        await change
        reply = await query
        assert reply.index > index
        return reply


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[Rig]:
    async with start_protected_cluster(tmp_path, 1) as (cluster, tokens):
        yield Rig(await cluster.leader(), tokens)


async def test_terminating_wildcard_lists_destinations_and_services_without_sidecar(rig: Rig) -> None:
    for name in ("consul", "db", "web", "named"):
        await rig.register(name)
    await rig.register("web-proxy", kind="connect-proxy", proxy=Proxy(destination_service_name="web"))
    await rig.write("service-defaults", "empty", Protocol="http")
    await rig.write("terminating-gateway", "out", Services=[{"Name": "*"}, {"Name": "NAMED"}, {"Name": "later"}])
    request = r.ServiceSpecificRequest(service_name="out", token=ROOT)
    reply = await rig.watch(CATALOG_GATEWAY_SERVICES, request, rig.write("service-defaults", "bank", Destination=DESTINATION))
    assert [(each.service.name, each.service_kind, each.from_wildcard) for each in reply.services] == [
        ("NAMED", "service", False), ("bank", "destination", True), ("db", "service", True), ("later", "", False),
    ]  # fmt: skip
    reply = await rig.watch(CATALOG_GATEWAY_SERVICES, request, rig.register("later"))
    assert reply.services[-1].service_kind == "service"
    token = await rig.tokens.grant("some", "service:read:out", "service:read:bank")
    reply = await rig.node.call(CATALOG_GATEWAY_SERVICES, replace(request, token=token))
    assert [each.service.name for each in reply.services] == ["bank"]


async def test_ingress_wildcard_lists_registered_services_of_the_mesh_with_its_protocol(rig: Rig) -> None:
    await rig.register("consul")
    await rig.register("plain")
    await rig.register("web-proxy", kind="connect-proxy", proxy=Proxy(destination_service_name="web"))
    await rig.write("service-defaults", "bank", Destination=DESTINATION)
    await rig.write("ingress-gateway", "in", Listeners=[{"Port": 80, "Protocol": "http", "Services": [{"Name": "*"}]}])
    request = r.ServiceSpecificRequest(service_name="in", token=ROOT)
    reply = await rig.watch(CATALOG_GATEWAY_SERVICES, request, rig.register("web"))
    assert reply.services == []
    reply = await rig.watch(CATALOG_GATEWAY_SERVICES, request, rig.write("proxy-defaults", "global", Config={"protocol": "http"}))
    assert [each.service.name for each in reply.services] == ["web"]


async def test_dump_of_gateways_ignores_checks_of_other_services(rig: Rig) -> None:
    async def add_check(check_id: str, service_id: str) -> None:
        check = HealthCheck(check_id=check_id, service_id=service_id)
        await rig.node.call(methods.CATALOG_REGISTER, r.RegisterRequest(node="n1", address="10.0.0.1", check=check, token=ROOT))

    await rig.register("web")
    await rig.register("out", kind="terminating-gateway")
    request = r.ServiceDumpRequest(service_kind="mesh-gateway", use_service_kind=True, token=ROOT)
    for change in (
        rig.register("b", kind="mesh-gateway"), rig.register("a", kind="mesh-gateway"), add_check("own", "a"),
        add_check("node", ""), rig.register("b"),
    ):  # fmt: skip
        reply = await rig.watch(methods.INTERNAL_SERVICE_DUMP, request, change)
        everything = await rig.node.call(methods.INTERNAL_SERVICE_DUMP, r.ServiceDumpRequest(token=ROOT))
        assert reply.nodes == [row for row in everything.nodes if row.service.kind == "mesh-gateway"]
    await add_check("other", "web")
    assert (await rig.node.call(methods.INTERNAL_SERVICE_DUMP, request)).index == reply.index


async def test_merged_proxies_follow_their_entries(rig: Rig) -> None:
    for name, config in (("a", None), ("b", None), ("c", {"protocol": "tcp"})):
        upstreams = [Upstream(destination_name="db", local_bind_port=1)]
        proxy = Proxy(destination_service_name="web", destination_service_id=name, upstreams=upstreams, config=config)
        await rig.register("web-proxy", id=name, kind="connect-proxy", proxy=proxy)
    await rig.write("service-defaults", "db", Protocol="grpc")
    token = await rig.tokens.grant("some", "service:read:web", "service:read:web-proxy", "node:read:n1")
    service = r.ServiceSpecificRequest(service_name="web", connect=True, token=token, merge_central_config=True)
    node = r.NodeSpecificRequest(node="n1", token=token, merge_central_config=True)
    reads: list[tuple[Any, Any, str, Callable[[Any], list[Proxy]]]] = [
        (methods.HEALTH_SERVICE_NODES, service, "http", lambda reply: [row.service.proxy for row in reply.nodes]),
        (methods.CATALOG_SERVICE_NODES, service, "http2", lambda reply: [row.service_proxy for row in reply.service_nodes]),
        (methods.CATALOG_NODE_SERVICE_LIST, node, "grpc", lambda reply: [row.proxy for row in reply.node_services.services]),
    ]
    for method, request, protocol, list_proxies in reads:
        proxies = list_proxies(await rig.watch(method, request, rig.write("service-defaults", "web", Protocol=protocol)))
        assert [(each.destination_service_id, each.config) for each in proxies] == [
            ("a", {"protocol": protocol}), ("b", {"protocol": protocol}), ("c", {"protocol": "tcp"}),
        ]  # fmt: skip
        assert [each.config for each in proxies[1].upstreams or ()] == [{"protocol": "grpc"}]
        assert list_proxies(await rig.node.call(method, replace(request, merge_central_config=False)))[0].config is None
