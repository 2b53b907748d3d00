"""Every interface selects the same instances from generated catalogs.

The oracle is a second implementation of the rules in docs/guides/: zones.md, health-checks.md and database-primary.md.
"""

import asyncio
import json
import queue
import random
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from fractions import Fraction
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any, NamedTuple

import aiohttp
import grpc
import httpx
import pytest
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.extensions.filters.network.http_connection_manager.v3.http_connection_manager_pb2 import HttpConnectionManager
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest, DiscoveryResponse

from discovery.features.mesh.agent import PROXYLESS_PATH
from discovery.features.mesh.xds.messages import ENDPOINTS, LISTENERS
from discovery_client import Client, Resolver
from discovery_client.aiohttp import Middleware
from discovery_client.httpx import Transport
from discovery_client.requests import Session
from tests.framework.agents import Agent, Cluster, fresh_address, running
from tests.framework.operations.grpc_calls import NO_PROXY
from tests.framework.plugins.tiers import split_cases
from tests.framework.waiting import TIMEOUT_SECONDS, until

pytestmark = pytest.mark.processes("real clock")

MAX_INSTANCES = 7
REQUESTS = 13
"""Number of successive requests in which a resolver uses each of `MAX_INSTANCES` instances."""


class Instance(NamedTuple):
    """Instance in a catalog. `source` is where its zone is registered: `meta`, `node` or `service`."""

    zone: str
    status: str = "passing"
    region: str = ""
    source: str = "node"
    opts_in: bool = True
    is_tagged: bool = True
    address: str = ""


class Catalog(NamedTuple):
    instances: Sequence[Instance]
    threshold: str = "0"
    tag: str = ""
    is_exclusive: bool = False

    def match(self) -> dict[int, Instance]:
        return {number: each for number, each in enumerate(self.instances) if each.is_tagged or not self.tag}

    def select(self, *, has_zone: bool = False, only_passing: bool = False) -> set[int]:
        """Return the numbers of the expected instances. With `has_zone`, the caller is in the zone `a` of the region `east`."""
        active = {number: each for number, each in self.match().items() if each.status != "maintenance"}
        accepted = ("passing",) if only_passing else ("passing", "warning")
        healthy = {number: each for number, each in active.items() if each.status in accepted}
        if self.is_exclusive:
            claimants = [number for number, each in enumerate(self.instances) if each.status in ("passing", "warning")]
            return healthy.keys() & claimants[:1]
        whole = [each.status in accepted for each in self.instances if each.status != "maintenance"]
        if sum(whole) < Fraction(self.threshold) * len(whole):
            return set(active)
        near = {number for number, each in healthy.items() if each.zone == "a" and each.region != "west"}
        if has_zone and near and all(each.opts_in and each.zone for each in healthy.values()):
            zones = {(each.zone, each.region) for each in healthy.values()}
            zones -= {(zone, "") for zone, region in zones if region}
            if len(near) >= Fraction(len(healthy), len(zones)) / 2:
                return near
        return set(healthy)


EXAMPLES = {
    "panic": Catalog([Instance("a"), *[Instance("b", "critical")] * 3], "0.5"),
    "all-critical": Catalog([Instance("a", "critical")] * 4, "0.5"),
    "panic-and-maintenance": Catalog([Instance("a", "maintenance"), Instance("a", "critical"), Instance("b", "critical")], "0.5"),
    "dead-tag": Catalog([*[Instance("a", is_tagged=False)] * 4, *[Instance("a", "critical")] * 2], "0.5", "v1"),
    "panic-outside-the-tag": Catalog(
        [Instance("a"), Instance("b"), Instance("a", "critical"), *[Instance("a", "critical", is_tagged=False)] * 2], "0.5", "v1"
    ),
    "near-but-few": Catalog([Instance("a"), Instance("b"), Instance("b"), Instance("a", "critical")], "0.75"),
    "half": Catalog([Instance("a", source="meta"), *[Instance("b", source="service")] * 3]),
    "below-half": Catalog([Instance("a"), *[Instance("b")] * 4]),
    "warning": Catalog([Instance("a", "warning"), Instance("b")]),
    "exclusive": Catalog([Instance("a", "critical"), Instance("b", "warning"), Instance("a")], "0.75", is_exclusive=True),
    "holder-without-the-tag": Catalog([Instance("a", is_tagged=False), Instance("a")], tag="v1", is_exclusive=True),
    "no-holder": Catalog([Instance("a", "critical")] * 2, "0.5", is_exclusive=True),
}


