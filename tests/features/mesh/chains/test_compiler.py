"""Compiled discovery chains. The expected chains are those that Consul 1.8.7 compiles from the same config entries."""

from typing import Any

import msgspec
import pytest

from discovery.base.errors import RequestFailed
from discovery.features.mesh.chains.compiler import compile_chain
from discovery.features.mesh.chains.records import Chain, ChainOverrides
from discovery.model.records import MeshGateway
from discovery.syntax.duration import Duration

Entries = list[dict[str, Any]]


def entry(kind: str, name: str = "web", **fields: Any) -> dict[str, Any]:
    return {"Kind": kind, "Name": name, **fields}


def http(*names: str, **fields: Any) -> Entries:
    return [entry("service-defaults", name, Protocol="http", **fields) for name in names]


def compile_entries(entries: Entries, overrides: ChainOverrides | None = None, service: str = "web") -> Chain:
    known = {(entry["Kind"], entry["Name"]): entry for entry in entries}
    return compile_chain(lambda kind, name: known.get((kind, name)), service, "dc1", overrides or ChainOverrides(), "td.consul")


def nodes_as_json(compiled: Chain) -> dict[str, Any]:
    """Return the nodes as decoded JSON."""
    nodes: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(compiled.nodes, enc_hook=str))
    return nodes


SUBSETS = entry(
    "service-resolver",
    DefaultSubset="v1",
    Subsets={"v1": {"Filter": "Service.Meta.v == 1", "OnlyPassing": True}, "v2": {}},
    Failover={"v1": {"Service": "api", "Datacenters": ["dc2", "dc3"]}, "*": {"Datacenters": ["dc4"]}},
    ConnectTimeout="7s",
)


def test_chain_without_config_entries_is_one_resolver() -> None:
    compiled = compile_entries([])
    assert (compiled.protocol, compiled.start_node, compiled.customization_hash) == (
        "tcp",
        "resolver:web.default.default.dc1",
        "",
    )
    assert nodes_as_json(compiled) == {
        "resolver:web.default.default.dc1": {
            "Type": "resolver",
            "Name": "web.default.default.dc1",
            "Resolver": {"ConnectTimeout": "5s", "Default": True, "Target": "web.default.default.dc1"},
        }
    }
    assert msgspec.to_builtins(compiled.targets, enc_hook=str) == {
        "web.default.default.dc1": {
            "ID": "web.default.default.dc1",
            "Service": "web",
            "Namespace": "default",
            "Partition": "default",
            "Datacenter": "dc1",
            "ConnectTimeout": "5s",
            "MeshGateway": {},
            "Subset": {},
            "TransparentProxy": {},
            "SNI": "web.default.dc1.internal.td.consul",
            "Name": "web.default.dc1.internal.td.consul",
        }
    }


def test_chain_has_the_fields_that_consuls_agents_read() -> None:
    balancer = {"Policy": "maglev", "HashPolicies": [{"SourceIP": True}]}
    common, own = {"Name": "builtin/lua"}, {"Name": "builtin/wasm"}
    compiled = compile_entries(
        [
            entry("proxy-defaults", "global", EnvoyExtensions=[common], TransparentProxy={"DialedDirectly": True}),
            *http("web", EnvoyExtensions=[own]),
            entry("service-resolver", RequestTimeout="7s", LoadBalancer=balancer),
            entry("service-splitter", Splits=[{"Weight": 100}]),
        ]
    )
    nodes = nodes_as_json(compiled)
    assert nodes["resolver:web.default.default.dc1"]["Resolver"]["RequestTimeout"] == 7 * 10**9
    assert nodes["splitter:web.default.default"]["LoadBalancer"] == balancer
    assert compiled.envoy_extensions == [common, own]
    assert compiled.targets["web.default.default.dc1"].transparent_proxy.dialed_directly


