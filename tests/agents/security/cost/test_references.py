"""No lookup causes work above a budget in a small catalog whose objects refer to each other.

A seed generates the catalogs of two datacenters. Addresses, alias checks, prepared queries, upstreams and resolvers all name
the same few services, so they form many cycles. The test counts the work of all agents together: for the registrations, for each
kind of lookup at a client agent and at a server, for the time after the lookups, and for the deregistrations.
"""

import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest

from discovery.features.mesh.agent import PROXYLESS_PATH, XDS_PATH
from discovery.features.mesh.xds.messages import CLUSTERS, LISTENERS
from tests.framework import command_line
from tests.framework.agents import HTTP_PORT, SEEDS, Agent, BackEnd, current_back_end
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

from .counting import LoopStopped, count_work
from .grpc_client import Connection, pack
from .streams import delta, full

MAX_CALLS: Final = 400_000
"""Budget of one step. Most need less than 50,000 calls."""

_SERVICES: Final = ("s0", "s1", "s2")
_TAGS: Final = ("a", "b", "c")
_IP_ADDRESSES: Final = ("192.0.2.5", "2001:db8::5")
_HOST_FORMS: Final = (
    *(f"{tag}.{{}}.service" for tag in _TAGS),
    *("{}.service", "{}.service.dc1", "{}.service.dc2", "{}.query", "{}.query.dc2", "{}.node", "{}.connect", "{}.virtual"),
)
_PATHS: Final = (
    *("health/service/{}", "health/service/{}?cached&passing", "health/service/{}?dc=dc2", "health/checks/{}"),
    *("health/connect/{}?merge-central-config", "health/ingress/{}", "health/node/{}", "health/state/any"),
    *("catalog/service/{}", "catalog/connect/{}", "agent/health/service/name/{}", "agent/service/{}-0-sidecar-proxy"),
    *("query/{}/execute", "query/{}/execute?cached&connect=true", "query/{}/explain", "query/any-{}/execute"),
    *("discovery-chain/{}", "discovery-chain/{}?compile-dc=dc2", "connect/intentions/match?by=source&name={}"),
    *("internal/ui/topology?service={}", "internal/ui/dns-status/{}", "internal/ui/services", "discovery/prometheus"),
)
_DNS_TYPES: Final = ("A", "AAAA", "SRV", "ANY", "TXT", "CNAME", "PTR", "NS", "SOA")

Step = tuple[str, Callable[[], object]]
"""Description of an action, and the function that runs it."""


@pytest.fixture(autouse=True)
def back_end() -> Iterator[BackEnd]:
    """Replace the usual fixture, because the test counts the calls of its own process."""
    with run_virtual_agents(0) as virtual:
        yield virtual


@pytest.fixture
def agents(tmp_path: Path, back_end: object) -> Iterator[list[Agent]]:
    """Start a client agent and a server in dc1, and a server in dc2."""
    flags = ('-hcl=primary_datacenter = "dc1" connect { enabled = true } ports { grpc = 8502 }', "-retry-interval=1s")
    server = Agent(tmp_path, "server", "-server", "-bootstrap", *flags)
    client = Agent(tmp_path, "client", f"-retry-join={server.address}", *flags)
    remote = Agent(tmp_path, "remote", "-server", "-bootstrap", "-datacenter=dc2", f"-retry-join-wan={server.address}", *flags)
    with ExitStack() as stack:
        for agent in (server, client, remote):
            stack.callback(agent.kill)
            agent.start().ready()
        until(lambda: client.http("GET", "/v1/catalog/nodes?dc=dc2"), "a path to dc2")
        yield [client, server, remote]