def generate(seed: int) -> Catalog:
    rng = random.Random(seed)
    instances = [
        Instance(
            zone=rng.choices(["a", "b", "c", ""], [12, 8, 8, 1])[0],
            status=rng.choices(["passing", "warning", "critical", "maintenance"], [6, 2, 3, 1])[0],
            region=rng.choices(["east", "", "west"], [4, 4, 1])[0],
            source=rng.choice(["meta", "node", "service"]),
            opts_in=rng.random() < 0.97,
            is_tagged=rng.random() < 0.8,
        )
        for _ in range(rng.randint(2, MAX_INSTANCES))
    ]
    return Catalog(instances, rng.choice(["0", "0", "0.5", "0.75"]), rng.choice(["", "v1"]), rng.random() < 0.15)


class Handler(BaseHTTPRequestHandler):
    """Application that responds with its address."""

    def do_GET(self) -> None:
        self.wfile.write(f"HTTP/1.0 200 OK\r\n\r\n{self.connection.getsockname()[0]}".encode())


class Site(NamedTuple):
    """Server and client agent, both in the zone `a`, and the address of the application for each instance number."""

    server: Agent
    client: Agent
    ports: dict[str, int]

    def register(self, name: str, catalog: Catalog) -> None:
        for number, (each, (address, port)) in enumerate(zip(catalog.instances, self.ports.items(), strict=False)):
            meta = {"panic_threshold": catalog.threshold, "prefer_zone": str(each.opts_in).lower()}
            meta["exclusive"] = str(catalog.is_exclusive)
            service: dict[str, Any] = {"Service": name, "Port": port, "Tags": ["v1"] * each.is_tagged, "Meta": meta}
            node: dict[str, Any] = {"Node": f"{name}-{number}", "Address": each.address or address}
            # The sources with a lower precedence name another zone.
            node["NodeMeta"] = {"zone": "other" if each.zone and each.source != "meta" else each.zone}
            node["Locality"] = {"Region": each.region, "Zone": each.zone if each.source == "node" else ""}
            if each.zone and each.source == "service":
                node["Locality"]["Zone"] = "other"
                service["Locality"] = {"Region": each.region, "Zone": each.zone}
            is_drained = each.status == "maintenance"
            check = {"Name": "_node_maintenance" if is_drained else "up", "Status": "critical" if is_drained else each.status}
            self.server.http("PUT", "/v1/catalog/register", {**node, "Service": service, "Check": check})

    def identify(self, addresses: Sequence[str]) -> set[int]:
        return set(map(list(self.ports).index, addresses))

    def ask_dns(self, agent: Agent, name: str, kind: str = "A") -> set[int]:
        response = agent.dns(name, kind, tcp=True)
        assert response.header.rcode in (0, 3)
        if kind == "SRV":
            return {int(record.rdata.target.label[0].rpartition(b"-")[2]) for record in response.rr}
        return self.identify([str(record.rdata) for record in response.rr])

    def ask_http(self, agent: Agent, path: str) -> set[int]:
        body = agent.http("GET", path)
        return self.identify([each["Node"]["Address"] for each in (body["Nodes"] or () if "Nodes" in body else body)])

    def ask_grpc(self, agent: Agent, name: str) -> set[int]:
        requests: queue.Queue[DiscoveryRequest | None] = queue.Queue()
        with grpc.insecure_channel(f"{agent.address}:8502", [NO_PROXY]) as channel, ExitStack() as stack:
            stack.callback(requests.put, None)
            call = channel.stream_stream(PROXYLESS_PATH, DiscoveryRequest.SerializeToString, DiscoveryResponse.FromString)
            responses = call(iter(requests.get, None), timeout=TIMEOUT_SECONDS)
            requests.put(DiscoveryRequest(type_url=LISTENERS, resource_names=[name]))
            listener = Listener.FromString(next(responses).resources[0].value)
            manager = HttpConnectionManager.FromString(listener.api_listener.api_listener.value)
            cluster = manager.route_config.virtual_hosts[0].routes[0].route.cluster
            requests.put(DiscoveryRequest(type_url=ENDPOINTS, resource_names=[cluster]))
            groups = ClusterLoadAssignment.FromString(next(responses).resources[0].value).endpoints
        return self.identify([each.endpoint.address.socket_address.address for group in groups for each in group.lb_endpoints])


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    flags = ('-hcl=locality { region = "east" zone = "a" } node_meta { zone = "b" }', "-grpc-port=8502")
    with ExitStack() as stack:
        cluster = stack.enter_context(running(Cluster(tmp_path_factory.mktemp("site"), 1, clients=1, flags=flags)))
        ports = {}
        for address in (fresh_address() for _ in range(MAX_INSTANCES)):
            application = stack.enter_context(HTTPServer((address, 0), Handler))
            threading.Thread(target=application.serve_forever, args=(0.05,), daemon=True).start()
            stack.callback(application.shutdown)
            ports[address] = application.server_port
        yield Site(cluster.servers[0], cluster.clients[0], ports)


