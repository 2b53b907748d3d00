"""Cost of the gRPC methods of the agent's port and of the server port, for a narrow token or none.

Each port limits its memory with a budget. So the rule is that the budget counts what streams hold. The test grows each text, list
and header of each method to the size that the port accepts, sends it repeatedly on several streams, and compares the allocated
bytes with the counted ones. It also limits the calls for each request. A method without an entry in `METHODS` fails a test.
"""

import gc
import tracemalloc
from collections.abc import Iterator
from contextlib import closing
from typing import Any, Final

import pytest

from discovery.features.mesh.agent import PROXYLESS_PATH, XDS_PATH
from discovery.features.mesh.xds import proxyless
from discovery.features.mesh.xds.messages import CLUSTERS, ENDPOINTS, LISTENERS
from discovery.features.mesh.xds.queries import QuerySet
from discovery.wire.grpc import Status
from tests.features.dataplane import client as dataplane
from tests.framework.agents import current_back_end
from tests.framework.features.mesh.envoy import Mesh
from tests.framework.operations.protobuf_fields import encode_message

from .counting import count_work
from .grpc_client import GRPC_PORT, SERVER_PORT, Connection, pack
from .streams import METHODS, TOKEN_OF_NODE, Place, Port, delta, full
from .streams import back_end as back_end
from .streams import port as port

MAX_BYTES: Final = {GRPC_PORT: 2 * 2**20, SERVER_PORT: 16 * 1024}
MAX_CALLS: Final = 500_000
"""Budget for one request."""
MAX_PEAK_BYTES: Final = 24 * 2**20
"""Budget for the memory that a request needs only for a moment."""
UNCOUNTED_FACTOR: Final = 4
"""The budget's numbers are estimates."""


LONG_HEADERS: Final = ("x-consul-token", "min-query-index", "max-query-time", "user-agent")
LONG: Final = (pytest.mark.long, pytest.mark.timeout(600))
MAIN_SHAPES: Final = ((1, 0.25), (999, 0.25))
SHAPES: Final = ((1, 1.0), (999, 1.0), (99, 0.1), (999, 0.1), (19_000, 1.0))
"""Number of items, and their size together as a part of the largest request. Each passes limits that reject the others."""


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
                yield pytest.param(path, example, caller, True, id=f"{name}-all", marks=[*LONG, pytest.mark.exhaustive])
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
    # The configuration must be larger than the fixed amount that each connection and stream counts.
    upstreams = [{"DestinationName": f"s{number}", "LocalBindPort": 2000 + number} for number in range(80)]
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
