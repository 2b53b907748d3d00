"""Comparison with aiohttp's parser: both understand the same requests, or the connection rejects them.

`test_connection.py` has the requests that only aiohttp rejects: repeated descriptive headers, and targets that are not ASCII.
"""

import asyncio
import logging
from functools import partial
from itertools import pairwise
from typing import Any, Final

import msgspec
import uvloop
from aiohttp.web import BaseRequest, Response, Server
from hypothesis import example, given, settings
from hypothesis import strategies as st

from discovery.http.connection.connection import ConnectionFactory, EncodedResponse
from discovery.http.connection.limits import ConnectionLimits
from discovery.http.fastpath.cached_queries import FastPath
from discovery.http.fastpath.response_cache import ResponseCache
from discovery.http.guard import RequestGuard
from discovery.http.options import HttpOptions
from discovery.http.request.http_request import HttpRequest
from discovery.http.request_log import RequestLog
from discovery.tasks.request_budget import Owner
from discovery.telemetry import Counter
from tests.unit.http.fakes import FakeDelegate

REPLY: Final = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"


class Understood(msgspec.Struct, frozen=True):
    """What a server understood of one request."""

    method: str
    target: str
    headers: tuple[tuple[str, str], ...]
    body: bytes


class RecordingTransport(asyncio.Transport):
    """Transport without a socket. `output` contains what the server has sent."""

    def __init__(self) -> None:
        super().__init__()
        self.output = b""
        self.closed = False

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return default

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.output += data

    def can_write_eof(self) -> bool:
        return False

    def is_closing(self) -> bool:
        return self.closed

    def close(self) -> None:
        self.closed = True

    def pause_reading(self) -> None: ...

    def resume_reading(self) -> None: ...


async def feed(protocol: asyncio.Protocol, pieces: list[bytes]) -> RecordingTransport:
    transport = RecordingTransport()
    protocol.connection_made(transport)
    for piece in pieces:
        if not transport.closed:
            protocol.data_received(piece)
            await asyncio.sleep(0)
    for _ in range(60):
        await asyncio.sleep(0)
    protocol.connection_lost(None)
    await asyncio.sleep(0)
    return transport


async def understood_by_aiohttp(data: bytes) -> list[Understood]:
    """Return the requests. Each byte is one packet, because aiohttp drops the valid requests of a packet with an invalid one."""
    requests = []

    async def handle(request: BaseRequest) -> Response:
        body = await request.content.read()
        requests.append(Understood(request.method, request.raw_path, tuple(request.headers.items()), body))
        return Response()

    log = logging.Logger("silent", logging.CRITICAL)
    server = Server(handle, max_line_size=65536, max_field_size=65536, access_log=None, auto_decompress=False, logger=log)
    await feed(server(), [data[index : index + 1] for index in range(len(data))])
    return requests


async def understood_by_connection(pieces: list[bytes]) -> tuple[list[Understood], bool]:
    """Return the requests, and whether the connection refused one."""
    requests = []

    async def respond(request: HttpRequest) -> EncodedResponse:
        body = request.body if request.aiohttp is None else await request.content.read()
        requests.append(Understood(request.method, request.target, tuple(request.headers.items()), body))
        return EncodedResponse(REPLY, request.head.keep_alive)

    delegate = FakeDelegate()
    fast_path = FastPath(
        cache=ResponseCache(max_entries=0, max_bytes=0),
        holds_lease=delegate.holds_lease,
        confirm_consistency=delegate.confirm_consistency,
        leader_contact=delegate.leader_contact,
        wait_seconds=lambda _requested: 1.0,
        permissions=None,
    )
    connections = ConnectionFactory(
        lambda request: partial(respond, request),
        lambda request, _is_waiting: Owner(request.remote, "HTTP"),
        fast_path,
        ConnectionLimits(Counter()),
        RequestGuard(HttpOptions(), limit=None, audit=None),
        log=RequestLog(),
    )
    # `feed` would not wait for the thread that loads aiohttp.
    await connections.aiohttp.load()
    transport = await feed(connections(), pieces)
    return requests, transport.output.removeprefix(REPLY * len(requests)).startswith(b"HTTP/1.1 ")