@pytest.fixture(scope="module", params=split_cases(short=[*EXAMPLES, *range(8)], long=range(8, 100)))
def case(request: pytest.FixtureRequest, site: Site) -> tuple[str, Catalog]:
    """Register a catalog, and return it with the name of its service."""
    name = f"web-{request.param}"
    catalog = EXAMPLES.get(request.param) or generate(request.param)
    site.register(name, catalog)
    site.server.http("POST", "/v1/query", {"Name": name, "Service": {"Service": name, "Tags": catalog.tag.split()}})
    return name, catalog


@pytest.mark.parametrize("role", ["client", "server"])
def test_interfaces_of_an_agent_agree(site: Site, case: tuple[str, Catalog], role: str) -> None:
    name, catalog = case
    agent, has_zone = getattr(site, role), role == "client"
    expected = catalog.select(has_zone=has_zone)
    host = f"{catalog.tag}.{name}.service.consul".lstrip(".")
    assert site.ask_dns(agent, host) == expected
    assert site.ask_dns(agent, host, "SRV") == expected
    assert site.ask_dns(agent, host.replace(".consul", ".dc1.consul")) == expected
    assert site.ask_grpc(agent, host) == expected

    path = f"/v1/health/service/{name}?{'tag=v1' if catalog.tag else ''}"
    # The second request of each kind may come from a cache.
    for option in ("", "&cached", "&stale", "&index=1") * 2:
        assert site.ask_http(agent, f"{path}{option}&prefer-zone") == expected
        assert site.ask_http(agent, f"{path}{option}") == set(catalog.match())
        assert site.ask_http(agent, f"{path}{option}&prefer-zone=false") == set(catalog.match())
        assert site.ask_http(agent, f"{path}{option}&passing") == catalog.select(only_passing=True)
        assert site.ask_http(agent, f"{path}{option}&passing&prefer-zone") == catalog.select(has_zone=has_zone, only_passing=True)

    assert site.ask_http(agent, f"/v1/query/{name}/execute") == catalog.select()
    assert site.ask_dns(agent, f"{name}.query.consul") == catalog.select()

    status = agent.http("GET", f"/v1/internal/ui/dns-status/{host}")
    causes = [each["Cause"] for each in status["Obstacles"]]
    assert status["Returned"] == len(expected)
    assert causes.count("zone") == len(catalog.select() - expected)
    assert "outdated" not in causes