class Generator:
    """Source of objects that refer to `_SERVICES`. Nodes and prepared queries have the same names as the services."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)

    def list_writes(self, client: Agent, remote: Agent) -> Iterator[Step]:
        for agent in (client, remote):
            for name in _SERVICES:
                yield _request(agent, "PUT", "catalog/register", {"Node": name, "Address": self._create_address()})
                yield _request(agent, "POST", "query", {"Name": name, "Service": self._create_selection(self._pick_service())})
                for number in range(4):
                    yield _request(agent, "PUT", "agent/service/register", self._create_instance(name, number))
            template = {"Type": "name_prefix_match"}
            service = self._create_selection("${name.suffix}")
            yield _request(agent, "POST", "query", {"Name": "any-", "Template": template, "Service": service})
        defaults = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}
        yield _request(client, "PUT", "config", defaults)
        for name in _SERVICES:
            for entry in self._create_entries(name):
                # The leader rejects some cycles, and that is work too.
                yield f"{entry}", partial(client.status_of, "PUT", "/v1/config", entry | {"Name": name})

    def _pick_service(self) -> str:
        return self._rng.choice(_SERVICES)

    def _create_address(self) -> str:
        return f"{self._rng.choice(_HOST_FORMS).format(self._pick_service())}.consul"

    def _create_selection(self, service: str) -> dict[str, Any]:
        tags = self._rng.choice([[], ["a"], ["missing"]])
        return {"Service": service, "Tags": tags, "Failover": {"NearestN": 2, "Datacenters": ["dc1", "dc2"]}}

    def _create_instance(self, name: str, number: int) -> dict[str, Any]:
        """Return an instance. The first of each service has an IP address and a sidecar, and the second has alias checks."""
        instance: dict[str, Any] = {"ID": f"{name}-{number}", "Name": name, "Port": 80, "Tags": _TAGS}
        if number == 0:
            upstreams = [
                {
                    "DestinationName": other,
                    "DestinationType": self._rng.choice(["service", "prepared_query"]),
                    "Datacenter": self._rng.choice(["dc1", "dc2"]),
                    "LocalBindPort": 2000 + port,
                }
                for port, other in enumerate(_SERVICES)
            ]
            sidecar = {"Proxy": {"Upstreams": upstreams}, "Checks": [{"Name": "alias", "AliasService": f"{name}-1"}]}
            return instance | {"Address": self._rng.choice(_IP_ADDRESSES), "Connect": {"SidecarService": sidecar}}
        if number == 1:
            instance["Checks"] = [
                {"Name": "alias", "AliasService": f"{self._pick_service()}-1", "AliasNode": node, "Status": "passing"}
                for node in ("", "", "", "client", self._pick_service())
            ]
        return instance | {"Address": self._create_address(), "TaggedAddresses": {"wan": {"Address": self._create_address()}}}

    def _create_entries(self, name: str) -> list[dict[str, Any]]:
        targets = [{"Service": self._pick_service(), "Datacenter": datacenter} for datacenter in ("dc1", "dc2")]
        resolvers: list[dict[str, Any]] = [{"Failover": {"*": {"Targets": targets}}}, {"Redirect": targets[1]}]
        return [
            {"Kind": "service-resolver", **self._rng.choice(resolvers)},
            {"Kind": "service-splitter", "Splits": [{"Weight": 50, "Service": each} for each in (name, self._pick_service())]},
            {"Kind": "service-router", "Routes": [{"Destination": {"Service": self._pick_service()}}]},
            {"Kind": "service-intentions", "Sources": [{"Name": self._pick_service(), "Action": "allow"}]},
        ]


def _request(agent: Agent, verb: str, path: str, body: object = None) -> Step:
    return f"{verb} {path} {body or ''}", partial(agent.http, verb, f"/v1/{path}", body)


def _read(agent: Agent, path: str) -> None:
    status, _, body = agent.status_of("GET", f"/v1/{path}")
    # The agent's own health endpoint reports critical checks with 503. The server has no local services.
    assert status == 200 or (path.startswith("agent/") and status in (404, 503)), body


def _show_status(agent: Agent, name: str) -> None:
    result = command_line.run("status", name, address=f"{agent.address}:{HTTP_PORT}")
    assert name in result.out, result


def _open_stream(agent: Agent, path: str, request: bytes) -> None:
    with closing(Connection(agent)) as connection:
        connection.send(stream := connection.open(path, {}), pack(request))
        connection.wait(1)
        assert connection.received_bytes[stream], connection.results


def list_lookups(agent: Agent, name: str, *, has_proxy: bool) -> Iterator[Step]:
    questions = [(f"{name}.service.consul", kind) for kind in _DNS_TYPES]
    questions += [(f"{name}.{form}.consul", kind) for form in ("query", "node", "service.dc2") for kind in _DNS_TYPES[:4]]
    questions += [(f"{name}.{form}.consul", "SRV") for form in ("connect", "ingress", "virtual")]
    for question in (*questions, ("5.2.0.192.in-addr.arpa", "PTR"), ("consul", "NS")):
        yield f"DNS {question}", partial(agent.dns, *question)
    for path in _PATHS:
        yield path.format(name), partial(_read, agent, path.format(name))
    yield f"status {name}", partial(_show_status, agent, name)
    yield f"gRPC client of {name}", partial(_open_stream, agent, PROXYLESS_PATH, full(LISTENERS, names=(name,)))
    if has_proxy:
        yield f"proxy of {name}", partial(_open_stream, agent, XDS_PATH, delta(CLUSTERS, f"{name}-0-sidecar-proxy", ""))


def run_within_budget(steps: list[Step]) -> None:
    for description, action in steps:
        with count_work(MAX_CALLS, interruption=LoopStopped) as work:
            try:
                action()
            except OSError:
                # An interrupted agent does not respond.
                if not work.interrupted_at:
                    raise
        assert not work.interrupted_at, f"{description} needs more than {MAX_CALLS} calls, at {work.interrupted_at}"


@pytest.mark.parametrize("seed", SEEDS)
def test_lookups_in_a_catalog_with_cycles_stay_within_the_budget(agents: list[Agent], seed: int) -> None:
    client, server, remote = agents
    name = _SERVICES[seed % len(_SERVICES)]
    # Aliases and caches work in the background, so a cycle among them would show while nothing else happens.
    pauses: list[Step] = [("a second without requests", partial(current_back_end().sleep, 1))] * 5
    # The first calls load modules.
    _show_status(client, "consul")
    run_within_budget([*Generator(seed).list_writes(client, remote), *pauses])
    run_within_budget([*list_lookups(client, name, has_proxy=True), *list_lookups(server, name, has_proxy=False), *pauses])
    removals = [f"agent/service/deregister/{service}-{number}" for service in _SERVICES for number in range(4)]
    run_within_budget([*(_request(client, "PUT", path) for path in removals), *pauses])
    for agent in agents:
        assert "Traceback" not in agent.log(), agent.log().partition("Traceback")[2][:3000]
