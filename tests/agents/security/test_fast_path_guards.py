"""Limits, blocked endpoints and the audit log have the same effect with and without the fast path, on one real server."""

import asyncio
import itertools
import json
import logging
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from discovery.__main__ import load_schema
from discovery.acl.settings import AccessOptions
from discovery.base.rate_limit import ClientRateLimit
from discovery.config.audit import AuditSink
from discovery.daemon.audit import AuditFiles
from discovery.http.audit import WriteRecord
from discovery.http.options import HttpOptions
from discovery.http.server import HttpServer
from discovery.model.settings import sections
from discovery.server.request_limits import LimitedDelegate, RequestLimits
from discovery.tasks import runtime
from discovery.tasks.runtime import Runtime, use_runtime
from discovery.telemetry import Counter
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport.listeners.options import Listener
from tests.agents.security.helpers import read_audit
from tests.framework.agents import HTTP_PORT, run_agent
from tests.framework.server_rig import Node, start_cluster
from tests.framework.virtual.event_loop import ManualClock, in_virtual_time
from tests.framework.waiting import wait_until
from tests.unit.http.conftest import Client, Response, encode_request
from tests.unit.http.fakes import FakeAgent, FakeMetrics, FakeServices
from tests.unit.http.identities import FakeIdentities

WRITE = 'key_prefix "" { policy = "write" }'
KEYS = (
    "open", "missing", "long", "secret/a", "secret", "%73ecret/a", "secret%2Fa", "secret//a", "open/../secret/a", "./secret/a",
    "/secret/a", "Secret/a",
)  # fmt: skip
BLOCKED = HttpOptions(block_endpoints=("/v1/kv/secret/", "/v1/catalog/"))


def limit(mode: str, rate: float) -> HttpOptions:
    return HttpOptions(limits=sections.Limits(request_limits=sections.RequestLimits(mode=mode, read_rate=rate, write_rate=rate)))


class Side:
    """HTTP server with its own limits and audit log."""

    def __init__(self, node: Node, options: HttpOptions, *, is_fast: bool, is_audited: bool) -> None:
        self.lines: list[str] = []
        self.write: WriteRecord = self.lines.append
        self.exceeded = Counter()
        self.keys = mock.Mock(wraps=node.server.direct_keys, key_router=None)
        self.identities = FakeIdentities(one=WRITE, two=WRITE)
        # The limits get no new tokens.
        with use_runtime(Runtime(clock=ManualClock())):
            self.limits = RequestLimits(options.limits.request_limits, self.exceeded, logging.getLogger("test"))
        self.clients: list[Client] = []
        self.http = HttpServer(
            load_schema(),
            LimitedDelegate(node.server, self.limits),
            FakeServices(),
            FakeAgent(),
            FakeMetrics(),
            options if is_fast else replace(options, response_cache_entries=0),
            identities=self.identities,
            direct_keys=self.keys if is_fast else None,
            request_limit=self.limits,
            write_audit_event=(lambda line: self.write(line)) if is_audited else None,
            access=AccessOptions(),
        )

    async def send(self, request: bytes) -> Client:
        self.clients.append(Client(*await asyncio.open_connection(*self.http.addresses[0])))
        self.clients[-1].send(request)
        return self.clients[-1]

    def read_events(self) -> list[tuple[Any, ...]]:
        payloads = [json.loads(line)["payload"] for line in self.lines]
        return [(each["auth"]["accessor_id"], each["response"]["status"], each["request"], each["auth"]) for each in payloads]