def test_chain_leads_from_router_to_splitter_to_resolvers() -> None:
    match = {"HTTP": {"PathPrefix": "/a"}}
    router = entry("service-router", Routes=[{"Match": match, "Destination": {"Service": "web", "ServiceSubset": "v1"}}])
    splitter = entry("service-splitter", Splits=[{"Weight": 33.33, "Service": "api"}, {"Weight": 66.67, "ServiceSubset": "v2"}])
    compiled = compile_entries([*http("web", "api", MeshGateway={"Mode": "local"}), SUBSETS, splitter, router])
    assert (compiled.protocol, compiled.start_node) == ("http", "router:web.default.default")
    destination = {"Service": "web", "ServiceSubset": "v1"}
    rest = {
        "Match": {"HTTP": {"PathPrefix": "/"}},
        "Destination": {"Service": "web", "Namespace": "default", "Partition": "default"},
    }
    assert nodes_as_json(compiled) == {
        "router:web.default.default": {
            "Type": "router",
            "Name": "web.default.default",
            "Routes": [
                {"Definition": {"Match": match, "Destination": destination}, "NextNode": "resolver:v1.web.default.default.dc1"},
                {"Definition": rest, "NextNode": "splitter:web.default.default"},
            ],
        },
        "splitter:web.default.default": {
            "Type": "splitter",
            "Name": "web.default.default",
            "Splits": [
                {"Weight": 33.33, "NextNode": "resolver:api.default.default.dc1", "Definition": splitter["Splits"][0]},
                {"Weight": 66.67, "NextNode": "resolver:v2.web.default.default.dc1", "Definition": splitter["Splits"][1]},
            ],
        },
        "resolver:api.default.default.dc1": {
            "Type": "resolver",
            "Name": "api.default.default.dc1",
            "Resolver": {"ConnectTimeout": "5s", "Default": True, "Target": "api.default.default.dc1"},
        },
        "resolver:v1.web.default.default.dc1": {
            "Type": "resolver",
            "Name": "v1.web.default.default.dc1",
            "Resolver": {
                "ConnectTimeout": "7s",
                "Target": "v1.web.default.default.dc1",
                "Failover": {"Targets": ["api.default.default.dc2", "api.default.default.dc3"]},
            },
        },
        "resolver:v2.web.default.default.dc1": {
            "Type": "resolver",
            "Name": "v2.web.default.default.dc1",
            "Resolver": {
                "ConnectTimeout": "7s",
                "Target": "v2.web.default.default.dc1",
                "Failover": {"Targets": ["v2.web.default.default.dc4"]},
            },
        },
    }
    gateways = {name: target.mesh_gateway.mode for name, target in compiled.targets.items()}
    assert gateways == {
        "api.default.default.dc1": "local", "api.default.default.dc2": "local", "api.default.default.dc3": "local",
        "v1.web.default.default.dc1": "local", "v2.web.default.default.dc1": "local", "v2.web.default.default.dc4": "local",
    }  # fmt: skip
    assert compiled.targets["v1.web.default.default.dc1"].subset.only_passing


def test_nested_splitters_are_merged_into_the_first() -> None:
    outer = entry("service-splitter", "web", Splits=[{"Weight": 60, "Service": "api"}, {"Weight": 40, "Service": "db"}])
    inner = entry("service-splitter", "api", Splits=[{"Weight": 25, "Service": "api"}, {"Weight": 75, "Service": "cache"}])
    compiled = compile_entries([*http("web", "api", "db", "cache"), outer, inner])
    (splitter,) = [node for node in compiled.nodes.values() if node.type == "splitter"]
    assert [(split.weight, split.next_node) for split in splitter.splits or ()] == [
        (15, "resolver:api.default.default.dc1"),
        (45, "resolver:cache.default.default.dc1"),
        (40, "resolver:db.default.default.dc1"),
    ]


def test_resolver_redirect_changes_the_start_node() -> None:
    compiled = compile_entries([entry("service-resolver", Redirect={"Service": "api", "Datacenter": "dc2"})])
    assert (compiled.start_node, list(compiled.targets)) == ("resolver:api.default.default.dc2", ["api.default.default.dc2"])


def test_external_service_uses_its_own_sni() -> None:
    entries = [entry("service-defaults", ExternalSNI="web.example.org")]
    target = compile_entries(entries).targets["web.default.default.dc1"]
    assert (target.external, target.sni) == (True, "web.example.org")
    with pytest.raises(RequestFailed, match='service "web" has an external SNI set; cannot define subsets for external'):
        compile_entries([*entries, entry("service-resolver", Subsets={"v1": {}})])


def test_overrides_change_the_chain_and_its_hash() -> None:
    overrides = ChainOverrides(
        override_protocol="tcp",
        override_connect_timeout=Duration.from_seconds(9),
        override_mesh_gateway=MeshGateway("remote"),
    )
    splitter = entry("service-splitter", Splits=[{"Weight": 100, "Service": "api"}])
    compiled = compile_entries([*http("web", "api"), SUBSETS, splitter], overrides)
    assert (compiled.protocol, compiled.start_node) == ("tcp", "resolver:v1.web.default.default.dc1")
    resolver = compiled.nodes[compiled.start_node].resolver
    assert resolver is not None
    assert resolver.connect_timeout == Duration.from_seconds(9)
    assert compiled.targets["api.default.default.dc2"].mesh_gateway.mode == "remote"
    assert len(compiled.customization_hash) == 8
    assert compile_entries(http("web"), ChainOverrides(override_protocol="grpc")).customization_hash == "ef15b5b5"
    seven = ChainOverrides(override_connect_timeout=Duration.from_seconds(7))
    assert compile_entries(http("web"), seven).customization_hash == "8b1bc506"
    same = ChainOverrides(override_protocol="HTTP")
    assert compile_entries(http("web"), same).customization_hash == ""


def test_chain_without_a_service_name_is_refused() -> None:
    with pytest.raises(RequestFailed, match="serviceName is required"):
        compile_entries([], service="")
