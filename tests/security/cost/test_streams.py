"""Cost of the gRPC methods of the agent's port and of the server port, for a narrow token or none.

Each port limits its memory with a budget. So the rule is that the budget counts what streams hold. The test grows each text, list
and header of each method to the size that the port accepts, sends it repeatedly on several streams, and compares the allocated
bytes with the counted ones. It also limits the calls for each request. A method without an entry in `METHODS` fails a test.
"""

import gc
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest
from envoy.service.discovery.v3.discovery_pb2 import DeltaDiscoveryRequest, DiscoveryRequest

from discovery.features.mesh.agent import PROXYLESS_PATH, XDS_PATH
from discovery.features.mesh.xds import proxyless
from discovery.features.mesh.xds.messages import CLUSTERS, ENDPOINTS, LISTENERS, ROUTES
from discovery.features.mesh.xds.queries import QuerySet
from discovery.features.peering.wire import EXCHANGE_SECRET_PATH, STREAM_RESOURCES_PATH
from discovery.model.limits import MemoryBudget
from discovery.transport.grpc.calls import Router
from discovery.wire.consul_forms import TRANSFER_LEADER_PATH
from discovery.wire.grpc import Status
from discovery.wire.health_events import SUBSCRIBE_PATH
from discovery.wire.protobuf import encode_message
from tests.cluster.agents import Agent, BackEnd, current_back_end, run_agent
from tests.cluster.virtual_agents import run_virtual_agents
from tests.features.dataplane import client as dataplane
from tests.features.mesh.xds.proxies import ACL, Mesh

from .counting import count_work
from .grpc_client import GRPC_PORT, SERVER_PORT, Connection, pack

MAX_BYTES: Final = {GRPC_PORT: 2 * 2**20, SERVER_PORT: 16 * 1024}
MAX_CALLS: Final = 500_000
"""Budget for one request."""
MAX_PEAK_BYTES: Final = 24 * 2**20
"""Budget for the memory that a request needs only for a moment."""
UNCOUNTED_FACTOR: Final = 4
"""The budget's numbers are estimates."""
Place = tuple[int, ...]
"""Numbers of the fields that lead to a text or a list."""


@pytest.fixture(autouse=True)
def back_end() -> Iterator[BackEnd]:
    """Replace the usual fixture, because the test measures the memory of its own process."""
    with run_virtual_agents(0) as virtual:
        yield virtual


def list_places(descriptor: Any, depth: int = 2) -> list[Place]:
    places: list[Place] = []
    for field in descriptor.fields:
        if field.type in (field.TYPE_STRING, field.TYPE_BYTES, field.TYPE_MESSAGE):
            places.append((field.number,))
        if field.message_type and depth > 1:
            places += [(field.number, *inner) for inner in list_places(field.message_type, depth - 1)]
    return places


class Method(NamedTuple):
    """`examples` return a valid request for a token. `places` are the fields to grow, and `main` those of the default tier."""

    port: int
    examples: dict[str, Callable[[str], bytes]]
    places: list[Place]
    main: tuple[Place, ...] = ()


def delta(kind: str, proxy: str, _token: str, node: str = "") -> bytes:
    return bytes(DeltaDiscoveryRequest(type_url=kind, node={"id": proxy, "metadata": {"node_name": node}}).SerializeToString())


def full(kind: str, _token: str = "", names: tuple[str, ...] = ("web",), version: str = "1", nonce: str = "") -> bytes:
    request = DiscoveryRequest(type_url=kind, resource_names=names, version_info=version, response_nonce=nonce)
    return bytes(request.SerializeToString())


def subscribe(token: str) -> bytes:
    return encode_message({1: 1, 2: "web", 3: token})


