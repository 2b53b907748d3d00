"""Config entries cause limited work at the agents of proxies and gRPC clients, and close no more than they must."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from discovery.features.mesh.agent import PROXYLESS_PATH, XDS_PATH
from discovery.features.mesh.envoy import api_gateway, routes
from discovery.features.mesh.xds.messages import CLUSTERS, LISTENERS
from tests.agents.security.cost.counting import count_work
from tests.agents.security.cost.grpc_client import Connection, pack
from tests.agents.security.cost.streams import delta, full
from tests.framework.agents import Agent, BackEnd, current_back_end, run_agent
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

from .expensive_entries import (
    HTTP,
    SHAPES,
    failover,
    gateway,
    names,
    resolver,
    route,
    router,
    splitter,
    subsets,
    to_services,
    to_subsets,
    without_limits,
    write,
)

SIDECAR = {"DestinationServiceName": "web", "Upstreams": [{"DestinationName": "web", "LocalBindPort": 1234}]}


@pytest.fixture(autouse=True)
def back_end() -> Iterator[BackEnd]:
    """Replace the usual fixture, because the calls of a real process cannot be counted."""
    with run_virtual_agents(0) as virtual:
        yield virtual


@pytest.fixture
def agent(tmp_path: Path, back_end: BackEnd) -> Iterator[Agent]:
    with run_agent(tmp_path, "s1", "-dev") as agent:
        write(agent, HTTP)
        yield agent


@contextmanager
def open_stream(agent: Agent, path: str, message: bytes) -> Iterator[int]:
    """Yield the number of bytes of the first response."""
    with closing(Connection(agent)) as connection:
        connection.send(stream := connection.open(path, {}), pack(message))

        def has_response() -> bool:
            connection.wait()
            return bool(connection.received_bytes[stream] or connection.results)

        until(has_response, "the first response")
        assert not connection.results
        yield connection.received_bytes[stream]


def connect_proxy(agent: Agent, kind: str, request: str = CLUSTERS, **fields: Any) -> Any:
    agent.http("PUT", "/v1/agent/service/register", {"Kind": kind, "Name": "edge", "Port": 999, **fields})
    return open_stream(agent, XDS_PATH, delta(request, "edge", ""))


@pytest.mark.parametrize("client", ["Envoy", "gRPC"])
def test_targets_in_unknown_datacenters_cause_no_retries(agent: Agent, client: str) -> None:
    def count_idle_calls() -> int:
        current_back_end().sleep(10)
        with count_work() as work:
            current_back_end().sleep(20)
        return work.calls

    write(agent, resolver(Subsets=subsets(2), Failover=failover(100)), router(to_subsets(2)))
    agent.http("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 80})
    before = count_idle_calls()
    with (
        connect_proxy(agent, "connect-proxy", Proxy=SIDECAR)
        if client == "Envoy"
        else open_stream(agent, PROXYLESS_PATH, full(LISTENERS))
    ):
        pass
    assert count_idle_calls() < before + 50_000


def test_large_splitter_closes_only_its_service_at_an_api_gateway(agent: Agent) -> None:
    matches = [{"Path": {"Match": "exact", "Value": f"/{name}"}} for name in names(100)]
    headers = {"Set": dict.fromkeys(names(10, "x-"), "1" * 2000)}
    write(agent, gateway(1), route(Rules=[{"Matches": matches, "Services": [{"Name": "web"}, {"Name": "shop"}]}]))
    write(
        agent,
        splitter(to_services(20), "inner"),
        splitter([{"Service": "inner", "RequestHeaders": headers}]),
    )
    write(agent, splitter(to_services(20), "shop"))
    with patch.object(api_gateway, "build_route", wraps=routes.build_route) as build, connect_proxy(agent, "api-gateway"):
        until(lambda: "the service web is closed: it has" in agent.log(), "the warning")
    assert {call.args[0].service_name for call in build.call_args_list} == {"shop"}


def test_stored_permissions_above_the_limit_refuse_their_sources(agent: Agent) -> None:
    with without_limits():
        write(agent, *SHAPES["denials x permissions"](400, 400))
    with connect_proxy(agent, "connect-proxy", LISTENERS, Proxy=SIDECAR) as size:
        until(lambda: "sources with Permissions are rejected" in agent.log(), "the warning")
    assert size < 10_000


def test_stored_ingress_gateway_above_the_limit_closes_its_ports(agent: Agent) -> None:
    with without_limits():
        write(agent, *SHAPES["wildcards x services"](100, 100))
    with connect_proxy(agent, "ingress-gateway", LISTENERS) as size:
        until(lambda: "all ports are closed: its entry has 100 Listeners" in agent.log(), "the warning")
    assert size < 1000
