"""HTTP server on a loopback port that uses fakes, and a simple HTTP client."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec
import pytest
import uvloop

from discovery.__main__ import load_schema
from discovery.acl.resolver import Identities
from discovery.acl.settings import AccessOptions
from discovery.http.options import HttpOptions
from discovery.http.router import list_routes
from discovery.http.server import HttpServer
from discovery.transport.listeners.options import Listener
from tests.unit.http.fakes import FakeAgent, FakeDelegate, FakeMetrics, FakeServices
from tests.unit.http.identities import UNRESTRICTED

SCHEMA = load_schema()
ROUTES = list_routes(SCHEMA)


class Response(msgspec.Struct):
    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def text(self) -> str:
        return self.body.decode()

    def json(self) -> Any:
        return json.loads(self.body)


class Client:
    """Connection that sends and receives raw HTTP."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    def send(self, data: bytes) -> None:
        self.writer.write(data)

    async def receive(self, *, body: bool = True) -> Response:
        head = (await self.reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
        headers = dict(line.split(": ", 1) for line in head[1:] if line)
        data = await self.reader.readexactly(int(headers.get("Content-Length", "0"))) if body else b""
        if body and headers.get("Transfer-Encoding") == "chunked":
            while size := int(await self.reader.readuntil(b"\r\n"), 16):
                data += (await self.reader.readexactly(size + 2))[:-2]
            await self.reader.readexactly(2)
        return Response(int(head[0].split()[1]), headers, data)

    async def request(self, method: str, target: str, body: bytes = b"", /, **headers: str) -> Response:
        self.send(encode_request(method, target, body, headers))
        return await self.receive(body=method != "HEAD")

    async def is_closed(self) -> bool:
        """Wait for data, and return whether the server has closed the connection instead."""
        return await self.reader.read(1) == b""


def encode_request(method: str, target: str, body: bytes = b"", headers: Mapping[str, str] | None = None) -> bytes:
    """Encode a request. Underscores in the names of `headers` become hyphens."""
    lines = [f"{method} {target} HTTP/1.1", "Host: test"]
    lines += [f"{name.replace('_', '-')}: {value}" for name, value in (headers or {}).items()]
    if body:
        lines.append(f"Content-Length: {len(body)}")
    return "\r\n".join([*lines, "", ""]).encode(errors="surrogateescape") + body


class ApiHarness:
    """Server under test, the fakes that it uses, and its clients."""

    def __init__(
        self,
        options: HttpOptions,
        delegate: FakeDelegate | None = None,
        *,
        identities: Identities = UNRESTRICTED,
        write_audit_event: Callable[[str], None] | None = None,
    ) -> None:
        self.delegate = delegate or FakeDelegate()
        self.services = FakeServices()
        self.agent = FakeAgent()
        self.metrics = FakeMetrics()
        self.access = AccessOptions(enabled=identities.enabled, allow_by_default=not identities.enabled)
        self.server = HttpServer(
            SCHEMA,
            self.delegate,
            self.services,
            self.agent,
            self.metrics,
            options,
            identities=identities,
            access=self.access,
            write_audit_event=write_audit_event,
            request_limit=None,
        )
        self._clients: list[Client] = []

    async def start(self) -> None:
        await self.server.start([Listener(host="127.0.0.1")])

    async def connect(self) -> Client:
        client = Client(*await asyncio.open_connection(*self.server.addresses[0]))
        self._clients.append(client)
        return client

    async def request(self, method: str, target: str, body: bytes | Any = b"", /, **headers: str) -> Response:
        """Send a request on the first connection. A body that is not `bytes` is sent as JSON."""
        client = self._clients[0] if self._clients else await self.connect()
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        return await client.request(method, target, data, **headers)

    async def get(self, target: str, **headers: str) -> Response:
        return await self.request("GET", target, **headers)

    async def put(self, target: str, body: bytes | Any = b"", **headers: str) -> Response:
        return await self.request("PUT", target, body, **headers)

    async def stop(self) -> None:
        for client in self._clients:
            client.writer.close()
        await self.server.stop()


def pytest_asyncio_loop_factories() -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Use the event loop of the agents, because its transports differ from those of asyncio."""
    return {"uvloop": uvloop.new_event_loop}


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Let a thread enforce the time limit of the tests in this directory: uvloop does not react to the signal."""
    for item in items:
        if Path(__file__).parent in item.path.parents:
            item.add_marker(pytest.mark.timeout(method="thread"))


@pytest.fixture
async def api() -> AsyncIterator[ApiHarness]:
    api = ApiHarness(HttpOptions())
    await api.start()
    yield api
    await api.stop()


GET = encode_request("GET", "/v1/kv/a")
LEADER = encode_request("GET", "/v1/status/leader")