class Paths:
    """The same configuration with and without the fast path."""

    def __init__(self, node: Node, options: HttpOptions, *, is_audited: bool) -> None:
        self.node = node
        self.sides = self.fast, self.normal = [Side(node, options, is_fast=each, is_audited=is_audited) for each in (True, False)]
        self.count = 0

    async def compare(self, method: str, target: str, body: bytes = b"", **headers: str) -> Response:
        """Send a request on the first connection of both servers, and return their common response."""
        responses = [await side.clients[0].request(method, target, body, **headers) for side in self.sides]
        for response in responses:
            del response.headers["Date"]
        assert responses[0] == responses[1], (method, target, headers)
        assert len(self.fast.lines) == len(self.normal.lines)
        self.count += 1
        return responses[0]

    async def watch(self, key: str, tokens: list[str]) -> list[Client]:
        """Start a blocking query for each token on both servers, and wait until all of them wait."""
        target = f"/v1/kv/{key}?flags"
        index = (await self.compare("GET", target, X_Consul_Token="one")).headers["X-Consul-Index"]
        requests = [encode_request("GET", f"{target}&index={index}", b"", {"X-Consul-Token": token}) for token in tokens]
        clients = [await side.send(request) for side in self.sides for request in requests]
        waiting = self.node.server.blocking_queries
        await wait_until(lambda: self.fast.http.blocking_queries == waiting.waiting == len(tokens), "the blocking queries")
        return clients


Start = Callable[..., Awaitable[Paths]]


@pytest.fixture
async def start(tmp_path: Path) -> AsyncIterator[Start]:
    sides: list[Side] = []
    async with start_cluster(tmp_path, 1) as cluster:
        node = await cluster.leader()
        for key, value in {"open": b"1", "secret/a": b"classified", "long": bytes(10_000)}.items():
            await node.put(key, value)

        async def start(options: HttpOptions, *, is_audited: bool = True) -> Paths:
            paths = Paths(node, options, is_audited=is_audited)
            sides.extend(paths.sides)
            for side in paths.sides:
                await side.http.start([Listener(host="127.0.0.1")])
                await side.send(b"")
            return paths

        yield start
        for side in sides:
            for client in side.clients:
                client.writer.close()
            await side.http.stop()


@pytest.mark.parametrize(
    ("options", "is_audited", "refusals"),
    [
        (HttpOptions(), True, set()),
        (BLOCKED, False, {403}),
        (BLOCKED, True, {403}),
        (HttpOptions(allow_write_http_from=("10.0.0.0/8",)), True, {403}),
        (HttpOptions(allow_write_http_from=("127.0.0.0/8",)), False, set()),
        (limit("enforcing", 4), False, {429, 503}),
        (limit("enforcing", 4), True, {429, 503}),
        (limit("permissive", 4), True, set()),
        (HttpOptions(limits=sections.Limits(client_request_rate=1e6)), True, set()),
    ],
)
async def test_all_paths_agree(start: Start, options: HttpOptions, is_audited: bool, refusals: set[int]) -> None:
    paths, statuses = await start(options, is_audited=is_audited), set()
    for method, key, query in itertools.product(("GET", "PUT", "DELETE"), KEYS, ("", "?consistent&token=two")):
        for _ in range(3 if method == "GET" else 1):
            response = await paths.compare(method, f"/v1/kv/{key}{query}", b"v" * (method == "PUT"), X_Consul_Token="one")
            statuses.add(response.status)
            assert options is not BLOCKED or key not in ("secret/a", "%73ecret/a", "secret%2Fa") or response.status == 403
    await paths.compare("PUT", "/v1/kv/open", bytes(100_000), X_Consul_Token="one")
    assert statuses & {403, 429, 503} == refusals
    assert paths.fast.exceeded.count == paths.normal.exceeded.count
    assert paths.fast.read_events() == paths.normal.read_events()
    assert len(paths.fast.lines) == paths.count * is_audited
    assert paths.fast.http.fastpath_hits
    assert paths.fast.keys.read_keys.called
    assert paths.fast.keys.write_keys.called == (options.allow_write_http_from != ("10.0.0.0/8",))


async def test_shared_blocking_queries_are_counted_and_recorded_once_each(start: Start) -> None:
    paths = await start(limit("permissive", 0))
    clients = await paths.watch("open", ["one", "two", "two"])
    await paths.node.put("open", b"2")
    assert {(await client.receive()).status for client in clients} == {200}
    # One of the four requests is within the limit.
    assert paths.fast.exceeded.count == paths.normal.exceeded.count == 3
    assert sorted(paths.fast.read_events(), key=str) == sorted(paths.normal.read_events(), key=str)
    assert sorted(event[0] for event in paths.fast.read_events()) == ["one", "one", "two", "two"]


