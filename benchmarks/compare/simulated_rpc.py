"""Calls of thousands of simulated client agents in one process, over yamux or HTTP.

Replies are counted and not decoded, so that the simulation leaves the CPU to the servers.
"""

import asyncio
import random
import socket
import struct
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Self

import msgpack
from tests.framework.agents import HTTP_PORT, SERVER_PORT, Agent

from .simulated_gossip import COORDINATE, NAME_PREFIX, get_address, pack

# Frame types and flags of yamux.
DATA, WINDOW_UPDATE, PING, GO_AWAY = range(4)
SYN, ACK, FIN, RST = 1, 2, 4, 8
HEADER = struct.Struct(">BBHII")
MULTIPLEXED = b"\x04"
EDGE_BYTES = 400
"""Bytes at each end of a reply in which its error and index are searched."""
BUFFER = memoryview(bytearray(1 << 20))


def find_field(data: bytes, name: str) -> Any:
    """Return the value after the first key `name` in a piece of msgpack. Raises `ValueError` if there is none."""
    key, unpacker = pack(name), msgpack.Unpacker(raw=True)
    unpacker.feed(data[data.index(key) + len(key) :])
    return next(unpacker, "too long to decode")


@dataclass
class PendingCall:
    done: asyncio.Future[None]
    head: bytes = b""
    tail: bytes = b""
    size: int = 0
    unconfirmed_bytes: int = 0


class RpcConnection(asyncio.BufferedProtocol):
    """Connection of one agent to a server. A `Status.Ping` follows each call, and its reply marks the end of the call's reply."""

    transport: asyncio.Transport

    def __init__(self) -> None:
        self._calls: dict[int, PendingCall] = {}
        self._idle_streams: list[int] = []
        self._next_stream = 1
        self._header = b""
        self._stream = self._remaining_bytes = 0

    @classmethod
    async def open(cls, server: Agent, number: int) -> Self:
        loop = asyncio.get_running_loop()
        transport, self = await loop.create_connection(cls, server.address, SERVER_PORT, local_addr=(get_address(number), 0))
        self.transport = transport
        transport.write(MULTIPLEXED)
        return self

    def send(self, kind: int, flags: int, stream: int, length: int, data: bytes = b"") -> None:
        if not self.transport.is_closing():
            self.transport.write(HEADER.pack(0, kind, flags, stream, length) + data)

    async def call(self, method: str, **request: object) -> PendingCall:
        """Wait for the whole reply. Raises `OSError`, also for an error of the server."""
        if self.transport.is_closing():
            raise ConnectionResetError
        if not self._idle_streams:
            self.send(WINDOW_UPDATE, SYN, self._next_stream, 0)
            self._idle_streams.append(self._next_stream)
            self._next_stream += 2
        stream = self._idle_streams.pop()
        call = self._calls[stream] = PendingCall(asyncio.get_running_loop().create_future())
        data = pack({"ServiceMethod": method, "Seq": 1}) + pack({"Datacenter": "dc1", **request})
        data += pack({"ServiceMethod": "Status.Ping", "Seq": 2}) + pack({})
        self.send(DATA, 0, stream, len(data), data)
        await call.done
        self.send(WINDOW_UPDATE, 0, stream, call.unconfirmed_bytes)
        self._idle_streams.append(stream)
        if error := find_field(call.head, "Error"):
            raise OSError(f"{method}: {error}")
        return call

    async def block(self, method: str, index: int, **request: object) -> tuple[int, int]:
        """Make a stale blocking query. Return the index and the size of the reply."""
        call = await self.call(method, MinQueryIndex=index, AllowStale=True, **request)
        return find_field(call.head + call.tail, "Index"), call.size

    def get_buffer(self, sizehint: int) -> memoryview:
        return BUFFER

    def buffer_updated(self, nbytes: int) -> None:
        data = BUFFER[:nbytes]
        while data:
            if self._remaining_bytes:
                part, data = data[: self._remaining_bytes], data[self._remaining_bytes :]
                self._remaining_bytes -= len(part)
                if call := self._calls.get(self._stream):
                    self._receive_data(call, part)
                continue
            missing = HEADER.size - len(self._header)
            self._header, data = self._header + data[:missing], data[missing:]
            if len(self._header) == HEADER.size:
                _, kind, flags, self._stream, length = HEADER.unpack(self._header)
                self._header = b""
                if kind == DATA:
                    self._remaining_bytes = length
                elif kind == PING and flags & SYN:
                    self.send(PING, ACK, 0, length)
                elif kind == GO_AWAY or (kind == WINDOW_UPDATE and flags & (FIN | RST)):
                    self.transport.abort()

    def _receive_data(self, call: PendingCall, part: memoryview) -> None:
        call.head += part[: EDGE_BYTES - len(call.head)]
        call.tail = (call.tail + part[-EDGE_BYTES:])[-EDGE_BYTES:]
        call.size += len(part)
        call.unconfirmed_bytes += len(part)
        if b"Status.Ping" in call.tail:
            if not self._calls.pop(self._stream).done.done():
                call.done.set_result(None)
        elif call.unconfirmed_bytes >= 128 << 10:
            self.send(WINDOW_UPDATE, 0, self._stream, call.unconfirmed_bytes)
            call.unconfirmed_bytes = 0

    def connection_lost(self, exc: Exception | None) -> None:
        for call in self._calls.values():
            if not call.done.done():
                call.done.set_exception(ConnectionResetError())