INNER: Final = b"PUT /v1/kv/inner HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\npwn"
LINES: Final = st.sampled_from(
    [
        b"GET /v1/kv/a HTTP/1.1", b"PUT /v1/kv/a HTTP/1.1", b"POST /v1/query?token=x HTTP/1.1",
        b"DELETE /v1/kv/a?recurse HTTP/1.0", b"PUT /v1/kv/a#b HTTP/1.1",
        b"PUT  /v1/kv/a HTTP/1.1", b"PUT /v1/kv/a  HTTP/1.1", b"PUT /v1/kv/a HTTP/1.1 ", b"PUT\t/v1/kv/a HTTP/1.1",
        b"put /v1/kv/a HTTP/1.1", b"PUT /v1/kv/a HTTP/1.2", b"PUT /v1/kv/a", b"PUT /v1/kv/a HTTP/1.1\nX: y",
        b"GET /v1/kv/%C3%A4 HTTP/1.1", b"OPTIONS * HTTP/1.1", b"GET http://a/v1/kv/a HTTP/1.1",
        b"CONNECT a:1 HTTP/1.1",
    ]
)  # fmt: skip
FRAMING: Final = st.sampled_from(
    [
        b"Content-Length: 3", b"Content-Length: 3 ", b"Content-Length:3", b"Content-Length: +3", b"Content-Length: 0x3",
        b"Content-Length: 3, 3", b"Content-Length: -1", b"Content-Length: 99999999999999999999999", b"Content-Length : 3",
        b"content-length: 65", b"Content-Length: 3\nTransfer-Encoding: chunked", b"Transfer-Encoding: chunked",
        b"Transfer-Encoding: Chunked", b"Transfer-Encoding: identity", b"Transfer-Encoding: gzip, chunked",
        b"Transfer-Encoding:\x0bchunked", b"Transfer-Encoding: chunked\r\n ", b" Transfer-Encoding: chunked",
        b"Transfer-Encoding: chunked, chunked",
    ]
)  # fmt: skip
OTHERS: Final = st.sampled_from(
    [
        b"Host: a", b"Host: b", b"Connection: close", b"Connection: keep-alive", b"Connection: upgrade\r\nUpgrade: h2c",
        b"Upgrade: websocket\r\nConnection: Upgrade", b"Expect: 100-continue", b"X-Consul-Token: t", b"X: a\r\n b", b"X: a\0b",
        b"X: a\rb", b"X: a\nb", b"X", b": x", b"X\xff: y", b"X: \xff\x80", b"X: y\t ", b"Accept: a", b"Cookie: b", b"",
    ]
)  # fmt: skip
CHUNKED: Final = [
    b"3\r\npwn\r\n0\r\n\r\n", b"3;a=b\r\npwn\r\n0\r\nTrailer: x\r\n\r\n", b"3 \r\npwn\r\n0\r\n\r\n", b"3\npwn\n0\n\n",
    b"0x3\r\npwn\r\n0\r\n\r\n", b"%x\r\n%b\r\n0\r\n\r\n" % (len(INNER), INNER),
    b"3\r\npwnx\r\n0\r\n\r\n", b"-3\r\npwn\r\n0\r\n\r\n",
]  # fmt: skip
BODIES: Final = st.sampled_from([b"", b"pwn", INNER, *CHUNKED])
TOKENS: Final = st.binary(max_size=3).map(lambda data: b"X-Random: a" + data)


@st.composite
def requests(draw: st.DrawFn) -> bytes:
    headers = draw(st.lists(OTHERS | FRAMING | TOKENS, max_size=3))
    if draw(st.integers(0, 9)):
        headers.insert(0, b"Host: a")
    return b"\r\n".join([draw(LINES), *headers, b"", b""]) + draw(BODIES)


SMUGGLED: Final = b"PUT /v1/kv/front HTTP/1.1\r\nHost: a\nTransfer-Encoding: chunked\r\nContent-Length: 4\r\n\r\n"


@settings(deadline=None, max_examples=150)
@example([SMUGGLED + b"41\r\n", INNER + b"\r\n0\r\n\r\n"], [])
@example([INNER, INNER], [0.5])
@given(st.lists(requests() | st.just(INNER), min_size=1, max_size=3), st.lists(st.floats(0, 1), max_size=5))
def test_both_parsers_understand_the_same_requests(data: list[bytes], cuts: list[float]) -> None:
    stream = b"".join(data)
    offsets = sorted({0, len(stream), *(int(cut * len(stream)) for cut in cuts)})
    pieces = [stream[start:end] for start, end in pairwise(offsets)]

    async def compare() -> None:
        expected = await understood_by_aiohttp(stream)
        understood, is_refused = await understood_by_connection(pieces)
        assert understood == expected[: len(understood)]
        assert is_refused or len(understood) == len(expected)

    uvloop.run(compare())
