"""The fast path for keys returns the same responses as the normal path. Both run on one real server."""

import asyncio
import gzip
import itertools
import random
from collections.abc import AsyncIterator
from pathlib import Path
from unittest import mock

import pytest

from discovery.__main__ import load_schema
from discovery.acl.settings import AccessOptions
from discovery.http.options import HttpOptions
from discovery.http.server import HttpServer
from discovery.model.settings.sections import Limits
from discovery.transport.listeners.options import Listener
from tests.framework.server_rig import Node, start_cluster
from tests.framework.waiting import wait_until
from tests.unit.http.conftest import Client, Response, encode_request
from tests.unit.http.fakes import FakeAgent, FakeMetrics, FakeServices
from tests.unit.http.identities import UNRESTRICTED

KEYS = ("a", "b/c.d", "b/", "missing", "empty", "long", "b%2Fc.d", "b//c.d", "b/../a", "a#b", "")
QUERIES = (
    "",
    "?raw",
    "?stale=&dc=dc1&token=t",
    "?dc=other",
    "?staleraw",
    "?consistent",
    "?consistent&stale",
    "?recurse",
    "?pretty",
)
HEADERS: tuple[dict[str, str], ...] = (
    {},
    {"Accept-Encoding": "gzip"},
    {"Connection": "close"},
    {"Origin": "http://evil.example"},
    {"X-Consul-Namespace": "other"},
    {"Cache-Control": "max-age=x"},
    {"X-Other": "a\nTransfer-Encoding: chunked"},
)


