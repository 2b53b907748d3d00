"""HTTP clients, backends and hooks for the tests of the client library."""

import asyncio
import inspect
import ssl
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import aiohttp
import httpx
import pytest
import requests

from discovery_client import AsyncClient, Client, Resolver
from discovery_client.aiohttp import Middleware
from discovery_client.httpx import AsyncTransport, Transport
from discovery_client.requests import Session

LIBRARIES = ["aiohttp", "httpx", "httpx-async", "requests"]
ERRORS = (aiohttp.ClientConnectionError, httpx.TransportError, requests.ConnectionError)
Send = Callable[..., Awaitable[int]]
"""Function that takes a URL, a method and a body, and returns the port of the instance that has responded."""


async def finish(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Backend

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append((self.headers["Host"], self.path, body))
        if self.server.drops:
            self.server.drops -= 1
            self.close_connection = True
            return
        self.send_response(302 if self.path == "/old" else 200)
        self.send_header("Location", "/new")
        self.send_header("Content-Length", "5")
        self.end_headers()
        self.wfile.write(b"%5d" % self.server.port)

    do_PUT = do_POST = do_GET

    def log_message(self, format: str, *args: object) -> None:
        """Log nothing."""


class Backend(ThreadingHTTPServer):
    """Instance that responds with its port. It closes the connection instead for the next `drops` requests."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.port = self.server_address[1]
        self.requests: list[tuple[str, str, bytes]] = []
        self.drops = 0


@pytest.fixture
def start_backend() -> Iterator[Callable[..., Backend]]:
    with ExitStack() as cleanup:

        def start(tls: ssl.SSLContext | None = None) -> Backend:
            backend = cleanup.enter_context(Backend())
            if tls:
                backend.socket = tls.wrap_socket(backend.socket, server_side=True)
            threading.Thread(target=backend.serve_forever, args=(0.01,), daemon=True).start()
            cleanup.callback(backend.shutdown)
            return backend

        yield start


@asynccontextmanager
async def open_client(library: str, agent: Client, ca: str = "", **options: Any) -> AsyncIterator[Send]:
    resolver = Resolver(agent, **{"timeout": 90, "idle_seconds": 120, **options})
    verify = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if ca:
        verify.load_verify_locations(ca)
    async with AsyncExitStack() as cleanup:
        session = await cleanup.enter_async_context(aiohttp.ClientSession(middlewares=[Middleware(resolver)]))
        adapted = cleanup.enter_context(Session(resolver))
        settings: dict[str, Any] = {"follow_redirects": True, "timeout": 90}
        blocking = cleanup.enter_context(httpx.Client(transport=Transport(resolver, verify=verify), **settings))
        client = await cleanup.enter_async_context(
            httpx.AsyncClient(transport=AsyncTransport(resolver, verify=verify), **settings)
        )

        async def send(url: str, method: str = "GET", body: Any = None) -> int:
            if library == "requests":
                return int((await asyncio.to_thread(adapted.request, method, url, data=body, verify=ca or True)).text)
            if library == "httpx":
                return int((await asyncio.to_thread(blocking.request, method, url, content=body)).text)
            if library == "httpx-async":
                return int((await client.request(method, url, content=body)).text)
            async with session.request(method, url, data=body, ssl=verify) as response:
                return int(await response.text())

        try:
            yield send
        finally:
            # The watches would otherwise run during later tests.
            resolver.close()


async def wait_for_only(send: Send, url: str, port: int) -> None:
    async with asyncio.timeout(90):
        while {await send(url) for _ in range(10)} != {port}:
            pass


def list_watches(name: str) -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if name in thread.name]


def before_blocking_query(client: Client | AsyncClient, action: Callable[[], object], mark: bytes = b"index=") -> list[bool]:
    """Run `action` when the first blocking query has got its token. Return a list that then gets an item."""
    runtime, calls = client._connection.runtime, list[bool]()
    send, pending = runtime.send, [action]

    async def send_late(request: dict[str, Any], timeout: float | None) -> Any:
        if mark in request["url"].target and pending:
            pending.pop()()
            calls.append(True)
        return await send(request, timeout)

    vars(runtime)["send"] = send_late
    return calls
