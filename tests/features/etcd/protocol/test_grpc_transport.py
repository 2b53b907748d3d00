"""The gRPC transport on real sockets, with grpcio and with raw frames."""

import asyncio
import gzip
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from typing import Any, cast
from unittest.mock import Mock

import grpc
import pytest

from discovery.features.etcd.api.options import EtcdOptions
from discovery.tasks.request_budget import get_request_budget
from discovery.transport.grpc.calls import Call, Metadata
from discovery.transport.grpc.connection import GrpcConnection
from discovery.transport.grpc.options import GrpcOptions
from discovery.transport.grpc.server import Connections
from discovery.transport.listeners.tls_listener import _PLAIN_BYTES
from discovery.wire.grpc import MESSAGE_PREFIX
from discovery.wire.http2 import frames
from discovery.wire.http2.frames import encode_frame
from discovery.wire.http2.headers import encode_header
from tests.features.etcd.configuration.samples import HANDSHAKE
from tests.features.etcd.protocol.echo_service import EchoService

PING = encode_frame(frames.PING, 0, 0, bytes(8))


class EchoProtocol(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._transport.write(data)


class RawClient:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.write = reader, writer.write

    async def read_frame(self, kind: int) -> bytes:
        """Return the payload of the next frame of this type."""
        while True:
            length_and_kind, _, _ = frames.HEAD.unpack(await self.reader.readexactly(frames.HEAD_BYTES))
            payload = await self.reader.readexactly(length_and_kind >> 8)
            if length_and_kind & 0xFF == kind:
                return payload

    async def wait_for_close(self) -> None:
        with suppress(ConnectionError):
            await self.reader.read()


class Server(EchoService):
    async def start(self, stack: AsyncExitStack, options: EtcdOptions) -> Server:
        self._stack = stack
        self.connections = Connections(
            self.router, options.for_grpc(), options.create_quota(), EchoProtocol, find_refusal=lambda _: None
        )
        listener = await asyncio.get_running_loop().create_server(self.connections.accept, "127.0.0.1", 0)
        stack.callback(listener.close)
        stack.push_async_callback(self.connections.close)
        self._port = listener.sockets[0].getsockname()[1]
        channel = grpc.aio.insecure_channel(f"127.0.0.1:{self._port}", [("grpc.enable_http_proxy", 0)])
        self.channel = await stack.enter_async_context(channel)
        return self

    def call(self, method: str, request: bytes = b"", **options: Any) -> Any:
        return self.channel.unary_unary(f"/test/{method}")(request, **options)

    async def connect(self, data: bytes) -> RawClient:
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
        self._stack.callback(writer.transport.abort)
        writer.write(data)
        return RawClient(reader, writer)


Start = Callable[..., Awaitable[Server]]


@pytest.fixture
async def start() -> AsyncIterator[Start]:
    async with AsyncExitStack() as stack:
        yield lambda **options: Server().start(stack, EtcdOptions(requires_identity=False, **options))


@pytest.fixture
async def server(start: Start) -> Server:
    return await start()


def encode_call(stream_id: int, method: bytes, message: bytes = b"", timeout: bytes = b"1H", missing: int = 0) -> bytes:
    headers = {b":method": b"POST", b":path": b"/test/" + method, b"content-type": b"application/grpc", b"grpc-timeout": timeout}
    block = b"\x20" + b"".join(encode_header(*header) for header in headers.items())
    body = MESSAGE_PREFIX.pack(False, len(message) + missing) + message
    data = encode_frame(frames.DATA, 0 if missing else frames.END_STREAM, stream_id, body)
    return encode_frame(frames.HEADERS, frames.END_HEADERS, stream_id, block) + data


async def test_concurrent_calls_of_all_sizes(server: Server) -> None:
    requests = [os.urandom(size) for size in [16379, 16380, 65530, 65531, 2**21, *[300_000] * 40, *range(1000)]]
    assert await asyncio.gather(*(server.call("Echo", request, timeout=80) for request in requests)) == requests
    assert get_request_budget().used_bytes == _PLAIN_BYTES


@pytest.mark.parametrize("compression", [None, grpc.Compression.Gzip])
async def test_stream_continues_after_the_last_request(server: Server, compression: Any) -> None:
    requests = [b"x" * size for size in [0, 1, 500_000, 70_000, *[3000] * 100]]
    call = server.channel.stream_stream("/test/EchoAll")(iter(requests), compression=compression)
    assert [response async for response in call] == [*requests, b"end"]


async def test_errors_end_only_their_call(server: Server) -> None:
    for call, code, text in [
        (server.call("Fail", "100% wröng\n".encode()), "OUT_OF_RANGE", "100% wröng\n"),
        (server.call("Fail", b"\xff"), "INTERNAL", "see the log"),
        (server.call("Other"), "UNIMPLEMENTED", "unknown method Other for service test"),
        (server.call("Echo", bytes(2200008)), "RESOURCE_EXHAUSTED", "larger than max (2200008 vs. 2097152)"),
        (server.call("Echo", bytes(2**22), compression=grpc.Compression.Gzip), "RESOURCE_EXHAUSTED", "after decompression"),
    ]:
        assert (await call.code()).name == code
        assert text in await call.details()
    assert await server.channel.unary_unary("/grpc.health.v1.Health/Check")(b"") == b"\x08\x01"


async def test_metadata_and_cancellation_reach_the_handler(server: Server) -> None:
    token_for_two_frames = "t" * 20_000
    call = server.call("Wait", metadata=[("token", token_for_two_frames), ("hasleader", "true")])
    assert (await server.waiting.get()).metadata == Metadata(requires_leader=True, token=token_for_two_frames)
    call.cancel()
    await server.cancelled.wait()


async def test_server_enforces_the_deadline(server: Server) -> None:
    client = await server.connect(HANDSHAKE + encode_call(1, b"Wait", timeout=b"80m"))
    assert b"context deadline exceeded" in await client.read_frame(frames.HEADERS)
    await server.cancelled.wait()


async def test_stream_that_is_not_read_waits_and_blocks_no_other(server: Server) -> None:
    window = encode_frame(frames.WINDOW_UPDATE, 0, 0, (2**20).to_bytes(4))
    client = await server.connect(HANDSHAKE + window + encode_call(1, b"Repeat", bytes(1000)))
    await client.read_frame(frames.DATA)
    client.write(encode_call(3, b"Echo", b"other"))
    while b"other" not in await client.read_frame(frames.DATA):
        pass
    assert server.repeated_bytes < 200_000


async def test_many_cancelled_calls_do_not_end_the_connection(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.transport.grpc.connection.MAX_OVERHEAD_FRAMES", 600)
    started: list[Call] = []
    server.router.add_direct("/test/Hold", lambda _, call: started.append(call))
    calls = (encode_call(number, b"Hold") + encode_frame(frames.RST_STREAM, 0, number, bytes(4)) for number in range(1, 2000, 2))
    client = await server.connect(HANDSHAKE + b"".join(calls) + encode_call(2001, b"Echo", b"last"))
    assert (await client.read_frame(frames.DATA)).endswith(b"last")
    assert [call.has_ended for call in started] == [True] * 1000


@pytest.mark.parametrize("missing", [0, 1], ids=["unread responses", "incomplete requests"])
async def test_client_that_uses_most_memory_gives_way(server: Server, missing: int) -> None:
    get_request_budget().max_bytes = 2**20
    honest = server.call("Wait")
    waiting = await server.waiting.get()
    calls = (encode_call(number, b"Echo", bytes(16000), missing=missing) for number in range(1, 200, 2))
    client = await server.connect(HANDSHAKE + b"".join(calls))
    if missing:
        assert b"too many requests in flight" in await client.read_frame(frames.HEADERS)
        client.write(encode_call(201, b"Echo", b"last"))
        assert (await client.read_frame(frames.DATA)).endswith(b"last")
    else:
        await client.wait_for_close()
    waiting.respond(b"done")
    assert await honest == b"done"


async def test_compressed_requests_count_with_their_full_size_until_the_call_ends(server: Server) -> None:
    budget, held = get_request_budget(), list[Call]()
    budget.max_bytes = 2**22
    server.router.add_direct("/test/Hold", lambda _message, call: held.append(call))
    message = gzip.compress(bytes(2**20))

    def encode_calls(path: bytes) -> bytes:
        headers = {b":method": b"POST", b":path": path, b"content-type": b"application/grpc", b"grpc-encoding": b"gzip"}
        block = b"".join(encode_header(*header) for header in headers.items())
        return b"".join(
            encode_frame(frames.HEADERS, frames.END_HEADERS, number, block)
            + encode_frame(frames.DATA, frames.END_STREAM, number, MESSAGE_PREFIX.pack(True, len(message)) + message)
            for number in range(1, 20, 2)
        )

    server.router.add_direct("/test/Finish", lambda _message, call: call.respond(b""))
    finished = await server.connect(HANDSHAKE + encode_calls(b"/test/Finish"))
    for _ in range(10):
        await finished.read_frame(frames.DATA)
    assert not budget.rejections
    client = await server.connect(HANDSHAKE + encode_calls(b"/test/Hold"))
    for _ in range(7):
        assert b"too many requests in flight" in await client.read_frame(frames.HEADERS)
    assert sum(not call.has_ended for call in held) == 3


@pytest.mark.parametrize("message", [gzip.compress(bytes(2**22)), gzip.compress(bytes(2**21))[:-1]], ids=["large", "truncated"])
async def test_invalid_gzip_requests_are_processed_one_per_iteration(message: bytes) -> None:
    headers = {b":method": b"POST", b":path": b"/test/Echo", b"content-type": b"application/grpc", b"grpc-encoding": b"gzip"}
    block = b"".join(encode_header(*header) for header in headers.items())
    data = HANDSHAKE
    for number in range(1, 20, 2):
        data += encode_frame(frames.HEADERS, frames.END_HEADERS, number, block)
        data += encode_frame(frames.DATA, frames.END_STREAM, number, MESSAGE_PREFIX.pack(True, len(message)) + message)
    transport = Mock(asyncio.Transport, is_closing=lambda: False)
    connection = GrpcConnection(EchoService().router, EtcdOptions(requires_identity=False).for_grpc())
    connection.connection_made(transport)
    connection.data_received(data)
    connection.connection_lost(None)
    assert transport.write.call_args.args[0].count(b"grpc-status") == 1


@pytest.mark.usefixtures("steady_clock")
async def test_pings_are_limited_only_without_calls(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.transport.grpc.connection._PING_DELAY_SECONDS", 0.02)
    client = await server.connect(HANDSHAKE)
    for number in range(1, 40, 2):
        client.write(encode_call(number, b"Echo") + PING)
        await client.read_frame(frames.PING)
    client.write(PING * 5)
    assert (await client.read_frame(frames.GOAWAY)).endswith(b"too_many_pings")


async def test_only_one_of_the_frequent_pings_is_delayed(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.transport.grpc.connection._PING_DELAY_SECONDS", 600)
    client = await server.connect(HANDSHAKE)
    for number in (1, 3, 5):
        client.write(encode_call(number, b"Echo") + encode_frame(frames.PING, 0, 0, number.to_bytes(8)))
    assert [int.from_bytes(await client.read_frame(frames.PING)) for _ in range(2)] == [1, 5]


@pytest.mark.usefixtures("steady_clock")
async def test_client_that_ignores_a_ping_is_disconnected(start: Start) -> None:
    server = await start(grpc_keepalive_interval=0.05, grpc_keepalive_timeout=0.2)
    client = await server.connect(HANDSHAKE + encode_call(1, b"Wait"))
    await client.read_frame(frames.PING)
    await client.wait_for_close()
    await server.cancelled.wait()


@pytest.mark.parametrize("data", [b"", b"PR", frames.PREFACE])
async def test_unfinished_handshake_times_out(server: Server, monkeypatch: pytest.MonkeyPatch, data: bytes) -> None:
    for module in ("server", "connection"):
        monkeypatch.setattr(f"discovery.transport.grpc.{module}.HANDSHAKE_SECONDS", 0.05)
    await (await server.connect(data)).wait_for_close()


@pytest.mark.parametrize("limit", ["max_connections", "max_connections_per_client"])
async def test_http1_shares_the_port_and_its_limits(start: Start, limit: str) -> None:
    server = await start(**{limit: 1})
    client = await server.connect(b"P")
    await (await server.connect(HANDSHAKE)).wait_for_close()
    client.write(b"OST / HTTP/1.1\r\n")
    assert await client.reader.readline() == b"POST / HTTP/1.1\r\n"


async def test_shutdown_ends_streams_and_completes_unary_calls(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.transport.grpc.server._SHUTDOWN_SECONDS", 60)
    unary, stream = server.call("Wait"), server.channel.unary_stream("/grpc.health.v1.Health/Watch")(b"")
    await stream.read()
    waiting = await server.waiting.get()
    closing = asyncio.create_task(server.connections.close())
    assert await stream.code() == grpc.StatusCode.UNAVAILABLE
    waiting.respond(b"done")
    assert await unary == b"done"
    await closing


@pytest.mark.usefixtures("steady_clock")
async def test_idle_connection_is_closed_and_one_with_a_stream_is_not() -> None:
    closed: asyncio.Queue[bytes] = asyncio.Queue()
    connections = []
    for method in (b"Repeat", b"Echo"):
        connections.append(GrpcConnection(EchoService().router, GrpcOptions(idle_timeout=0.01)))
        close = Mock(side_effect=lambda method=method: closed.put_nowait(method))
        connections[-1].connection_made(Mock(asyncio.Transport, is_closing=lambda: False, close=close))
        connections[-1].data_received(HANDSHAKE + encode_call(1, method))
    assert await closed.get() == b"Echo"
    assert closed.empty()
    for connection in connections:
        connection.connection_lost(None)


async def test_long_tokens_count_in_the_memory_budget() -> None:
    headers = {b":method": b"POST", b":path": b"/test/Wait", b"content-type": b"application/grpc", b"x-consul-token": b"t" * 5000}
    block = b"".join(encode_header(*header) for header in headers.items())
    budget = get_request_budget()
    connection = GrpcConnection(EchoService().router, GrpcOptions())
    connection.connection_made(Mock(asyncio.Transport, is_closing=lambda: False))
    connection.data_received(HANDSHAKE + encode_frame(frames.HEADERS, frames.END_HEADERS, 1, block))
    assert budget.used_bytes > 5000
    connection.data_received(encode_frame(frames.RST_STREAM, 0, 1, bytes(4)))
    assert budget.used_bytes == 0
    connection.connection_lost(None)
