"""Connections: what they reject, their deadlines, and requests that are processed in different ways on one connection."""

import asyncio
import gc
import logging
import socket
import ssl
import sys
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from discovery.http.connection import base
from discovery.http.connection import connection as connection_module
from discovery.http.endpoints import kv
from discovery.http.options import HttpOptions
from discovery.http.request.parser import ChunkedBody
from discovery.http.response.reply import Reply
from discovery.model.rpc import methods
from discovery.model.rpc.requests import ChangesReply
from discovery.transport.listeners.options import Listener
from tests.framework.certificates import Ca
from tests.framework.waiting import wait_until
from tests.unit.http.conftest import GET, LEADER, ApiHarness, Client, encode_request

SECRET = "marker-7f3a"


def keys_written(api: ApiHarness) -> list[str]:
    return [request.dir_ent.key for method, request in api.delegate.calls if method == methods.KVS_APPLY]


# --- Requests that Go's server accepts -------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["Content-Type", "User-Agent", "Accept", "ETag", "Authorization", "X-Consul-Token"])
@pytest.mark.parametrize(("query", "size"), [("", 1), ("?flags=1", 1), ("", 200_000)], ids=["fast", "handler", "aiohttp"])
async def test_repeated_header_is_accepted_and_first_token_counts(api: ApiHarness, name: str, query: str, size: int) -> None:
    client = await api.connect()
    head = f"PUT /v1/kv/a{query} HTTP/1.1\r\nHost: a\r\n{name}: Bearer 1\r\n{name}: Bearer 2\r\nContent-Length: {size}\r\n\r\n"
    client.send(head.encode() + b"x" * size)
    assert (await client.receive()).status == 200
    tokens = [request.token for method, request in api.delegate.calls if method == methods.KVS_APPLY]
    assert tokens == [{"Authorization": "1", "X-Consul-Token": "Bearer 1"}.get(name, "")]


async def test_target_may_contain_unescaped_utf8(api: ApiHarness) -> None:
    client = await api.connect()
    client.send("PUT /v1/kv/größe?note=ä HTTP/1.1\r\nHost: a\r\n\r\n".encode())
    assert (await client.receive()).status == 200
    assert keys_written(api) == ["größe"]


# --- Malformed requests ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("separator", ["\n", "\r", "\0", "\r\n ", "\x0b", "\r\r\n", "\n\r"])
async def test_hidden_header_does_not_smuggle_a_request(api: ApiHarness, separator: str) -> None:
    """A proxy that takes `separator` for the end of a line would see one request where this server must not see two."""
    inner = encode_request("PUT", "/v1/kv/smuggled", b"pwn")
    size = b"%x\r\n" % len(inner)
    head = f"PUT /v1/kv/front HTTP/1.1\r\nHost: a{separator}Transfer-Encoding: chunked\r\nContent-Length: {len(size)}\r\n\r\n"
    client = await api.connect()
    client.send(head.encode() + size)
    await asyncio.sleep(0)
    client.send(inner + b"\r\n0\r\n\r\n")
    assert (await client.receive()).status == 400
    assert await client.is_closed()
    assert keys_written(api) == []


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n", 400),
        (b"PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nOrigin: http://a\r\nOrigin: http://b\r\n\r\n", 400),
        (b"PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nContent-Length: 1\r\n\r\nx", 400),
        (b"PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\nx", 400),
        (b"PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n", 400),
        (b"PUT /v1/kv/a HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", 400),
        (b"PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\nx\r\n", 400),
        (b"GET /v1/kv/a HTTP/1.0\n\n", 400),
        (b"PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nContent-Length: 1\n\nx", 400),
        (b"GET /v1/kv/a HTTP/1.1\nHost: a\n\r\n", 400),
        (b"GET / HTTP/2.0\r\nHost: a\r\n\r\n", 400),
        (b"GET /\r\nHost: a\r\n\r\n", 400),
        (b"GET /v1/kv/a\nHost: HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        (b"GET * HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        (b"OPTIONS */v1/kv/a HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        (b"PUT *?a=://a/v1/kv/a HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        (b"GET http://[/v1/kv/a HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        (b"GET http://[1]/v1/kv/a HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        (b"GET http://[::1]a/v1/kv/a HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        (b"GET http://a:65536/v1/kv/a HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        (b"GET http://a:x/v1/kv/a HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        (b"GET http:///v1/kv/a HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        (b"CONNECT a:1 HTTP/1.1\r\nHost: a\r\n\r\n", 405),
        (b"GET /" + b"a" * 70_000 + b" HTTP/1.1\r\nHost: a\r\n\r\n", 414),
        (b"GET / HTTP/1.1\r\nHost: a\r\nX: " + b"a" * 70_000 + b"\r\n\r\n", 431),
        (b"GET / HTTP/1.1\r\nHost: a\r\n" + b"X: a\r\n" * 130 + b"\r\n", 431),
        (b"GET / HTTP/1.1\r\nHost: a\r\nX: " + b"a" * 300_000, 431),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", 400),
    ],
)
async def test_malformed_request_is_refused_and_closes_connection(api: ApiHarness, data: bytes, status: int) -> None:
    client = await api.connect()
    client.send(data)
    response = await client.receive()
    assert (response.status, response.headers["Connection"]) == (status, "close")
    assert await client.is_closed()