class Paths:
    """HTTP servers with and without the fast path. `keys` records the calls of the fast path."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.keys = mock.Mock(wraps=node.server.direct_keys, key_router=None)
        self.short, self.normal = (
            HttpServer(
                load_schema(),
                node.server,
                FakeServices(),
                FakeAgent(),
                FakeMetrics(),
                HttpOptions(),
                direct_keys=keys,
                identities=UNRESTRICTED,
                access=AccessOptions(),
                request_limit=None,
                write_audit_event=None,
            )
            for keys in (self.keys, None)
        )

    async def compare(self, request: bytes) -> Response:
        """Send `request` to both servers, and return their common response."""
        responses = []
        for server in (self.short, self.normal):
            client = await connect(server)
            client.send(request)
            responses.append(await client.receive())
            del responses[-1].headers["Date"]
            client.writer.close()
        assert responses[0] == responses[1], request
        return responses[0]


async def connect(server: HttpServer) -> Client:
    return Client(*await asyncio.open_connection(*server.addresses[0]))


@pytest.fixture
async def paths(tmp_path: Path) -> AsyncIterator[Paths]:
    async with start_cluster(tmp_path, 1) as cluster:
        paths = Paths(await cluster.leader())
        for key, value in {"a": b"1", "b/c.d": b"<%d>", "b/": bytes(2000), "empty": b"", "long": bytes(10_000)}.items():
            await paths.node.put(key, value)
        for server in (paths.short, paths.normal):
            await server.start([Listener(host="127.0.0.1")])
        yield paths
        await asyncio.gather(paths.short.stop(), paths.normal.stop())


@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE"])
async def test_both_paths_return_the_same_responses(paths: Paths, method: str) -> None:
    for headers, query, key in itertools.product(HEADERS, QUERIES, KEYS):
        await paths.compare(encode_request(method, f"/v1/kv/{key}{query}", b"v" * (method == "PUT"), headers))
    assert len(paths.keys.mock_calls) >= 36


async def test_concurrent_reads_get_their_own_responses(paths: Paths) -> None:
    """Every third key is missing, so that its read changes to the normal path."""
    values = [b"%d" % number if number % 3 else b"" for number in range(190)]
    await asyncio.gather(*(paths.node.put(f"k{number}", value) for number, value in enumerate(values) if value))
    clients = [await connect(paths.short) for _ in values]
    queries = paths.node.metrics.rpc_query.count
    for number, client in enumerate(clients):
        client.send(encode_request("GET", f"/v1/kv/k{number}?raw"))
    assert [(await client.receive()).body for client in clients] == values
    assert 2 <= paths.keys.read_keys.call_count < len(values) / 10
    assert paths.node.metrics.rpc_query.count - queries == len(values)
    for client in clients:
        client.writer.close()


async def test_consistent_read_needs_a_confirmation(paths: Paths, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paths.node.server, "confirm_consistency", mock.AsyncMock(side_effect=[False, True]))
    for reads in (0, 1):
        assert (await paths.compare(encode_request("GET", "/v1/kv/a?consistent&raw"))).text == "1"
        assert paths.keys.read_keys.call_count == reads


async def test_both_paths_agree_on_any_byte_in_a_key(paths: Paths) -> None:
    """A template of a valid request must not let an invalid one pass."""
    for byte in (ord("a"), *range(256)):
        for method in (b"PUT", b"GET"):
            await paths.compare(b"%b /v1/kv/x/%c HTTP/1.1\r\nHost: a\r\n\r\n" % (method, byte))


@pytest.mark.parametrize(
    ("options", "statuses"),
    [
        (HttpOptions(block_endpoints=("/v1/kv/a",)), [403, 403]),
        (HttpOptions(allow_write_http_from=("10.0.0.0/8",)), [403, 200]),
        (HttpOptions(limits=Limits(kv_max_value_size=1)), [413, 200]),
        (HttpOptions(response_headers={"X-Share": "100%d"}), [200, 200]),
    ],
)
async def test_reload_applies_to_known_templates(paths: Paths, options: HttpOptions, statuses: list[int]) -> None:
    requests = (encode_request("PUT", "/v1/kv/a", b"12"), encode_request("GET", "/v1/kv/a"))
    assert [(await paths.compare(request)).status for request in requests] == [200, 200]
    paths.short.reconfigure(options)
    paths.normal.reconfigure(options)
    assert [(await paths.compare(request)).status for request in requests] == statuses


@pytest.mark.parametrize("size", [1, 1024, 1025])
async def test_short_values_are_valid_gzip(paths: Paths, size: int) -> None:
    await paths.node.put("a", value := random.Random(size).randbytes(size))
    response = await paths.compare(encode_request("GET", "/v1/kv/a?raw", headers={"Accept-Encoding": "gzip"}))
    assert gzip.decompress(response.body) == value


@pytest.mark.parametrize("stops", [False, True])
async def test_write_in_progress_is_answered_first(paths: Paths, stops: bool) -> None:
    """Neither the next request of the connection nor the end of the server may overtake the response."""
    outcomes = asyncio.get_running_loop().create_future()
    paths.keys.write_keys = mock.Mock(return_value=outcomes)
    client, other = await connect(paths.short), await connect(paths.normal)
    client.send(encode_request("PUT", "/v1/kv/x", b"v"))
    await wait_until(lambda: paths.keys.write_keys.called, "the write")
    client.send(encode_request("GET", "/v1/kv/a?raw"))
    following = asyncio.create_task(paths.short.stop() if stops else asyncio.sleep(0))
    for _ in range(10):
        await other.request("GET", "/v1/kv/a")
    outcomes.set_result([True])
    assert (await client.receive()).text == "true"
    assert stops or (await client.receive()).text == "1"
    await following
    client.writer.close()
    other.writer.close()


@pytest.mark.parametrize(("in_progress", "limit", "is_queued"), [(7, 3600, False), (8, 3600, True), (8, 0.01, False)])
async def test_write_queues_only_behind_a_large_group_and_not_for_long(
    paths: Paths, monkeypatch: pytest.MonkeyPatch, in_progress: int, limit: float, is_queued: bool
) -> None:
    monkeypatch.setattr("discovery.tasks.group_commit._MAX_QUEUE_SECONDS", limit)
    first, second = (asyncio.get_running_loop().create_future() for _ in range(2))
    write_keys = paths.keys.write_keys = mock.Mock(side_effect=[first, second])
    reader, *writers = [await connect(paths.short) for _ in range(in_progress + 2)]
    await writers[-1].request("GET", "/v1/kv/a")
    for client in writers[1:]:
        client.send(encode_request("PUT", "/v1/kv/x", b"v"))
    await wait_until(lambda: write_keys.called, "the first group")
    writers[0].send(encode_request("PUT", "/v1/kv/y", b"v"))
    for _ in range(10):
        await reader.request("GET", "/v1/kv/a")
    await wait_until(lambda: write_keys.call_count == (1 if is_queued else 2), "the expected number of groups")
    first.set_result([True] * in_progress)
    second.set_result([True])
    assert {(await client.receive()).text for client in writers} == {"true"}
    for client in (reader, *writers):
        client.writer.close()