ANY_PLACE: Final[list[Place]] = [(number,) for number in range(1, 11)]
TOKEN_OF_NODE: Final = (2, 3, 1, 2, 3)
METHODS: Final = {
    XDS_PATH: Method(
        GRPC_PORT,
        {
            "routes": partial(delta, ROUTES, "web-sidecar-proxy"),
            "clusters": partial(delta, CLUSTERS, "web-sidecar-proxy"),
            "unregistered": partial(delta, CLUSTERS, "missing"),
            "catalog": partial(delta, CLUSTERS, "missing", node="virtual"),
        },
        list_places(DeltaDiscoveryRequest.DESCRIPTOR),
        ((3,), (7, 2)),
    ),
    PROXYLESS_PATH: Method(
        GRPC_PORT,
        {"clusters": partial(full, CLUSTERS), "listeners": partial(full, LISTENERS), "endpoints": partial(full, ENDPOINTS)},
        [*list_places(DiscoveryRequest.DESCRIPTOR), TOKEN_OF_NODE],
        ((3,), (5,), TOKEN_OF_NODE),
    ),
    "/grpc.health.v1.Health/Check": Method(GRPC_PORT, {"empty": lambda _: b""}, [(1,)]),
    "/grpc.health.v1.Health/Watch": Method(GRPC_PORT, {"empty": lambda _: b""}, [(1,)]),
    dataplane.LOGIN: Method(GRPC_PORT, {"pods": lambda _: encode_message({1: "pods", 2: "a"})}, [*ANY_PLACE[:6], (3, 1), (3, 2)]),
    dataplane.LOGOUT: Method(GRPC_PORT, {"own": lambda token: encode_message({1: token})}, ANY_PLACE[:2]),
    dataplane.FEATURES: Method(GRPC_PORT, {"empty": lambda _: b""}, [(1,)]),
    dataplane.BOOTSTRAP: Method(GRPC_PORT, {"web": lambda _: encode_message({2: "dev", 3: "web-sidecar-proxy"})}, ANY_PLACE[:6]),
    dataplane.WATCH_SERVERS: Method(GRPC_PORT, {"empty": lambda _: b""}, [(2,)]),
    dataplane.QUERY: Method(GRPC_PORT, {"web": lambda _: encode_message(dataplane.build_query("web.service.consul"))}, [(1,)]),
    EXCHANGE_SECRET_PATH: Method(GRPC_PORT, {"guess": lambda token: encode_message({1: "peering", 2: token})}, ANY_PLACE[:3]),
    STREAM_RESOURCES_PATH: Method(
        GRPC_PORT,
        {"guess": lambda token: encode_message({1: encode_message({1: "peering", 2: token})})},
        [*ANY_PLACE[:5], (1, 1), (1, 2), (1, 3), (3, 4)],
        ((1, 2),),
    ),
    SUBSCRIBE_PATH: Method(SERVER_PORT, {"web": subscribe}, [*ANY_PLACE, (10, 1), (11,)]),
    TRANSFER_LEADER_PATH: Method(SERVER_PORT, {"empty": lambda _: b""}, [(1,)]),
    "/hashicorp.consul.internal.peering.PeeringService/TrustBundleListByService": Method(
        SERVER_PORT, {"empty": lambda _: b""}, ANY_PLACE
    ),
}
LONG_HEADERS: Final = ("x-consul-token", "min-query-index", "max-query-time", "user-agent")
LONG: Final = (pytest.mark.long, pytest.mark.timeout(600))
MAIN_SHAPES: Final = ((1, 0.25), (999, 0.25))
SHAPES: Final = ((1, 1.0), (999, 1.0), (99, 0.1), (999, 0.1), (19_000, 1.0))
"""Number of items, and their size together as a part of the largest request. Each passes limits that refuse the others."""


