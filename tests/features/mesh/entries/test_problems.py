"""Rules that the leader checks before the log, and the fields that derived reads take from entries. Source: Consul 1.16.4."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

import pytest
from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.features.mesh import schema
from discovery.features.mesh.entries.rules import normalize_config_entry
from discovery.model.rpc import requests as r
from discovery.model.rpc.requests import ConfigEntryRequest
from tests.framework.server_rig import Node, start_cluster
from tests.unit.state.store_helpers import config_entry

Change = tuple[str, str, dict[str, Any] | None]
"""Kind, name and fields. None deletes the entry."""

HTTP: Final[Change] = ("proxy-defaults", "global", {"Config": {"protocol": "http"}})
WEB: Final[Change] = ("service-defaults", "web", {"Protocol": "http"})
PERMISSIVE: Final = {"MutualTLSMode": "permissive"}
DESTINATION: Final = {"Addresses": ["bank.example"], "Port": 443}


def ingress(protocol: str, *names: str, **fields: Any) -> Change:
    listener = {"Port": 80, "Protocol": protocol, "Services": [{"Name": name} for name in names], **fields}
    return "ingress-gateway", "in", {"Listeners": [listener]}


REFUSED: Final[list[tuple[list[Change], Change, str]]] = [
    ([WEB, ingress("http", "web")], ("service-defaults", "WEB", {"Protocol": "tcp"}), "ingress listener"),
    ([WEB, ingress("http", "web")], ("service-defaults", "web", None), "ingress listener"),
    ([HTTP, ingress("http", "web")], ("proxy-defaults", "global", None), "ingress listener"),
    ([HTTP, ingress("http", "web")], ("service-defaults", "web", {}), "ingress listener"),
    ([ingress("tcp", "web"), WEB], ("service-router", "web", {}), "ingress listener"),
    ([ingress("tcp", "web")], ("terminating-gateway", "IN", {}), "same name"),
    ([("terminating-gateway", "in", {})], ingress("tcp", "web"), "same name"),
    ([], ("service-defaults", "web", PERMISSIVE), "AllowEnablingPermissiveMutualTLS"),
    ([], ("proxy-defaults", "global", PERMISSIVE), "AllowEnablingPermissiveMutualTLS"),
    ([], ("service-defaults", "*", {}), "name of one service"),
    (
        [],
        ("service-defaults", "web", {"Destination": DESTINATION, "UpstreamConfig": {"Overrides": [{"Name": "db"}]}}),
        "cannot be set together",
    ),
    ([], ("service-defaults", "web", {"Destination": {"Addresses": ["a..b"], "Port": 1}}), "not an IP address"),
    ([], ("mesh", "mesh", {"Meta": {"key": "v" * 513}}), "exceeds maximum length"),
    ([], ("proxy-defaults", "global", {"Config": {"protocol": ["http"]}}), "expected a text"),
    ([HTTP], ("service-router", "web", {"Routes": [{"Match": {"HTTP": {"Methods": ["GOT"]}}}]}), '"GOT"'),
    ([], ("service-resolver", "web", {"Subsets": {"v1": {"Filter": "Service.Meta.v =="}}}), "not a valid expression"),
    ([], ("service-resolver", "web", {"Failover": {"*": {"Datacenters": []}}}), "has no target"),
    ([], ("service-resolver", "web", {"Redirect": {"Service": "db", "Namespace": "team"}}), 'Namespace "team"'),
    ([WEB], ingress("http", "web", "Web"), "more than once"),
    ([], ingress("tcp", "web", TLS={"SDS": {"ClusterName": "sds"}}), "TLS.SDS"),
    ([], ingress("tcp", "web", TLS={"SDS": {"CertResource": "cert"}}), "TLS.SDS"),
    ([], ("api-gateway", "edge", {"Listeners": [{"Name": "A b", "Port": 80}]}), "DNS name"),
    ([], ("http-route", "shop", {"Hostnames": ["a.*.example"]}), "first label"),
    ([], ("tcp-route", "shop", {"Parents": [{"Name": "edge"}] * 2}), "more than once"),
]
ACCEPTED: Final[list[list[Change]]] = [
    [ingress("tcp", "web"), WEB],
    [ingress("grpc", "*"), WEB],
    [ingress("http2", "*")],
    [("mesh", "mesh", {"AllowEnablingPermissiveMutualTLS": True}), ("service-defaults", "web", PERMISSIVE)],
    [("service-defaults", "web", {"Destination": {"Addresses": ["2001:db8::1", "192.0.2.1"], "Port": 1}})],
]


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    async with start_cluster(tmp_path, 1) as cluster:
        yield await cluster.leader()


async def write(node: Node, kind: str, name: str, fields: dict[str, Any] | None) -> None:
    request = ConfigEntryRequest(op="delete" if fields is None else "upsert", kind=kind, name=name, entry=fields)
    await node.call(schema.CONFIG_ENTRY_APPLY, request)


async def store_unchecked(node: Node, kind: str, name: str, fields: dict[str, Any]) -> None:
    assert await node.server.replica.propose(config_entry(kind, name, **fields)) is True


async def delete_all(node: Node) -> None:
    entries = node.server.store.config_entries.list_kind("").value
    for entry in sorted(entries, key=lambda each: each["Kind"].endswith("defaults")):
        await write(node, entry["Kind"], entry["Name"], None)


async def read_protocol(node: Node, service: str) -> str:
    reply = await node.call(schema.DISCOVERY_CHAIN_GET, schema.DiscoveryChainRequest(name=service, datacenter="dc1"))
    assert reply.chain is not None
    return str(reply.chain.protocol)


async def test_new_problem_is_refused_but_a_stored_entry_can_be_written_again_and_deleted(node: Node) -> None:
    for earlier, (kind, name, fields), problem in REFUSED:
        for change in earlier:
            await write(node, *change)
        with pytest.raises(InvalidRequest, match=problem):
            await write(node, kind, name, fields)
        if fields is not None:
            await store_unchecked(node, kind, name, normalize_config_entry(kind, name, fields)[1])
            await write(node, kind, name, fields)
        await delete_all(node)


async def test_similar_changes_are_accepted(node: Node) -> None:
    for changes in ACCEPTED:
        for change in changes:
            await write(node, *change)
        await delete_all(node)


@pytest.mark.parametrize("empty", [{"TransparentProxy": {}}, {"EnvoyExtensions": []}], ids=str)
async def test_empty_fields_of_consuls_agents_do_not_change_the_protocol(node: Node, empty: dict[str, Any]) -> None:
    await write(node, *HTTP)
    await write(node, "service-defaults", "new", empty)
    assert await read_protocol(node, "new") == "tcp"
    await store_unchecked(node, "service-defaults", "stored", empty)
    await write(node, "service-defaults", "stored", {**empty, "Meta": {"changed": "yes"}})
    assert await read_protocol(node, "stored") == "http"


async def test_deletion_of_a_missing_entry_succeeds_with_any_index(node: Node) -> None:
    await write(node, *WEB)
    await node.call(schema.INTENTION_APPLY, create_intention("web"))
    for kind in ("service-defaults", "service-intentions"):
        request = ConfigEntryRequest(op="delete-cas", kind=kind, name="web", cas=10**6)
        assert await node.call(schema.CONFIG_ENTRY_APPLY, request) is False
        assert await node.call(schema.CONFIG_ENTRY_APPLY, replace(request, name="missing")) is True


def create_intention(destination: str, op: str = "create", **fields: Any) -> schema.IntentionRequest:
    intention = schema.Intention(source_name="shop", destination_name=destination, action="allow", **fields)
    return schema.IntentionRequest(op=op, intention=intention)


async def test_destination_of_an_intention_cannot_change(node: Node) -> None:
    created = await node.call(schema.INTENTION_APPLY, create_intention("db"))
    with pytest.raises(InvalidRequest, match="destination of an intention cannot be changed"):
        await node.call(schema.INTENTION_APPLY, create_intention("other", "update", id=created))
    await node.call(schema.INTENTION_APPLY, create_intention("db", "update", id=created, description="changed"))


async def test_intentions_show_the_jwt_requirement_of_their_entry_and_cannot_change_it(node: Node) -> None:
    jwt = {"Providers": [{"Name": "sso"}]}
    await write(node, "jwt-provider", "sso", {"JSONWebKeySet": {"Local": {"JWKS": "e30="}}})
    await store_unchecked(node, "service-intentions", "db", {"JWT": jwt, "Sources": [{"Name": "web", "Action": "allow"}]})
    created = await node.call(schema.INTENTION_APPLY, create_intention("db"))
    listed = (await node.call(schema.INTENTION_LIST, r.DCSpecificRequest())).intentions
    assert [each.jwt for each in listed] == [jwt, jwt]
    await node.call(schema.INTENTION_APPLY, create_intention("db", "update", id=created, jwt=jwt))
    with pytest.raises(InvalidRequest, match="JWT must be omitted or unchanged"):
        await node.call(schema.INTENTION_APPLY, create_intention("other", jwt=jwt))
    copied = await node.call(schema.INTERNAL_MESH_CONFIGURATION, r.DCSpecificRequest())
    assert [each.jwt for each in copied.intentions] == [None, None]
