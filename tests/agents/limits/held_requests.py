"""Clients that open requests and keep them open, until the agent rejects some."""

import itertools
import resource
import select
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Final

import pytest

from discovery.transport.connection_types import RPC_MULTIPLEXED
from discovery.wire import go_msgpack, msgpack_rpc, yamux
from tests.agents.security.cost.grpc_client import Connection, pack
from tests.framework.agents import HTTP_PORT, SERVER_PORT, Agent, fresh_address
from tests.framework.waiting import TIMEOUT_SECONDS

HTTPS_PORT: Final = 8501
REJECTED: Final = b"too many requests in flight"
_numbers = itertools.count()


@pytest.fixture(scope="module", autouse=True)
def many_descriptors() -> Iterator[None]:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], min(limits[1], 8192)), limits[1]))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def create_name(length: int) -> str:
    """Return a new name. Its emoji makes Python store each character in four bytes."""
    return f"held-{next(_numbers)}\N{WATER WAVE}".ljust(length, "x")


class HttpRequests(ExitStack):
    """HTTP requests from one address, each on a connection of its own."""

    def __init__(self, agent: Agent, port: int = HTTP_PORT, *, source: str = "127.0.0.1") -> None:
        super().__init__()
        self._connect: Callable[[], socket.socket] = partial(
            socket.create_connection, (agent.address, port), TIMEOUT_SECONDS, (source, 0)
        )
        self._context = ssl._create_unverified_context() if port == HTTPS_PORT else None
        self.sockets: list[socket.socket] = []

    def connect(self) -> socket.socket:
        connection = self.enter_context(self._connect())
        self.sockets.append(self.enter_context(self._context.wrap_socket(connection)) if self._context else connection)
        return self.sockets[-1]

    def send(self, target: str, token: str = "", *, method: str = "GET", missing_bytes: int = 0, body: bytes = b"") -> None:
        head = f"{method} {target} HTTP/1.1\r\nHost: a\r\nX-Consul-Token: {token}\r\n"
        head += f"Content-Length: {len(body) + missing_bytes}\r\n" if body else ""
        # The agent may close the connection before it has read a request that it rejects.
        with suppress(ConnectionError, ssl.SSLEOFError):
            self.connect().sendall(f"{head}\r\n".encode() + body)

    def take_responses(self) -> list[bytes]:
        """Return what the agent has sent on each connection that it has answered or closed, and close those."""
        poll = select.poll()
        by_descriptor = {each.fileno(): each for each in self.sockets}
        for descriptor in by_descriptor:
            poll.register(descriptor, select.POLLIN)
        responses = []
        for descriptor, _ in poll.poll(0):
            connection = by_descriptor[descriptor]
            connection.setblocking(False)
            try:
                responses.append(connection.recv(4096))
            except ssl.SSLWantReadError:
                continue
            except OSError:
                responses.append(b"")
            del by_descriptor[descriptor]
            connection.close()
        self.sockets = list(by_descriptor.values())
        return responses

    def is_rejected(self) -> bool:
        responses = self.take_responses()
        assert all(not each or (each.startswith(b"HTTP/1.1 429") and REJECTED in each) for each in responses), responses
        return bool(responses)


class RpcCalls(ExitStack):
    """Calls on one multiplexed connection to the server port, from a new address."""

    def __init__(self, server: Agent) -> None:
        super().__init__()
        self._socket = self.enter_context(socket.create_connection((server.address, SERVER_PORT), 60, (fresh_address(), 0)))
        self._socket.sendall(bytes([RPC_MULTIPLEXED]))
        self._session = yamux.Session(client=True)

    def send(self, method: str, request: object, *, missing_bytes: int = 0) -> None:
        data = msgpack_rpc.encode_request(1, method, go_msgpack.encode(request))
        self._session.send(self._session.open_stream(), data[: len(data) - missing_bytes])
        self._flush()

    def _flush(self) -> None:
        while output := self._session.data_to_send():
            self._socket.sendall(output)

    def is_rejected(self) -> bool:
        """Return whether the server has rejected a call. The connection must stay open."""
        received = b""
        while select.select([self._socket], [], [], 0)[0]:
            data = self._socket.recv(2**16)
            assert data, "the server has closed the connection"
            for event in self._session.receive_data(data):
                # An agent does this too. The server may disconnect a client that leaves thousands of rejected streams open.
                if isinstance(event, yamux.StreamEnded):
                    self._session.end_stream(event.stream_id)
            self._flush()
            received += data
        return REJECTED in received


class GrpcStreams(ExitStack):
    """Streams on one gRPC port, from one address."""

    def __init__(self, agent: Agent, port: int) -> None:
        super().__init__()
        self._connect = partial(Connection, agent, port)
        self._connections: list[Connection] = []
        self._count = 0

    def send(self, path: str, token: str, message: bytes, *, per_connection: int) -> None:
        if self._count % per_connection == 0 or self._connections[-1].is_closed:
            self._connections.append(self.enter_context(closing(self._connect())))
        self._count += 1
        connection = self._connections[-1]
        connection.send(connection.open(path, {"x-consul-token": token}), pack(message) if message else b"")

    def is_rejected(self) -> bool:
        for connection in self._connections:
            connection.wait(0)
        return any(REJECTED.decode() in text for each in self._connections for _, text in each.results.values())