class Watchers:
    """Blocking queries for the health of `web`, each on its own connection. `protocol` is RPC or HTTP."""

    def __init__(self, agents: Sequence[Agent], count: int, index: int, protocol: str) -> None:
        self._agents = agents
        self._watch = self._watch_by_rpc if protocol == "RPC" else self._watch_by_http
        self.indexes = [index] * count
        self.replies = self.errors = self.reply_bytes = self.connected = 0

    async def run(self) -> None:
        await asyncio.gather(*map(self._keep_watching, range(len(self.indexes))))

    async def _keep_watching(self, number: int) -> None:
        await asyncio.sleep(number / 1000)
        while True:
            try:
                await self._watch(number, self._agents[number % len(self._agents)])
            except OSError, EOFError, ValueError:
                self.errors += 1
            await asyncio.sleep(1)

    async def _watch_by_rpc(self, number: int, server: Agent) -> None:
        connection = await RpcConnection.open(server, number)
        self.connected += 1
        try:
            while True:
                self.indexes[number], self.reply_bytes = await connection.block(
                    "Health.ServiceNodes", self.indexes[number], ServiceName="web"
                )
                self.replies += 1
        finally:
            connection.transport.abort()

    async def _watch_by_http(self, number: int, agent: Agent) -> None:
        # Other watchers could overwrite `BUFFER` before this one has seen the end of a chunked response in it.
        loop, buffer = asyncio.get_running_loop(), memoryview(bytearray(1 << 18))
        with socket.socket() as connection:
            connection.setblocking(False)
            connection.bind((get_address(number), 0))
            await loop.sock_connect(connection, (agent.address, HTTP_PORT))
            self.connected += 1
            while True:
                request = f"GET /v1/health/service/web?stale&index={self.indexes[number]} HTTP/1.1\r\nHost: x\r\n\r\n"
                await loop.sock_sendall(connection, request.encode())
                start = b""
                while b"\r\n\r\n" not in start:
                    if not (part := await loop.sock_recv(connection, 4096)):
                        raise EOFError
                    start += part
                head, _, tail = start.partition(b"\r\n\r\n")
                headers = dict(line.split(b": ", 1) for line in head.lower().split(b"\r\n")[1:])
                if b"x-consul-index" not in headers:
                    raise ValueError(head)
                size, length = len(tail), headers.get(b"content-length")
                while size < int(length) if length else not tail.endswith(b"\r\n0\r\n\r\n"):
                    if not (received := await loop.sock_recv_into(connection, buffer)):
                        raise EOFError
                    size, tail = size + received, tail[-8:] + buffer[max(0, received - 8) : received]
                self.indexes[number], self.reply_bytes = int(headers[b"x-consul-index"]), size
                self.replies += 1


class IdleAgents:
    """Calls of idle client agents at Consul's intervals for this pool size, and two watches each of keys that do not change.

    With `commands`, each also waits for agent commands, as the agents of discovery do. After a failure an agent moves to another
    server and repeats all its reads at once.
    """

    def __init__(self, servers: Sequence[Agent], count: int, *, commands: bool) -> None:
        self._servers, self._count, self._commands = servers, count, commands
        self.connected: set[int] = set()
        self.errors = 0
        self.last_error: OSError | None = None

    async def run(self) -> None:
        await asyncio.gather(*map(self._run_agent, range(self._count)))

    async def _run_agent(self, number: int) -> None:
        await asyncio.sleep(number / 500)
        for attempt in range(100):
            # The agents of a failed server spread over the two others.
            server = self._servers[(number + attempt * (1 + number // 3 % 2)) % len(self._servers)]
            try:
                await self._call_until_failure(await RpcConnection.open(server, number), number)
            except OSError as error:
                self.errors += 1
                self.last_error = error
                self.connected.discard(number)
            await asyncio.sleep(random.random() * 0.2 * (attempt + 1))

    async def _call_until_failure(self, connection: RpcConnection, number: int) -> None:
        node = f"{NAME_PREFIX}{number}"

        async def repeat(seconds: float, action: Callable[[], Awaitable[object]]) -> None:
            await asyncio.sleep(random.random() * seconds)
            while True:
                await action()
                await asyncio.sleep(seconds * random.uniform(1, 2))

        async def sync() -> None:
            for method in ("Catalog.NodeServices", "Health.NodeChecks"):
                await connection.call(method, Node=node, AllowStale=True)

        async def keep_alive() -> None:
            connection.send(PING, SYN, 0, 1)

        async def watch(method: str, seconds: float, **request: object) -> None:
            # The first queries must not all end together.
            index, wait_seconds = 1, random.random() * seconds
            while True:
                index, _ = await connection.block(method, index, MaxQueryTime=int(wait_seconds * 1e9) + 1, **request)
                wait_seconds = seconds

        work = [
            repeat(60 * max(1, (self._count - 1).bit_length() - 6), sync),
            repeat(20, keep_alive),
            repeat(max(15, self._count / 64), partial(connection.call, "Coordinate.Update", Node=node, Coord=COORDINATE)),
            *(watch("KVS.Get", 300, Key=f"config/{number % 500}/{key}") for key in range(2)),
            *([watch("AgentCommand.Wait", 300, Node=node)] if self._commands else []),
        ]
        tasks = [asyncio.create_task(each) for each in work]
        try:
            await sync()
            self.connected.add(number)
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            connection.transport.abort()