async def test_abandoned_query_is_recorded_with_its_deleted_token(start: Start) -> None:
    paths = await start(HttpOptions())
    for client, side in zip(await paths.watch("open", ["two"]), paths.sides, strict=True):
        del side.identities.rules["two"]
        client.writer.close()
    await wait_until(lambda: len(paths.fast.lines) == len(paths.normal.lines) == 2, "the events")
    assert paths.fast.read_events() == paths.normal.read_events()
    assert paths.fast.read_events()[1][:2] == ("two", "0")


async def test_query_that_waits_during_a_reload_does_not_open_a_blocked_endpoint(start: Start) -> None:
    paths = await start(HttpOptions())
    clients = await paths.watch("secret/a", ["one"])
    for side in paths.sides:
        side.http.reconfigure(BLOCKED)
    await paths.node.put("secret/a", b"2")
    assert [(await client.receive()).status for client in clients] == [403, 403]
    assert (await paths.compare("GET", "/v1/kv/secret/a?flags", X_Consul_Token="one")).status == 403


@pytest.mark.parametrize("headers", [{"X_Consul_Token": "unknown"}, {"User_Agent": "\udcff"}])
async def test_hostile_request_is_recorded(start: Start, headers: dict[str, str]) -> None:
    paths = await start(HttpOptions())
    for _ in range(3):
        await paths.compare("GET", "/v1/kv/open", b"", **headers)
    assert paths.fast.read_events() == paths.normal.read_events()
    assert len(paths.fast.lines) == 3


