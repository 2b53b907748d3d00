"""Reuse of the library's connections to the agent."""

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Final

import httpcore
import pytest

from discovery_client import AgentUnavailable, AsyncClient, Client
from tests.framework.waiting import TIMEOUT_SECONDS, wait_until

from .helpers import finish

BURST: Final = 8


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Server

    def handle(self) -> None:
        self.server.open.add(self)
        super().handle()
        self.server.open.remove(self)

    def do_GET(self) -> None:
        if self.path == "/burst":
            self.server.burst.wait()
        elif self.path == "/late":
            self.server.may_continue.wait(TIMEOUT_SECONDS)
            return
        body = str(self.client_address[1]).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        if self.path == "/close":
            self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """Log nothing."""


class Server(ThreadingHTTPServer):
    """Server that responds with the client's port."""

    request_queue_size = BURST

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.open: set[Handler] = set()
        self.burst = threading.Barrier(BURST, timeout=TIMEOUT_SECONDS)
        self.may_continue = threading.Event()


@pytest.fixture
def agent() -> Iterator[Server]:
    with Server() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture(params=[Client, AsyncClient])
def client(request: pytest.FixtureRequest, agent: Server) -> Client | AsyncClient:
    return request.param(f"127.0.0.1:{agent.server_port}", timeout=TIMEOUT_SECONDS)


async def read_port(client: Client | AsyncClient, path: str = "/") -> bytes:
    return (await finish(client.request("GET", path))).body


async def send_burst(client: Client | AsyncClient) -> None:
    if isinstance(client, AsyncClient):
        await asyncio.gather(*(client.request("GET", "/burst") for _ in range(BURST)))
        return
    with ThreadPoolExecutor(BURST) as pool:
        list(pool.map(client.request, ["GET"] * BURST, ["/burst"] * BURST))


def get_connection_type(client: Client | AsyncClient) -> type:
    return httpcore.AsyncHTTPConnection if isinstance(client, AsyncClient) else httpcore.HTTPConnection


async def test_request_after_a_burst_examines_only_two_connections(client, agent, monkeypatch) -> None:
    await send_burst(client)
    examined = []
    monkeypatch.setattr(get_connection_type(client), "has_expired", lambda connection: examined.append(connection))
    port = await read_port(client)
    assert len(examined) == 2
    assert await read_port(client) == port
    assert len(agent.open) == BURST
    await finish(client.close())
    await wait_until(lambda: not agent.open, "all connections to close")


async def test_expired_connections_close_while_a_newer_one_is_in_use(client, agent, monkeypatch) -> None:
    await send_burst(client)
    examined = []
    monkeypatch.setattr(get_connection_type(client), "has_expired", lambda connection: examined.append(connection))
    port = await read_port(client)
    newest = examined[-1]
    monkeypatch.setattr(get_connection_type(client), "has_expired", lambda connection: connection is not newest)
    assert await read_port(client) == port
    await wait_until(lambda: len(agent.open) == 1, "the older connections to close")
    await finish(client.close())


async def test_closed_and_unanswered_connections_are_not_reused(client, agent) -> None:
    closed = await read_port(client, "/close")
    unanswered = await read_port(client)
    with pytest.raises(AgentUnavailable, match="no response"):
        await finish(client.request("GET", "/late", timeout=0.05))
    assert await read_port(client) not in (closed, unanswered)
    agent.may_continue.set()
    await finish(client.close())
    await wait_until(lambda: not agent.open, "all connections to close")