def grow(place: Place, items: int, size: int, number: int) -> bytes:
    """Return fields of about `size` bytes, to append to a request. Each `number` gives other names."""
    items = min(items, size // 40)
    length = min(size // items - 20, size if items < 1000 else 0)
    # The agent answers for route tables with this prefix even if they do not exist.
    names = [f"public_listener{number}-{item}".ljust(length, "a") for item in range(items)]
    fields = encode_message({place[-1]: names})
    for depth in range(len(place) - 1, 0, -1):
        key = encode_message({1: "token"}) if place[:depth] == TOKEN_OF_NODE[:4] else b""
        fields = key + encode_message({place[depth - 1]: fields})
    return fields


class Port(NamedTuple):
    """Agent with the routers and budgets of its ports, and a token with the identity of the service `web`."""

    agent: Agent
    routers: list[Router]
    budgets: list[MemoryBudget]
    token: str


def record_instances(monkeypatch: pytest.MonkeyPatch, kind: type[Any]) -> list[Any]:
    instances, initialize = [], kind.__init__

    def record(instance: object, *arguments: object) -> None:
        initialize(instance, *arguments)
        instances.append(instance)

    monkeypatch.setattr(kind, "__init__", record)
    return instances


@pytest.fixture
def port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, back_end: object) -> Iterator[Port]:
    routers, budgets = record_instances(monkeypatch, Router), record_instances(monkeypatch, MemoryBudget)
    with run_agent(tmp_path, "dev", "-dev", "-log-level=warn", ACL) as agent:
        mesh = Mesh(agent)
        mesh.api("PUT", "agent/service/register", {"Name": "web", "Port": 80, "Connect": {"SidecarService": {}}})
        port = Port(agent, routers, budgets, mesh.create_token("web"))
        # The first streams load modules and start the queries, which all further ones share.
        for path, request in ((XDS_PATH, delta(CLUSTERS, "web-sidecar-proxy", "")), (PROXYLESS_PATH, full(LISTENERS))):
            with closing(Connection(agent)) as connection:
                connection.send(stream := connection.open(path, {"x-consul-token": port.token}), pack(request))
                connection.wait(5)
                assert connection.received_bytes[stream]
        yield port
        assert "Traceback" not in agent.log()


def find_excess(port: Port, path: str, headers: dict[str, str], requests: list[bytes], streams: int) -> str:
    """Send the packed requests on each stream. Return what has exceeded its budget, or an empty text."""
    max_calls = MAX_CALLS * streams * len(requests)
    with closing(Connection(port.agent, METHODS[path].port)) as connection, count_work(max_calls, trace_memory=True) as work:
        for _ in range(streams):
            stream = connection.open(path, headers)
            for request in requests:
                connection.send(stream, request)
                connection.wait(0.001)
        connection.wait()
        held, peak = tracemalloc.get_traced_memory()
        counted = sum(budget.used_bytes for budget in port.budgets)
    current_back_end().sleep(0.01)
    assert not work.interrupted_at, f"more than {max_calls} calls"
    if held > UNCOUNTED_FACTOR * counted + 2**19:
        return f"holds {held} bytes, and counts {counted}"
    return f"needs {peak} bytes, and holds {held}" if peak > held + MAX_PEAK_BYTES else ""


def test_each_grpc_method_has_an_entry(port: Port) -> None:
    assert {path for router in port.routers for path in router.routes} == set(METHODS)


def list_cases() -> Iterator[Any]:
    for path, method in METHODS.items():
        for position, example in enumerate(method.examples):
            for caller in ("none", "narrow") if position else ("none", "unknown", "narrow"):
                name = f"{path.rpartition('/')[2]}-{example}-{caller}"
                yield pytest.param(path, example, caller, True, id=f"{name}-all", marks=LONG)
                # Without a token, a proxy's stream stays open only while the proxy is not registered.
                if (caller, position) == ("narrow" if path == XDS_PATH else "none", 0) and method.main:
                    yield pytest.param(path, example, caller, False, id=name)


@pytest.mark.parametrize(("path", "example", "caller", "is_full"), list(list_cases()))
def test_budget_counts_what_large_requests_hold(port: Port, path: str, example: str, caller: str, is_full: bool) -> None:
    method, token = METHODS[path], {"none": "", "unknown": "unknown", "narrow": port.token}[caller]
    start, headers = method.examples[example](token), {"x-consul-token": token, "min-query-index": "1"}
    is_small, excesses = method.port == SERVER_PORT, {}
    for place in method.places if is_full else method.main:
        for items, part in SHAPES if is_full else MAIN_SHAPES:
            size = int((MAX_BYTES[method.port] - 1000) * (1 if is_small else part))
            numbers = range(2 if is_full and not is_small else 1)
            requests = [pack(start + grow(place, items, size, number)) for number in numbers]
            excesses[place, items, size] = find_excess(port, path, headers, requests, 40 if is_small else 2)
    assert not {case: excess for case, excess in excesses.items() if excess}


@pytest.mark.parametrize("path", [pytest.param(path, marks=LONG) for path in METHODS])
def test_budget_counts_long_headers_and_idle_streams(port: Port, path: str) -> None:
    request = pack(next(iter(METHODS[path].examples.values()))(""))
    assert not find_excess(port, path, {}, [b""], 60)
    for header in LONG_HEADERS:
        assert not find_excess(port, path, {"min-query-index": "1", header: "1" * 16_000}, [request], 90), header


@pytest.mark.parametrize(("items", "size"), [(0, 0), (250, 10_000), (1, 100_000)])
def test_budget_counts_watches_of_servers(port: Port, items: int, size: int) -> None:
    request = pack(grow((2,), items, size, 0) if items else b"")
    assert not find_excess(port, dataplane.WATCH_SERVERS, {"x-consul-token": port.token}, [request], 40)


def test_refused_compressed_requests_are_freed_at_once(port: Port) -> None:
    message = pack(encode_message({6: "a" * (MAX_BYTES[GRPC_PORT] - 100)}))
    assert not find_excess(port, XDS_PATH, {}, [message * 2], 3)


@pytest.mark.parametrize(
    ("path", "has_token"),
    [pytest.param(XDS_PATH, True, marks=LONG), pytest.param(PROXYLESS_PATH, True, marks=LONG), (PROXYLESS_PATH, False)],
    ids=["proxy", "client", "no token"],
)
def test_closed_streams_leave_nothing(port: Port, path: str, has_token: bool) -> None:
    request = pack(delta(CLUSTERS, "web-sidecar-proxy", "") if path == XDS_PATH else full(LISTENERS))

    def connect() -> int:
        with closing(Connection(port.agent)) as connection:
            for _ in range(10):
                connection.send(connection.open(path, {"x-consul-token": port.token if has_token else ""}), request)
            connection.wait(5)
            assert len(connection.received_bytes) == 10
        current_back_end().sleep(1)
        gc.collect()
        return list(map(type, gc.get_objects())).count(QuerySet)

    assert connect() == connect()


def test_budget_counts_further_streams_of_one_proxy(port: Port) -> None:
    upstreams = [{"DestinationName": f"s{number}", "LocalBindPort": 2000 + number} for number in range(20)]
    service = {"Name": "web", "Port": 80, "Connect": {"SidecarService": {"Proxy": {"Upstreams": upstreams}}}}
    Mesh(port.agent).api("PUT", "agent/service/register", service)
    counted = []
    with closing(Connection(port.agent)) as connection:
        for _ in range(2):
            stream = connection.open(XDS_PATH, {"x-consul-token": port.token})
            connection.send(stream, pack(delta(CLUSTERS, "web-sidecar-proxy", "")))
            connection.wait(5)
            counted.append(sum(budget.used_bytes for budget in port.budgets))
        assert counted[0] < connection.received_bytes[stream], "a caller could make the port close a large proxy's connection"
        assert counted[1] > 2 * connection.received_bytes[stream]


@pytest.mark.parametrize(
    ("token", "requests", "seconds", "status"),
    [
        ("", [], 6, Status.INVALID_ARGUMENT),
        ("", [full(CLUSTERS)], 6, Status.INVALID_ARGUMENT),
        ("", [full(LISTENERS), full(LISTENERS, names=())], 6, Status.INVALID_ARGUMENT),
        ("unknown", [full(CLUSTERS, version="")], 0.1, Status.UNAUTHENTICATED),
        ("", [full(CLUSTERS, names=tuple(str(number).ljust(2000) for number in range(1000)))], 0.1, Status.RESOURCE_EXHAUSTED),
    ],
    ids=["no request", "only clusters", "no listener any more", "unknown token", "long names"],
)
def test_stream_without_a_listener_ends(port: Port, token: str, requests: list[bytes], seconds: float, status: Status) -> None:
    with closing(Connection(port.agent)) as connection:
        stream = connection.open(PROXYLESS_PATH, {"x-consul-token": token})
        connection.send(stream, b"".join(map(pack, requests)))
        connection.wait(seconds)
        assert connection.results[stream][0] == status


def test_reconnecting_client_may_ask_for_its_clusters_first(port: Port) -> None:
    with closing(Connection(port.agent)) as connection:
        for token in (port.token, "deleted"):
            stream = connection.open(PROXYLESS_PATH, {"x-consul-token": token})
            for kind in (CLUSTERS, ENDPOINTS, LISTENERS):
                connection.send(stream, pack(full(kind)))
                connection.wait(1)
            connection.wait(10)
            assert connection.received_bytes[stream]
        assert not connection.results


def test_token_cannot_use_the_queries_of_others(port: Port, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proxyless, "_MAX_QUERIES", 360)
    monkeypatch.setattr(proxyless, "_RESERVED_QUERIES", 120, raising=False)
    monkeypatch.setattr(proxyless, "_SMALL_SHARE", 20, raising=False)
    monkeypatch.setattr(proxyless, "RETENTION_SECONDS", 20)
    with closing(Connection(port.agent)) as connection:
        greedy = [Mesh(port.agent).create_token("web") for _ in range(2)]

        def resolve(token: str, *names: str) -> int:
            stream = connection.open(PROXYLESS_PATH, {"x-consul-token": token})
            connection.send(stream, pack(full(LISTENERS, names=names, version="")))
            return stream

        for token in greedy:
            for batch in range(12):
                resolve(token, *(f"s{batch}-{number}" for number in range(10)))
                # The queries of streams that arrive together start only after all have been admitted.
                connection.wait(0.5 if batch < 3 else 0)
            connection.wait(1)
            for number in range(12):
                resolve(token, f"single{number}")
                connection.wait(0.2)
        stream = resolve(port.token, "a", "b", "c", "d")
        connection.wait(1)
        assert stream not in connection.results
        assert connection.received_bytes[stream]
        assert {status for status, _ in connection.results.values()} == {Status.RESOURCE_EXHAUSTED}
    current_back_end().sleep(21)
    with closing(Connection(port.agent)) as connection:
        stream = resolve(greedy[0], *(f"new{number}" for number in range(30)))
        connection.wait(1)
        assert connection.received_bytes[stream]
