"""Binding of routes to API gateways, and the status that explains it."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base.errors import InvalidRequest
from discovery.features.mesh.entries.rules import normalize_config_entry
from discovery.features.mesh.gateway_rules import list_hosts
from discovery.features.mesh.schema import ConfigEntryChange
from discovery.features.mesh.state import State as MeshState
from discovery.model.rpc.requests import ConfigEntryRequest
from tests.unit.state.store_helpers import StoreHarness

HTTP = {"Name": "http", "Port": 80, "Protocol": "http", "Hostname": "*.example.com"}
TCP = {"Name": "tcp", "Port": 81, "Protocol": "tcp"}
EDGE = [{"Name": "edge"}]
RULES = [{"Services": [{"Name": "web"}]}]


def write(harness: StoreHarness, kind: str, name: str, **fields: Any) -> None:
    _, entry = normalize_config_entry(kind, name, fields)
    harness.apply(ConfigEntryChange(ConfigEntryRequest(op="upsert", kind=kind, name=name, entry=entry)))


def read_failures(harness: StoreHarness, kind: str, name: str) -> list[str]:
    """Return the conditions that report a problem. The list of the kind must agree."""
    entry = harness.store.config_entries.get(kind, name).value
    assert entry is not None
    assert entry in harness.store.feature(MeshState).list_entries(kind).value
    conditions = entry["Status"]["Conditions"]
    return [f"{each['Reason']}: {each['Message']}" for each in conditions if each["Status"] == str(each["Type"] == "Conflicted")]


@pytest.fixture
def harness() -> StoreHarness:
    harness = StoreHarness()
    write(harness, "service-defaults", "web", Protocol="http")
    write(harness, "api-gateway", "edge", Listeners=[HTTP, TCP])
    return harness


@pytest.mark.parametrize(
    ("fields", "failure"),
    [
        ({"Hostnames": ["A.example.com"]}, ""),
        ({"Parents": [{"Name": "other"}]}, "GatewayNotFound"),
        ({"Parents": [{"Name": "edge", "SectionName": "other"}]}, 'FailedToBind: the gateway has no listener "other"'),
        ({"Parents": [{"Name": "edge", "SectionName": "tcp"}]}, "FailedToBind: no listener has the protocol"),
        ({"Hostnames": ["badexample.com", "example.com"]}, "FailedToBind: no listener has the protocol"),
        ({"Rules": [{}]}, "NoUpstreamServicesTargeted"),
        ({"Rules": [{"Services": [{"Name": "db"}]}]}, 'InvalidDiscoveryChain: the service "db" has the protocol "tcp"'),
    ],
)
def test_status_says_why_a_route_is_not_bound(harness: StoreHarness, fields: dict, failure: str) -> None:
    write(harness, "http-route", "shop", **{"Parents": EDGE, "Rules": RULES, **fields})
    failures, bound = (
        read_failures(harness, "http-route", "shop"),
        harness.store.config_entries.get("bound-api-gateway", "edge").value,
    )
    assert bound is not None
    assert failures[0].startswith(failure) if failure else not failures
    assert list(bound["Services"]) == ([] if failure else ["web"])
    [gateway] = harness.store.feature(MeshState).api_gateways.read_for_proxy("edge").value
    assert [len(listener["Routes"]) for listener in gateway["Listeners"]] == [not failure, 0]


def test_two_routes_of_a_tcp_listener_are_a_conflict(harness: StoreHarness) -> None:
    for name in "ab":
        assert not read_failures(harness, "api-gateway", "edge")
        write(harness, "tcp-route", name, Parents=EDGE, Services=[{"Name": "db"}])
    assert read_failures(harness, "api-gateway", "edge")[0].startswith("RouteConflict: the listener has the routes a, b")
    assert read_failures(harness, "tcp-route", "a")[0].startswith("FailedToBind")


@pytest.mark.parametrize(
    ("listener", "failure"),
    [
        ({"TLS": {"Certificates": [{"Name": "missing"}]}}, "InvalidCertificateRef"),
        ({"TLS": {"MinVersion": "TLSv1_3"}}, "has TLS settings, but no Certificates"),
        ({"Port": 81}, "RouteConflict"),
        ({"Port": 80, "Hostname": "*.EXAMPLE.com"}, "RouteConflict"),
        ({"Default": {"JWT": {"Providers": [{"Name": "login"}]}}}, "UnsupportedProtection"),
    ],
)
def test_status_says_why_a_listener_is_closed(harness: StoreHarness, listener: dict, failure: str) -> None:
    write(harness, "api-gateway", "edge", Listeners=[HTTP, TCP, {**HTTP, "Name": "new", "Port": 82, **listener}])
    assert failure in str(read_failures(harness, "api-gateway", "edge"))
    assert harness.store.feature(MeshState).api_gateways.read_for_proxy("edge").value[0]["Listeners"][2]["Problem"]


def test_status_has_the_index_of_its_last_input(harness: StoreHarness) -> None:
    write(harness, "http-route", "shop", Parents=EDGE, Rules=RULES)
    write(harness, "service-defaults", "web", Protocol="tcp")
    assert harness.store.config_entries.get("http-route", "shop").index == harness.store.index


@pytest.mark.parametrize(
    "rule",
    [
        {"Filters": {"Headers": [{"Set": {"Secret": "%ENVIRONMENT(TOKEN)%"}}]}},
        {"ResponseFilters": {"Headers": [{"Add": {"Content-Length": "1"}}]}},
        {"Filters": {"URLRewrite": {"Path": "/two words"}}},
        {"Matches": [{"Path": {"Match": "regex", "Value": "("}}]},
    ],
)
def test_route_has_the_allowed_values_of_routers(harness: StoreHarness, rule: dict) -> None:
    with pytest.raises(InvalidRequest):
        write(harness, "http-route", "shop", Parents=EDGE, Rules=[RULES[0] | rule])


def test_status_names_a_router_that_the_gateway_ignores(harness: StoreHarness) -> None:
    write(harness, "http-route", "shop", Parents=EDGE, Rules=RULES * 2)
    assert read_failures(harness, "http-route", "shop") == []
    write(harness, "service-router", "web", Routes=[{"Destination": {"NumRetries": 1}}])
    [failure] = read_failures(harness, "http-route", "shop")
    assert failure.startswith('RouterIgnored: the gateway ignores the service-router of "web"')


_names = st.lists(st.sampled_from(["a", "b", "ab"]), min_size=1, max_size=3).map(".".join)
_patterns = st.one_of(_names, _names.map("*.{}".format), st.just("*"))


@given(_patterns, st.lists(_patterns, min_size=1, max_size=3), _names)
def test_host_is_routed_if_both_listener_and_route_accept_it(own: str, names: list[str], host: str) -> None:
    def accepts(pattern: str) -> bool:
        labels, wanted = host.split("."), pattern.split(".")
        return labels == wanted or (wanted[0] == "*" and any(labels[n:] == wanted[1:] for n in range(1, len(labels) + 1)))

    assert any(map(accepts, list_hosts({"Hostnames": names}, {"Hostname": own}))) == (accepts(own) and any(map(accepts, names)))


def test_exact_path_needs_a_value(harness: StoreHarness) -> None:
    with pytest.raises(InvalidRequest, match="Value is required"):
        write(harness, "http-route", "shop", Rules=[{"Matches": [{"Path": {"Match": "exact"}}], **RULES[0]}])