@pytest.mark.parametrize("role", ["client", "server"])
def test_python_client_agrees(site: Site, case: tuple[str, Catalog], role: str) -> None:
    name, catalog = case
    with Client(f"{getattr(site, role).address}:8500") as client:
        assert site.identify([each.address for each in client.services.instances(name, tag=catalog.tag)]) == catalog.select()
        with closing(client.services.watch(name, tag=catalog.tag)) as watch:
            assert site.identify([each.address for each in next(watch)]) == catalog.select()
        with closing(client.services.watch(name, tag=catalog.tag, prefer_zone=True)) as watch:
            assert site.identify([each.address for each in next(watch)]) == catalog.select(has_zone=role == "client")


def send_with_requests(resolver: Resolver, url: str) -> list[str]:
    with Session(resolver) as session:
        return [session.get(url).text for _ in range(REQUESTS)]


def send_with_httpx(resolver: Resolver, url: str) -> list[str]:
    # Loading the CA certificates would take longer than the requests.
    with httpx.Client(transport=Transport(resolver, verify=False)) as http:
        return [http.get(url).text for _ in range(REQUESTS)]


def send_with_aiohttp(resolver: Resolver, url: str) -> list[str]:
    async def send() -> list[str]:
        async with aiohttp.ClientSession(middlewares=[Middleware(resolver)]) as session:
            return [await (await session.get(url)).text() for _ in range(REQUESTS)]

    return asyncio.run(send())


@pytest.mark.parametrize("role", ["client", "server"])
def test_python_adapters_agree(site: Site, case: tuple[str, Catalog], role: str) -> None:
    name, catalog = case
    expected = catalog.select(has_zone=role == "client")
    url = "http://" + f"{catalog.tag}.{name}.service.consul/".lstrip(".")
    with Client(f"{getattr(site, role).address}:8500") as client, closing(Resolver(client)) as resolver:
        for send in (send_with_requests, send_with_httpx, send_with_aiohttp):
            if expected:
                assert site.identify(send(resolver, url)) == expected
            else:
                with pytest.raises((OSError, httpx.ConnectError, aiohttp.ClientError), match="has no healthy instance"):
                    send(resolver, url)


def test_blocking_query_spills_over_and_comes_back(site: Site) -> None:
    site.register("blocking", Catalog([Instance("a"), Instance("b"), Instance("c")]))
    index = "1"

    def read_next() -> set[int]:
        nonlocal index
        _, headers, data = site.client.exchange("GET", f"/v1/health/service/blocking?prefer-zone&index={index}")
        index = headers["X-Consul-Index"]
        return site.identify([each["Node"]["Address"] for each in json.loads(data)])

    assert read_next() == {0}
    site.register("blocking", Catalog([Instance("a", "critical")]))
    until(lambda: read_next() == {1, 2}, "the other zones")
    site.register("blocking", Catalog([Instance("a")]))
    until(lambda: read_next() == {0}, "the agent's zone")


@pytest.mark.parametrize(("name", "address"), [("host-name", "web.example"), ("invalid", "a/b")])
def test_grpc_ignores_a_zone_without_ip_addresses(site: Site, name: str, address: str) -> None:
    site.register(f"grpc-{name}", Catalog([Instance("a", address=address), Instance("b")]))
    assert site.ask_grpc(site.client, f"grpc-{name}") == {1}


@pytest.mark.parametrize(("name", "address"), [("host-name", "web.example"), ("ipv6", "fd00::1")])
def test_dns_ignores_a_zone_whose_addresses_it_would_omit(site: Site, name: str, address: str) -> None:
    site.register(name, Catalog([Instance("a", address=address), Instance("b")]))
    assert site.ask_dns(site.client, f"{name}.service.consul") == {1}
    assert len(site.client.dns(f"{name}.service.consul", "SRV").rr) == 1


def test_dns_prefers_a_zone_if_all_instances_have_host_names(site: Site) -> None:
    site.register("aliases", Catalog([Instance(zone, address=f"{zone}.example") for zone in "abc"]))
    assert {str(site.client.dns("aliases.service.consul").rr[0].rdata) for _ in range(20)} == {"a.example."}