@pytest.mark.parametrize(("query", "size"), [("", 1), ("?flags=1", 1), ("", 200_000)], ids=["fast", "handler", "aiohttp"])
async def test_host_may_have_only_the_characters_that_go_accepts(api: ApiHarness, query: str, size: int) -> None:
    async def put(host: bytes) -> int:
        client = await api.connect()
        client.send(b"PUT /v1/kv/a%b HTTP/1.1\r\nHost: %b\r\nContent-Length: %d\r\n\r\n" % (query.encode(), host, size))
        client.send(b"x" * size)
        return (await client.receive()).status

    valid = (b"", b"Agent_1.test:8500", b"[fe80::1%25eth0]:8500", b"%2Frun%2Fagent.sock", b"!$&'()*+,;=~-")
    for host in valid:
        assert await put(host) == 200, host
    for character in (*(bytes([byte]) for byte in b'\x85\xa0\xff \t"#/<>?@\\^`{|}'), "\u2028".encode(), "ä".encode()):
        assert await put(b"a%bb" % character) == 400, character
    assert len(keys_written(api)) == len(valid)


@pytest.mark.parametrize(
    "data",
    [
        f"GET /v1/kv/a?token={SECRET} x HTTP/1.1\r\nHost: a\r\n\r\n",
        f"GET http:///v1/kv/a?token={SECRET} HTTP/1.1\r\nHost: a\r\n\r\n",
        f"GET /v1/kv/a HTTP/1.1\r\nHost: a\r\nX-Consul-Token: {SECRET}\0\r\n\r\n",
        f"GET /v1/kv/a HTTP/1.1\r\nX-Consul-Token {SECRET}\r\n\r\n",
        f"GET /v1/kv/a HTTP/1.1\r\nX-Consul-Token: {SECRET}\r\n\r\n",
        f"GET /v1/kv/a HTTP/1.1\r\nHost: a\r\nSec-WebSocket-Key1: {SECRET}\r\n\r\n",
        f"{SECRET} / HTTP/1.1\r\n\r\n",
        f"PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n{SECRET}\r\n",
        f"PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nContent-Length: {SECRET}\r\n\r\n",
    ],
)
async def test_malformed_request_is_logged_without_its_content(
    api: ApiHarness, caplog: pytest.LogCaptureFixture, data: str
) -> None:
    with caplog.at_level(logging.DEBUG):
        client = await api.connect()
        client.send(data.encode())
        response = await client.receive()
    assert SECRET not in caplog.text + response.text
    assert SECRET not in "".join(str(vars(record)) for record in caplog.records)


async def test_other_callbacks_run_between_many_pipelined_requests() -> None:
    api = ApiHarness(HttpOptions(response_cache_entries=0))
    await api.start()
    count, answered = 2000, [0]
    client, request = await api.connect(), encode_request("GET", "/v1/kv/a")

    async def record_progress() -> None:
        while answered[-1] < count:
            answered.append(len(api.delegate.calls))
            await asyncio.sleep(0)

    client.send(request * count)
    await record_progress()
    assert max(after - before for before, after in pairwise(answered)) <= connection_module._MAX_BATCH_BYTES // len(request) + 2
    assert [(await client.receive()).status for _ in range(count)] == [404] * count
    await api.stop()


async def test_valid_requests_before_malformed_one_are_answered(api: ApiHarness) -> None:
    client = await api.connect()
    client.send(LEADER + encode_request("PUT", "/v1/kv/a", b"x") + b"GET\0/ HTTP/1.1\r\n\r\n" + LEADER)
    assert [(await client.receive()).status for _ in range(3)] == [200, 200, 400]
    assert await client.is_closed()


async def test_refused_client_can_finish_its_request(api: ApiHarness) -> None:
    """If the server closed the connection at once, the client would get a reset instead of the response."""
    client = await api.connect()
    client.send(encode_request("PUT", "/v1/kv/a", b"", {"Content-Length": "2000000", "Bad\0": "x"}))
    await asyncio.sleep(0.01)
    for _ in range(20):
        client.send(b"x" * 100_000)
        await client.writer.drain()
    assert (await client.receive()).status == 400


