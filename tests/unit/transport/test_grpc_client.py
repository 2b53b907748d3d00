"""Tests of the gRPC client, against the agent's own server and against a hostile one."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from typing import Any

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import PingAckReceived, RequestReceived

from discovery.transport.grpc import client
from discovery.transport.grpc.calls import Call, Router
from discovery.transport.grpc.client import MAX_MESSAGE_BYTES, WINDOW_BYTES, ClientCall
from discovery.wire.grpc import MESSAGE_PREFIX, GrpcError, Status
from tests.framework.operations.grpc_calls import PATH, in_virtual_time, serve

HEAD = [(":status", "200"), ("content-type", "application/grpc")]


@asynccontextmanager
async def connect(create: Callable[[], asyncio.Protocol]) -> AsyncIterator[ClientCall]:
    loop = asyncio.get_running_loop()
    with closing(await loop.create_server(create, "127.0.0.1", 0)) as server, closing(ClientCall("server")) as call:
        await loop.create_connection(lambda: call, *server.sockets[0].getsockname())
        yield call
    await asyncio.sleep(0.1)


class HostileServer(asyncio.Protocol):
    """Server that runs `respond` when a call begins. Bytes that `respond` returns are sent without the checks of `h2`."""

    def __init__(self, respond: Callable[[H2Connection], bytes | None]) -> None:
        self._respond = respond
        self._h2 = H2Connection(H2Configuration(client_side=False))
        self._h2.initiate_connection()
        self.acknowledged_pings = 0

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        for event in self._h2.receive_data(data):
            self.acknowledged_pings += isinstance(event, PingAckReceived)
            if isinstance(event, RequestReceived):
                raw = self._respond(self._h2) or b""
                self.transport.write(self._h2.data_to_send() + raw)


def frame(kind: int, stream: int, payload: bytes, flags: int = 0) -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


def after_head(raw: bytes) -> Callable[[H2Connection], bytes]:
    def respond(h2: H2Connection) -> bytes:
        h2.send_headers(1, HEAD)
        return raw

    return respond


@in_virtual_time
async def test_stream_carries_the_largest_messages_in_both_directions() -> None:
    async def echo(call: Call) -> None:
        while (message := await call.receive()) is not None:
            call.send(message)

    (router := Router()).add_bidi_stream(PATH, echo)
    messages = [b"", bytes(range(256)) * (MAX_MESSAGE_BYTES // 256), b"last"]
    async with connect(serve(router)) as call:
        stream = call.open_stream(PATH)
        for message in messages:
            stream.send(message)
            await stream.drain()
        stream.end_requests()
        assert [await stream.receive() for _ in range(4)] == [*messages, None]


@in_virtual_time
async def test_server_must_wait_until_the_caller_receives() -> None:
    sent = 0

    async def flood(call: Call) -> None:
        nonlocal sent
        while sent < 4 * WINDOW_BYTES:
            call.send(bytes(2**16))
            sent += 2**16
            await call.drain()

    (router := Router()).add_bidi_stream(PATH, flood)
    async with connect(serve(router)) as call:
        stream = call.open_stream(PATH)
        await asyncio.sleep(10)
        assert WINDOW_BYTES <= sent < 1.5 * WINDOW_BYTES
        while await stream.receive() is not None:
            pass
        assert sent == 4 * WINDOW_BYTES


@in_virtual_time
async def test_messages_arrive_before_the_error_that_follows_them() -> None:
    async def refuse(call: Call) -> None:
        call.send(b"first")
        raise GrpcError(Status.FAILED_PRECONDITION, "not the \x1bleader: 100%")

    (router := Router()).add_bidi_stream(PATH, refuse)
    async with connect(serve(router)) as call:
        stream = call.open_stream(PATH)
        await stream.closed.wait()
        assert await stream.receive() == b"first"
        with pytest.raises(GrpcError, match=r"^not the leader: 100%$") as caught:
            await stream.receive()
        assert caught.value.status == Status.FAILED_PRECONDITION


@in_virtual_time
async def test_finish_delivers_the_last_request() -> None:
    received = []

    async def collect(call: Call) -> None:
        while (message := await call.receive()) is not None:
            received.append(message)

    (router := Router()).add_bidi_stream(PATH, collect)
    async with connect(serve(router)) as call:
        call.open_stream(PATH).send(bytes(200_000))
        await call.finish()
    assert received == [bytes(200_000)]


@in_virtual_time
async def test_unary_call_passes_its_token_and_returns_the_response() -> None:
    (router := Router()).add_direct(PATH, lambda request, call: call.respond(request + call.metadata.token.encode()))
    async with connect(serve(router)) as call:
        assert await call.call(PATH, b"a", timeout=5, token="b") == b"ab"


@in_virtual_time
async def test_requests_that_the_server_never_reads_end_the_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "MAX_UNSENT_BYTES", 2**20)
    async with connect(lambda: HostileServer(lambda _: None)) as call:
        stream = call.open_stream(PATH)
        for _ in range(3):
            stream.send(bytes(2**20))
        await stream.drain()
        with pytest.raises(GrpcError, match="does not read"):
            await stream.receive()


@in_virtual_time
async def test_flood_of_pings_is_read_slowly() -> None:
    ping = frame(6, 0, bytes(8))
    server = HostileServer(after_head(ping * 50_000))
    async with connect(lambda: server) as call:
        call.open_stream(PATH)
        await asyncio.sleep(1)
        assert 0 < server.acknowledged_pings * len(ping) < 6 * client.OVERHEAD_BYTES_PER_SECOND


ENDS: dict[str, tuple[Callable[[H2Connection], bytes | None], Status, str]] = {
    "silence": (lambda _: None, Status.DEADLINE_EXCEEDED, "within 30 s"),
    "huge": (after_head(frame(0, 1, MESSAGE_PREFIX.pack(False, MAX_MESSAGE_BYTES + 1))), Status.RESOURCE_EXHAUSTED, "at most"),
    "compressed": (after_head(frame(0, 1, MESSAGE_PREFIX.pack(True, 0))), Status.INTERNAL, "compressed"),
    "invalid-window": (after_head(frame(8, 0, (2**31 - 1).to_bytes(4))), Status.UNAVAILABLE, "violates"),
    "no-status": (after_head(frame(0, 1, b"", flags=1)), Status.UNAVAILABLE, "no status"),
    "proxy": (lambda h2: h2.send_headers(1, [(":status", "502")], end_stream=True), Status.UNAVAILABLE, "502"),
    "odd-status": (lambda h2: h2.send_headers(1, [*HEAD, ("grpc-status", "x")], end_stream=True), Status.UNKNOWN, "status 2"),
    "no-response": (lambda h2: h2.send_headers(1, [*HEAD, ("grpc-status", "0")], end_stream=True), Status.INTERNAL, "one"),
    "reset": (lambda h2: h2.reset_stream(1), Status.UNAVAILABLE, "without a status"),
    "go-away": (lambda h2: h2.close_connection(), Status.UNAVAILABLE, "closed"),
    "settings": (
        after_head(b"".join(frame(4, 0, bytes([0, 99, 0, 0, 0, 1])) for _ in range(1001))),
        Status.UNAVAILABLE,
        "too many settings",
    ),
}


@pytest.mark.parametrize("name", ENDS)
@in_virtual_time
async def test_call_to_a_hostile_server_ends_with_a_status(name: str) -> None:
    respond, status, text = ENDS[name]
    async with connect(lambda: HostileServer(respond)) as call:
        with pytest.raises(GrpcError, match=text) as caught:
            await call.call(PATH, b"", timeout=30)
        await call.closed.wait()
    assert caught.value.status == status
