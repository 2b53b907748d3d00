"""Fields that reads derive from other data, and requests that are rejected, as Consul 1.16.4 has answered them."""

from collections.abc import Iterator
from typing import Any, Final

import pytest

from tests.framework.agents import Agent, run_agent
from tests.framework.waiting import until

REMOTE: Final = {"MeshGateway": {"Mode": "remote"}}
WILDCARD: Final = {
    "DestinationType": "",
    "DestinationNamespace": "default",
    "DestinationPartition": "default",
    "DestinationName": "*",
    "Datacenter": "",
    "CentrallyConfigured": True,
}


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with run_agent(tmp_path_factory.mktemp("derived"), "dev", "-dev", "-hcl=ports { grpc = 8502 grpc_tls = -1 }") as agent:
        agent.http("PUT", "/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
        yield agent


def build_proxy(**proxy: object) -> dict[str, Any]:
    return {"Kind": "connect-proxy", "Port": 20000, "Proxy": {"DestinationServiceName": "web", **proxy}}


@pytest.mark.parametrize(
    ("proxy", "defaults", "expected"),
    [
        ({"Mode": "transparent", **REMOTE}, {}, [WILDCARD | REMOTE]),
        ({}, {"Mode": "transparent", **REMOTE}, [WILDCARD | REMOTE]),
        (
            {"Mode": "transparent"},
            {"UpstreamConfig": {"Defaults": {"ConnectTimeoutMs": 7}}},
            [WILDCARD | {"Config": {"connect_timeout_ms": 7}, "MeshGateway": {}}],
        ),
        ({"Mode": "transparent"}, {}, None),
        (REMOTE, {}, None),
    ],
)
def test_merged_transparent_proxy_shows_its_defaults_as_an_upstream(
    agent: Agent, proxy: dict[str, Any], defaults: dict[str, Any], expected: object
) -> None:
    agent.http("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "web", **defaults})
    service = {"Service": "web-proxy", **build_proxy(**proxy)}
    agent.http("PUT", "/v1/catalog/register", {"Node": "n", "Address": "10.0.0.1", "Service": service})
    (instance,) = agent.http("GET", "/v1/catalog/connect/web?merge-central-config")
    assert instance["ServiceProxy"].get("Upstreams") == expected


def test_service_of_a_server_has_its_open_grpc_ports(agent: Agent) -> None:
    (instance,) = until(lambda: agent.http("GET", "/v1/catalog/service/consul"), "the server in the catalog")
    assert {name: port for name, port in instance["ServiceMeta"].items() if "grpc" in name} == {"grpc_port": "8502"}


@pytest.mark.parametrize("query", ["source=&destination=web", "source=web&destination="])
def test_deletion_of_an_intention_needs_both_names(agent: Agent, query: str) -> None:
    assert agent.status_of("DELETE", f"/v1/connect/intentions/exact?{query}")[0] == 400


def test_upstream_without_a_type_is_a_duplicate_of_that_for_the_service(agent: Agent) -> None:
    upstreams = [
        {"DestinationName": "db", "LocalBindPort": 1},
        {"DestinationName": "db", "LocalBindPort": 2, "DestinationType": "service"},
    ]
    proxy = build_proxy(Upstreams=upstreams)
    for path, body in (
        ("agent/service/register", {"Name": "twice", **proxy}),
        ("catalog/register", {"Node": "n", "Address": "10.0.0.1", "Service": {"Service": "twice", **proxy}}),
    ):
        status, _, text = agent.status_of("PUT", f"/v1/{path}", body)
        assert (status, b"duplicates of" in text) == (400, True)