# --- Deadlines -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("data", [b"G", GET[:-2], LEADER + GET[:20], encode_request("PUT", "/v1/kv/a", b"x") + b"PUT "])
async def test_head_must_arrive_in_time(api: ApiHarness, monkeypatch: pytest.MonkeyPatch, data: bytes) -> None:
    monkeypatch.setattr(base, "HEAD_TIMEOUT_SECONDS", 0.1)
    client = await api.connect()
    client.send(data)
    statuses = [(await client.receive()).status for _ in range(data.count(b"\r\n\r\n") + 1)]
    assert statuses[-1] == 408
    assert await client.is_closed()


async def test_slow_bytes_do_not_extend_the_deadline_for_the_head(api: ApiHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base, "HEAD_TIMEOUT_SECONDS", 0.1)
    client = await api.connect()
    response = asyncio.create_task(client.receive())
    client.send(b"GET /v1/kv/")
    while not response.done():
        client.send(b"a")
        await asyncio.sleep(0.01)
    assert response.result().status == 408


@pytest.mark.parametrize("size", [10, 400_000])
async def test_body_must_keep_arriving(api: ApiHarness, monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    monkeypatch.setattr(base, "BODY_TIMEOUT_SECONDS", 0.1)
    client = await api.connect()
    client.send(encode_request("PUT", "/v1/txn", b"", {"Content-Length": str(size)}) + b"[")
    assert (await client.receive()).status == 408
    assert await client.is_closed()
    assert api.delegate.calls == []


@pytest.mark.parametrize("requests", [0, 1])
async def test_idle_connection_is_closed(api: ApiHarness, monkeypatch: pytest.MonkeyPatch, requests: int) -> None:
    monkeypatch.setattr(base, "IDLE_TIMEOUT_SECONDS" if requests else "FIRST_REQUEST_TIMEOUT_SECONDS", 0.1)
    client = await api.connect()
    for _ in range(requests):
        assert (await client.request("GET", "/v1/status/leader")).status == 200
    assert await client.is_closed()


# --- Different requests on one connection ----------------------------------------------------------------------------


async def test_all_kinds_of_requests_alternate_on_one_connection(api: ApiHarness) -> None:
    client = await api.connect()
    chunked = (
        encode_request("PUT", "/v1/kv/c", b"", {"Transfer-Encoding": "chunked"})
        + b"3\r\n\r\n\r\r\n2;x=y\r\n\n!\r\n0\r\nA: b\r\n\r\n"
    )
    long = encode_request("PUT", "/v1/kv/l", b"l" * 200_000)
    small = encode_request("PUT", "/v1/kv/s", b"s")
    upgrade = encode_request("PUT", "/v1/kv/u", b"u", {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c"})
    requests = [GET, small, GET, chunked, GET, long, upgrade, GET, small, LEADER, GET, b"\r\n" + GET]
    for data in (b"".join(requests * 3), *requests):
        client.send(data)
    statuses = [(await client.receive()).status for _ in range(len(requests) * 4)]
    assert statuses == [200 if data.lstrip() != GET else 404 for data in requests] * 4
    assert keys_written(api) == ["s", "c", "l", "u", "s"] * 4
    assert {request.dir_ent.value for _, request in api.delegate.calls if hasattr(request, "dir_ent")} >= {b"\r\n\r\n!", b"u"}
    assert api.server.fastpath_hits > 4 * 5


async def test_body_with_many_empty_lines_is_decoded_in_steps(api: ApiHarness) -> None:
    value = b"\r\n" * 40_000
    data = b"%x\r\n%b\r\n0\r\n\r\n" % (len(value), value)
    body, position, parts = ChunkedBody(), 0, []
    while not body.is_complete:
        part, consumed = body.decode(data[position:])
        position += consumed
        parts.append(part)
    assert b"".join(parts) == value
    assert len(parts) > 10
    client = await api.connect()
    client.send(encode_request("PUT", "/v1/kv/a", b"", {"Transfer-Encoding": "chunked"}) + data + GET)
    assert [(await client.receive()).status for _ in range(2)] == [200, 404]
    assert [request.dir_ent.value for method, request in api.delegate.calls if method == methods.KVS_APPLY] == [value]


async def test_response_before_end_of_body_keeps_connection_usable(api: ApiHarness) -> None:
    client = await api.connect()
    client.send(encode_request("POST", "/v1/nothing", b"", {"Content-Length": "300000"}))
    assert (await client.receive()).status == 404
    client.send(b"x" * 300_000 + GET)
    assert (await client.receive()).status == 404
    assert (await client.request("GET", "/v1/status/leader")).status == 200


async def test_long_response_is_released_when_its_client_disconnects(api: ApiHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    body = bytes(16 << 20)
    monkeypatch.setattr(kv, "raw_query_reply", lambda *_args, **_options: Reply(parts=(body,)))
    references = sys.getrefcount(body)
    client = await api.connect()
    gc.disable()
    try:
        client.send(GET)
        await client.reader.readuntil(b"\r\n\r\n")
        assert sys.getrefcount(body) > references
        client.writer.transport.abort()
        async with asyncio.timeout(30):
            while sys.getrefcount(body) > references:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
    finally:
        gc.enable()


@pytest.mark.parametrize("path", ["/v1/kv/a", "/v1/snapshot"])
async def test_client_that_does_not_read_is_disconnected(
    api: ApiHarness, path: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    api.delegate.archive = bytes(64 << 20)
    monkeypatch.setattr(kv, "raw_query_reply", lambda *_args, **_options: Reply(parts=(api.delegate.archive,)))
    monkeypatch.setattr(base, "WRITE_TIMEOUT_SECONDS", 0.1)
    caplog.set_level(logging.INFO)
    client = await api.connect()
    client.send(encode_request("GET", path))
    await wait_until(lambda: "the client does not read its response" in caplog.text, "the end of the connection")
    with pytest.raises((asyncio.IncompleteReadError, ConnectionResetError)):
        await client.receive()


async def test_stream_ends_with_its_client(api: ApiHarness) -> None:
    ended = asyncio.Event()

    async def wait_for_changes() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    replies = iter([ChangesReply(index=7), wait_for_changes()])
    api.delegate.replies[methods.INTERNAL_CHANGES] = lambda _request: next(replies)
    client = await api.connect()
    await client.request("GET", "/v1/kv/a")
    client.send(encode_request("GET", "/v1/events/stream"))
    head = await client.reader.readuntil(b"\r\n\r\n")
    assert b"Transfer-Encoding: chunked" in head
    assert b"event: ready" in await client.reader.readuntil(b"\n\n")
    client.writer.close()
    await asyncio.wait_for(ended.wait(), 30)


async def test_connections_inherit_tcp_keep_alive(api: ApiHarness) -> None:
    client = await api.connect()
    await client.request("GET", "/v1/status/leader")
    assert api.server._connections is not None
    (connection,) = api.server._connections.connections
    accepted = connection._transport.get_extra_info("socket")
    assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    if sys.platform == "linux":
        options = (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
        idle, interval, count = (accepted.getsockopt(socket.IPPROTO_TCP, option) for option in options)
        assert idle + interval * count == 150


async def test_https_connection_serves_all_kinds_of_requests(api: ApiHarness, tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    server_context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server_context.load_cert_chain(*ca.issue("server"))
    client_context = ca.create_context()
    await api.server.start([Listener(host="127.0.0.1", tls_context=lambda: server_context)])
    client = Client(*await asyncio.open_connection(*api.server.addresses[1], ssl=client_context))
    for _ in range(2):
        assert (await client.request("GET", "/v1/kv/a")).status == 404
        assert (await client.request("PUT", "/v1/kv/a", b"x" * 100_000)).text == "true"
        assert (await client.request("GET", "/v1/status/leader")).status == 200
    client.send(b"\0\r\n\r\n")
    assert (await client.receive()).status == 400
    client.writer.close()


async def test_disconnection_before_handler_starts_leaves_no_coroutine(api: ApiHarness, recwarn: pytest.WarningsRecorder) -> None:
    await api.connect()
    factory = api.server._connections
    assert factory is not None
    await wait_until(lambda: factory.connections, "the connection")
    [connection] = factory.connections
    # The loop then reports the lost connection before it starts the request's task.
    asyncio.get_running_loop().call_soon(connection.data_received, LEADER)
    connection._transport.abort()
    await wait_until(lambda: not factory.connections and not factory.tasks, "the request to be cancelled")
    gc.collect()
    assert [str(each.message) for each in recwarn if "never awaited" in str(each.message)] == []


@pytest.mark.parametrize("iterations", range(4))
async def test_handler_that_ends_just_after_a_refusal_sends_no_second_response(
    api: ApiHarness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, iterations: int
) -> None:
    waiting: list[connection_module.Connection] = []
    may_end = asyncio.Event()
    respond = connection_module.Connection._respond

    async def respond_later(connection: connection_module.Connection, *arguments: Any) -> bool:
        waiting.append(connection)
        await may_end.wait()
        return await respond(connection, *arguments)

    monkeypatch.setattr(connection_module.Connection, "_respond", respond_later)
    client = await api.connect()
    client.send(encode_request("PUT", "/v1/unknown", b"", {"Transfer-Encoding": "chunked"}) + b"30000\r\n" + bytes(0x30000))
    await wait_until(lambda: waiting, "the handler to start")
    may_end.set()
    for _ in range(iterations):
        await asyncio.sleep(0)
    waiting[0]._refuse(429, "rejected")
    assert (await client.receive()).status in (404, 429)
    assert await client.is_closed()
    assert [record for record in caplog.records if record.exc_info] == []
