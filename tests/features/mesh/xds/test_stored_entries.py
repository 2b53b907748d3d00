"""Proxies accept all stored forms of an entry. An unreadable entry closes only the traffic that it applies to."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from discovery.features.mesh.entries import rules
from discovery.features.mesh.entries.api_gateway import RequestMatch
from discovery.features.mesh.entries.gateways import IngressGateway
from discovery.features.mesh.entries.kinds import KINDS
from discovery.features.mesh.entries.route_conversion import convert_match
from discovery.features.mesh.entries.stored import convert_entry, to_record
from tests.features.mesh.fields.observing import PROXY_ID, read_resources
from tests.framework.agents import Agent, BackEnd, current_back_end, run_agent
from tests.framework.virtual.agents import run_virtual_agents

UPSTREAMS = [{"DestinationName": "api", "LocalBindPort": 1001}, {"DestinationName": "db", "LocalBindPort": 1002}]
SIDECAR = {"Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "web", "LocalServicePort": 80, "Upstreams": UPSTREAMS}}
API, DB = "listener:api:", "listener:db:"
LISTENERS = [{"Name": name, "Port": port, "Protocol": "http"} for name, port in (("a", 8001), ("b", 8002))]


def build_route(name: str, service: str, **fields: object) -> dict[str, Any]:
    parents, services = [{"Kind": "api-gateway", "Name": "edge", "SectionName": name}], [{"Name": service, **fields}]
    return {"Kind": "http-route", "Name": name, "Parents": parents, "Rules": [{"Services": services}]}


def build_intentions(path: object) -> dict[str, Any]:
    sources = [{"Name": "bad", "Permissions": [{"Action": "allow", "HTTP": {"PathExact": path}}]}]
    return {"Kind": "service-intentions", "Name": "web", "Sources": [*sources, {"Name": "good", "Action": "allow"}]}


@pytest.fixture(autouse=True)
def back_end() -> Iterator[BackEnd]:
    """Replace the usual fixture, because the tests must bypass the validation inside the agent."""
    with run_virtual_agents(0) as virtual:
        yield virtual


@pytest.fixture
def agent(tmp_path: Path, back_end: BackEnd) -> Iterator[Agent]:
    with run_agent(tmp_path, "s1", "-dev") as agent:
        store(agent, {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
        store(agent, {"Kind": "service-intentions", "Name": "*", "Sources": [{"Name": "*", "Action": "deny"}]})
        for name in ("api", "db"):
            proxy = {"Name": f"{name}-proxy", "Kind": "connect-proxy", "Proxy": {"DestinationServiceName": name}}
            agent.http("PUT", "/v1/agent/service/register", {**proxy, "Port": 900})
        yield agent


def store(agent: Agent, entry: dict[str, Any]) -> None:
    """Store an entry without normalizing it, as a restore does."""
    with patch.object(rules, "normalize_config_entry", lambda *_: (entry["Name"], entry)):
        assert agent.http("PUT", "/v1/config", {"Kind": entry["Kind"], "Name": entry["Name"]})


# Each row has the proxy, its entries, the change that makes the last entry unreadable, its field, and what closes and remains.
CASES: dict[str, tuple[Any, ...]] = {
    "mesh": (SIDECAR, [{"Kind": "mesh", "Name": "mesh"}], {"TLS": {"Incoming": {"TLSMinVersion": 3}}}, "TLSMinVersion", DB, ""),
    "own defaults": (
        SIDECAR, [{"Kind": "service-defaults", "Name": "web"}], {"Expose": {"Checks": "x"}}, "Expose.Checks", DB, "",
    ),
    "defaults of an upstream": (
        SIDECAR, [{"Kind": "service-defaults", "Name": "api"}], {"Expose": {"Checks": "x"}}, "Expose.Checks", API, DB,
    ),
    "resolver": (
        SIDECAR, [{"Kind": "service-resolver", "Name": "api"}], {"LoadBalancer": {"Policy": 5}}, "Policy", API, DB,
    ),
    "splitter": (
        SIDECAR, [{"Kind": "service-splitter", "Name": "api", "Splits": [{"Weight": 100}]}],
        {"Splits": [{"Weight": 100, "RequestHeaders": {"Remove": "x"}}]}, "RequestHeaders.Remove", API, DB,
    ),
    "permission": (SIDECAR, [build_intentions("/a")], build_intentions(5), "HTTP.PathExact", "/svc/bad", "/svc/good"),
    "resolver at a mesh gateway": (
        {"Kind": "mesh-gateway"}, [{"Kind": "service-resolver", "Name": "api"}], {"LoadBalancer": {"Policy": 5}},
        "LoadBalancer.Policy", "server_names=api.", "server_names=db.",
    ),
    "terminating gateway": (
        {"Kind": "terminating-gateway"}, [{"Kind": "terminating-gateway", "Name": "edge", "Services": [{"Name": "bank"}]}],
        {"Services": [{"Name": "bank", "CAFile": 5}]}, "Services[0].CAFile", "server_names=bank.", "",
    ),
    "ingress gateway": (
        {"Kind": "ingress-gateway"},
        [{"Kind": "ingress-gateway", "Name": "edge", "Listeners": [{**LISTENERS[0], "Services": [{"Name": "api"}]}]}],
        {"TLS": {"Enabled": "x"}}, "TLS.Enabled", "port_value=8001", "",
    ),
    "route": (
        {"Kind": "api-gateway"},
        [{"Kind": "api-gateway", "Name": "edge", "Listeners": LISTENERS}, build_route("b", "db"), build_route("a", "api")],
        build_route("a", "api", Weight="x"), "Services[0].Weight", "route.cluster=api.", "route.cluster=db.",
    ),
}  # fmt: skip


@pytest.mark.parametrize("case", CASES)
def test_unreadable_entry_closes_only_its_own_traffic(agent: Agent, case: str) -> None:
    proxy, entries, change, field, closed, remaining = CASES[case]
    for entry in entries:
        store(agent, entry)
    agent.http("PUT", "/v1/agent/service/register", {"ID": PROXY_ID, "Name": "edge", "Port": 999, **proxy})
    assert closed in "\n".join(read_resources(agent))
    store(agent, entry | change)
    current_back_end().sleep(1)
    resources = "\n".join(read_resources(agent))
    assert closed not in resources
    assert remaining in resources
    [line, *_] = (line for line in agent.log().splitlines() if "cannot be read" in line)
    assert f'the {entry["Kind"]} entry "{entry["Name"]}"' in line.replace("\\", "")
    assert field in line


@pytest.mark.parametrize("kind", KINDS)
def test_nulls_and_unknown_fields_are_ignored(kind: str) -> None:
    record = KINDS[kind]
    document = {**dict.fromkeys(record.__struct_encode_fields__), "Kind": kind, "Name": "web", "Later": {"Field": 1}}
    assert to_record(document, record, kind, "web") == record(kind=kind, name="web")


@pytest.mark.parametrize("duration", ["1.5s", 1_500_000_000, 1.5e9])
def test_durations_may_be_texts_or_numbers(duration: object) -> None:
    resolver = {"ConnectTimeout": duration, "LoadBalancer": {"HashPolicies": [{"CookieConfig": {"TTL": duration, "Path": None}}]}}
    record: Any = convert_entry(resolver, KINDS["service-resolver"]).record
    assert record.connect_timeout == record.load_balancer.hash_policies[0].cookie_config.ttl == 1_500_000_000


def test_conversion_applies_no_validation_rules() -> None:
    entry = convert_entry({"Listeners": [{"Port": -1, "Protocol": "udp"}], "TLS": {"TLSMinVersion": "SSL"}}, IngressGateway)
    assert (entry.error, entry.record.tls.tls_min_version) == ("", "SSL")


def test_unknown_comparison_of_a_route_is_not_ignored() -> None:
    match = to_record({"Headers": [{"Match": "glob", "Name": "role", "Value": "a*"}]}, RequestMatch, "http-route", "r")
    with pytest.raises(ValueError, match="Match is 'glob', expected one of"):
        convert_match(match)