async def test_client_rate_counts_each_request_once_and_its_refusal_is_recorded(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = ("open", "missing", "long", "long", "long", "open")
    waits = [wait for wait in (0, 0, 0, 0, 0, 0.001, None) for _ in range(2)]
    monkeypatch.setattr(ClientRateLimit, "reserve", mock.Mock(side_effect=waits))
    paths = await start(HttpOptions(limits=sections.Limits(client_request_rate=1)))
    statuses = [(await paths.compare("GET", f"/v1/kv/{key}", X_Consul_Token="one")).status for key in (*keys, "open")]
    assert statuses == [200, 404, 200, 200, 200, 200, 429]
    assert [event[:2] for event in paths.fast.read_events()] == [("one", str(status)) for status in statuses]


async def test_full_disk_loses_events_but_no_responses(start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    paths, log = await start(HttpOptions()), mock.Mock(RateLimitedLog)
    open_full_disk = Path("/dev/full").open
    monkeypatch.setattr("discovery.telemetry.log_outputs._open_log", lambda *_: open_full_disk("w"))
    monkeypatch.setattr("discovery.daemon.audit._limited_log", log)
    files = AuditFiles()
    await files.open([AuditSink(path=str(tmp_path / "audit.json"))])
    paths.fast.write = paths.normal.write = files.write
    for method, key in (("PUT", "a"), ("GET", "open"), *[("GET", "long")] * 3):
        assert (await paths.compare(method, f"/v1/kv/{key}", X_Consul_Token="one")).status == 200
    await files.close()
    assert log.error.call_count == files.count_lost_records() == 2 * paths.count


def hold_records(side: Side) -> asyncio.Queue[asyncio.Future[None]]:
    """Return a queue with a future for each further audit record, which the test must complete."""
    records: asyncio.Queue[asyncio.Future[None]] = asyncio.Queue()

    def write(_line: str) -> asyncio.Future[None]:
        records.put_nowait(record := asyncio.get_running_loop().create_future())
        return record

    side.write = write
    return records


async def receive_after_record(client: Client, records: asyncio.Queue[asyncio.Future[None]]) -> Response:
    response = asyncio.ensure_future(client.receive())
    record = await records.get()
    for _ in range(20):
        await asyncio.sleep(0)
    assert not response.done()
    assert records.empty()
    record.set_result(None)
    return await response


@pytest.mark.parametrize("is_pipelined", [False, True])
async def test_every_path_responds_only_after_its_record(start: Start, is_pipelined: bool) -> None:
    cases = [*[("GET", "long", 0, 200), ("GET", "missing", 0, 404)] * 4, ("PUT", "a", 1, 200), ("PUT", "a", 100_000, 200)]
    requests = [encode_request(method, f"/v1/kv/{key}", bytes(size), {"X-Consul-Token": "one"}) for method, key, size, _ in cases]
    requests.append(b"PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\ninvalid\r\n")
    for side in (await start(HttpOptions())).sides:
        records = hold_records(side)
        client = await side.send(b"".join(requests) if is_pipelined else b"")
        for request, status in zip(requests, [*(case[-1] for case in cases), 400], strict=True):
            if not is_pipelined:
                client.send(request)
            assert (await receive_after_record(client, records)).status == status


async def test_half_closed_client_gets_the_response_after_its_record(start: Start) -> None:
    for side in (await start(HttpOptions())).sides:
        records = hold_records(side)
        for _ in range(4):
            client = await side.send(encode_request("GET", "/v1/kv/long", b"", {"X-Consul-Token": "one"}))
            records.put_nowait(await records.get())
            client.writer.write_eof()
            assert (await receive_after_record(client, records)).status == 200


async def test_write_during_the_wait_for_a_record_is_not_hidden_by_the_cache(start: Start) -> None:
    paths = await start(HttpOptions())
    records = hold_records(paths.fast)
    for value in range(1, 6):
        client = await paths.fast.send(encode_request("GET", "/v1/kv/open?raw&flags", b"", {"X-Consul-Token": "one"}))
        record = await records.get()
        await paths.node.put("open", b"%d" % (value + 1))
        record.set_result(None)
        assert (await client.receive()).body == b"%d" % value


@in_virtual_time
async def test_only_the_first_response_waits_for_a_stalled_sink(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    resumed = threading.Event()

    def hang(*_: object) -> Iterator[object]:
        resumed.wait()
        return iter(())

    monkeypatch.setattr("discovery.telemetry.log_outputs.LogFile.write", hang)
    monkeypatch.setattr(runtime.current(), "has_log_threads", True)
    files = AuditFiles()
    await files.open([AuditSink(path=str(tmp_path / "audit.json"))])
    try:
        started = runtime.monotonic()
        record = files.write("first")
        assert record is not None
        await record
        assert 0.9 < runtime.monotonic() - started <= 1
        assert files.write("second") is None
    finally:
        resumed.set()
        await files.close()


@pytest.mark.processes("real clock")
def test_client_agent_blocks_and_records_forwarded_requests(tmp_path: Path) -> None:
    settings = '-hcl=audit { enabled = true } http_config { block_endpoints = ["/v1/kv/secret"] }'
    requests = [("PUT", "a", 200), ("GET", "a", 200), ("GET", "b", 404), ("PUT", "secret", 403), ("GET", "secret", 403)] * 2
    with (
        run_agent(tmp_path, "server", "-dev") as server,
        run_agent(tmp_path, "client", f"-retry-join={server.address}", settings) as client,
    ):
        asyncio.run(send_requests(client.address, requests))
        events = [json.loads(line)["payload"] for line in read_audit(client).splitlines() if "/v1/kv/" in line]
    found = [(each["request"]["operation"], each["request"]["endpoint"], each["response"]["status"]) for each in events]
    assert found == [(method, f"/v1/kv/{key}", str(status)) for method, key, status in requests]


async def send_requests(address: str, requests: list[tuple[str, str, int]]) -> None:
    client = Client(*await asyncio.open_connection(address, HTTP_PORT))
    for method, key, status in requests:
        assert (await client.request(method, f"/v1/kv/{key}", b"v" * (method == "PUT"))).status == status
    client.writer.close()
