"""Odd definitions and responses of checks, and servers that record what they receive. `PORT` stands for the server's port."""

import asyncio
import contextlib
import gzip
import re
import ssl
from collections.abc import AsyncIterator
from typing import Any, NamedTuple

import h2.config
import h2.connection
import h2.events

OK = b"HTTP/1.1 200 OK\r\n"
BODY = b"Content-Length: 2\r\n\r\nok"
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n"
STALL = b"<stall>"
"""End of a response after which the server keeps the connection open."""
PAUSE = b"<pause>"
"""Place in a response at which the server starts a new packet."""
ORIGIN = "http://127.0.0.1:PORT"


class Reply(NamedTuple):
    """Response of a gRPC server."""

    body: bytes = b"\0\0\0\0\x02\x08\x01"
    headers: tuple[tuple[bytes, bytes], ...] = ((b":status", b"200"), (b"content-type", b"application/grpc"))
    trailers: tuple[tuple[bytes, bytes], ...] = ((b"grpc-status", b"0"),)


class Case(NamedTuple):
    definition: dict[str, Any]
    response: bytes | Reply = OK + BODY
    """Response to all requests, except that an HTTP server responds with 200 to a target that contains `next`."""
    tls: ssl.SSLContext | None = None


def _coded(name: bytes, body: bytes) -> bytes:
    return OK + b"Content-Encoding: %b\r\nContent-Length: %d\r\n\r\n%b" % (name, len(body), body)


PASSING_RESPONSES = {
    "header of 9 KB": OK + b"X-Long: " + b"x" * 9000 + b"\r\n" + BODY,
    "header of 2 MB": OK + b"X-Long: " + b"x" * 2_000_000 + b"\r\n" + BODY,
    "long header name": OK + b"x" * 9000 + b": 1\r\n" + BODY,
    "long reason": b"HTTP/1.1 200 " + b"x" * 9000 + b"\r\n" + BODY,
    "many headers": OK + b"Set-Cookie: a=b\r\n" * 5000 + BODY,
    "length twice": OK + b"Content-Length: 2\r\n" + BODY,
    "length with spaces": OK + b"Content-Length:  2 \t\r\n\r\nok",
    "length with zeros": OK + b"Content-Length: 002\r\n\r\nok",
    "empty length": OK + b"Content-Length:\r\n\r\nok",
    "length and chunks": OK + b"Content-Length: 9\r\n" + CHUNKED + b"2\r\nok\r\n0\r\n\r\n",
    "type twice": OK + b"Content-Type: a/b\r\nContent-Type: c/d\r\n" + BODY,
    "space in name": OK + b"X Y: 1\r\n" + BODY,
    "space before colon": OK + b"X : 1\r\n" + BODY,
    "empty name": OK + b": 1\r\n" + BODY,
    "odd name": OK + b"X(\xe4)/: 1\r\n" + BODY,
    "odd value": OK + b"X: \xff\0\x01\x7f\rb\r\n" + BODY,
    "folded header": OK + b"X: a\r\n b\r\n\tc\r\n" + BODY,
    "odd cookie": OK + b'Set-Cookie: "=;;\x01,\r\n' + BODY,
    "upgrade offered": OK + b"Upgrade: websocket\r\nConnection: upgrade\r\nSec-WebSocket-Key1: 1\r\n" + BODY,
    "unused location": OK + b"Location: http://[\x01\r\n" + BODY,
    "br": _coded(b"br", b"ok"),
    "zstd": _coded(b"zstd", b"ok"),
    "deflate": _coded(b"deflate", b"ok"),
    "unknown coding": _coded(b"x, y", b"ok"),
    "gzip": _coded(b"gzip", gzip.compress(b"ok")),
    "broken gzip": _coded(b"gzip", b"not compressed at all"),
    "truncated gzip": _coded(b"gzip", gzip.compress(b"ok")[:-6]),
    "empty gzip": _coded(b"gzip", b""),
    "truncated body": OK + b"Content-Length: 20\r\n\r\nok",
    "missing body": OK + b"Content-Length: 20\r\n\r\n",
    "body too long": OK + BODY + b" and more\r\n\r\n",
    "second response": OK + BODY + b"HTTP/1.1 500 No\r\n" + BODY,
    "binary body": OK + b"\r\n\xff\0\xfe",
    "body until close": OK + b"\r\nok",
    "stalled body": OK + b"\r\nok" + STALL,
    "stalled chunks": OK + CHUNKED + b"2\r\nok\r\n" + STALL,
    "open connection": OK + BODY + STALL,
    "truncated chunks": OK + CHUNKED + b"2\r\nok\r\n",
    "invalid chunk": OK + CHUNKED + b"zz\r\nok",
    "late invalid chunk": OK + CHUNKED + PAUSE + b"zz\r\nok",
    "chunk extension": OK + CHUNKED + b"2;a=b\r\nok\r\n0\r\nX: " + b"x" * 9000 + b"\r\n\r\n",
    "chunks in HTTP/1.0": b"HTTP/1.0 200 OK\r\n" + CHUNKED + b"ok",
    "HTTP/1.0": b"HTTP/1.0 200 OK\r\n\r\nok",
    "HTTP/1.2": b"HTTP/1.2 200 OK\r\n" + BODY,
    "HTTP/2.0": b"HTTP/2.0 200 OK\r\n" + BODY,
    "no reason": b"HTTP/1.1 200\r\n" + BODY,
    "Latin-1 reason": b"HTTP/1.1 200 Pr\xeat\r\n" + BODY,
    "control in reason": b"HTTP/1.1 200 O\x01K\r\n" + BODY,
    "two spaces": b"HTTP/1.1  200 OK\r\n" + BODY,
    "bare LF": b"HTTP/1.1 200 OK\nContent-Length: 2\n\nok",
    "small packets": PAUSE.join((b"HT", b"TP/1.1 200 OK\r", b"\nContent-Le", b"ngth: 2\r\n\r", b"\no", b"k")),
    "100 first": b"HTTP/1.1 100 Continue\r\n\r\n" + OK + BODY,
    "103 first": b"HTTP/1.1 103 Early Hints\r\nLink: " + b"x" * 9000 + b"\r\n\r\n" + OK + BODY,
    "204 with body": b"HTTP/1.1 204 No Content\r\n" + BODY,
    "299": b"HTTP/1.1 299 Odd\r\n" + BODY,
}
CRITICAL_RESPONSES = {
    "nothing": b"",
    "silence": STALL,
    "no status line": b"ok\r\n\r\n",
    "other protocol": b"ICY 200 OK\r\n" + BODY,
    "lower case": b"http/1.1 200 OK\r\n" + BODY,
    "four digits": b"HTTP/1.1 2000 OK\r\n" + BODY,
    "two digits": b"HTTP/1.1 20 OK\r\n" + BODY,
    "status 0": b"HTTP/1.1 000 OK\r\n" + BODY,
    "status 999": b"HTTP/1.1 999 OK\r\n" + BODY,
    "only 100": b"HTTP/1.1 100 Continue\r\n\r\n",
    "101": b"HTTP/1.1 101 Switching Protocols\r\n\r\n",
    "304": b"HTTP/1.1 304 Not Modified\r\n" + BODY,
    "truncated head": OK + b"X: 1\r\n",
    "stalled head": OK + b"X: 1\r\n" + STALL,
    "no colon": OK + b"text\r\n" + BODY,
    "indented first header": OK + b" X: 1\r\n" + BODY,
    "different lengths": OK + b"Content-Length: 3\r\n" + BODY,
    "negative length": OK + b"Content-Length: -1\r\n\r\nok",
    "length is text": OK + b"Content-Length: two\r\n\r\nok",
    "unknown transfer": OK + b"Transfer-Encoding: gzip\r\n\r\nok",
    "chunked twice": OK + b"Transfer-Encoding: chunked\r\n" + CHUNKED + b"0\r\n\r\n",
    "redirect without location": b"HTTP/1.1 302 Found\r\n" + BODY,
    "endless redirects": b"HTTP/1.1 302 Found\r\nLocation: /\r\n" + BODY,
    "redirect to FTP": b"HTTP/1.1 302 Found\r\nLocation: ftp://127.0.0.1/next\r\n" + BODY,
    "invalid location": b"HTTP/1.1 302 Found\r\nLocation: http://[/next\r\n" + BODY,
}


def _message(content: bytes) -> bytes:
    return b"\0" + len(content).to_bytes(4) + content


_HEADERS = Reply().headers
PASSING_REPLIES = {
    "plain": Reply(),
    "unknown field first": Reply(_message(b"\x12\x02hi\x1d1234\x2112345678\x28\x81\x01\x08\x01")),
    "status twice": Reply(_message(b"\x08\x02\x08\x01")),
    "long varint": Reply(_message(b"\x08\x81\x00")),
    "message of 128 KB": Reply(_message(b"\x08\x01\x12\x80\x80\x08" + bytes(1 << 17))),
    "Latin-1 header": Reply(headers=(*_HEADERS, (b"x", b"\xe4"))),
    "header of 100 KB": Reply(headers=(*_HEADERS, (b"x", b"0" * 100_000))),
    "connection header": Reply(headers=(*_HEADERS, (b"connection", b"close"), (b"x", b" a "))),
    "subtype": Reply(headers=(_HEADERS[0], (b"content-type", b"application/grpc+proto"))),
}
CRITICAL_REPLIES = {
    "not serving": Reply(_message(b"\x08\x02")),
    "not serving last": Reply(_message(b"\x08\x01\x08\x02")),
    "status 129": Reply(_message(b"\x08\x81\x01")),
    "empty message": Reply(_message(b"")),
    "truncated field": Reply(_message(b"\x08\x01\x12\x05a")),
    "truncated varint": Reply(_message(b"\x08\x01\x10\x80")),
    "two messages": Reply(_message(b"\x08\x01") * 2),
    "no message": Reply(b""),
    "error after message": Reply(trailers=((b"grpc-status", b"14"), (b"grpc-message", b"%zz\xff"))),
    "status is text": Reply(trailers=((b"grpc-status", b"ok"),)),
    "web page": Reply(headers=(_HEADERS[0], (b"content-type", b"text/html"))),
}

INVALID_ADDRESSES = [
    *("db..example.test:80", ".example.test:80", f"{'a' * 64}.test:80", "a b:80", "127.0.0.1 x:PORT", "127.0.0.1\0x:PORT"),
    *("127.0.0.1", "127.0.0.1:", "127.0.0.1:²", "127.0.0.1:-1", "127.0.0.1:99999", "127.0.0.1:PORT ", "127.0.0.1:no-such"),
    *("::1:PORT", "[127.0.0.1:PORT", "127.0.0.1]:PORT", "[[127.0.0.1]]:PORT", "[::1]", f"127.0.0.1:{'9' * 5000}"),
]
VALID_ADDRESSES = ["127.0.0.1:PORT", "[127.0.0.1]:PORT", "LocalHost:PORT", ":PORT", "127.0.0.1:0PORT", "[::ffff:127.0.0.1]:PORT"]


class Target:
    """Server for one case. `requests` has the bytes of each HTTP request, or the headers and the body of each gRPC call."""

    def __init__(self, response: bytes | Reply) -> None:
        self.port = 0
        self.requests: list[bytes] = []
        self._response = response

    def fill(self, text: str) -> str:
        return text.replace("PORT", str(self.port))

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Checks close their connections at any time.
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
            if isinstance(self._response, Reply):
                await self._serve_grpc(reader, writer, self._response)
            else:
                await self._serve_http(reader, writer, self._response)

    def _record(self, request: bytes) -> None:
        self.requests.append(request.replace(b"%d" % self.port, b"PORT"))

    async def _serve_http(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, response: bytes) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        length = re.search(rb"\nContent-Length: (\d+)", head)
        self._record(head + await reader.readexactly(int(length[1]) if length else 0))
        if b"next" in head.partition(b"\r\n")[0]:
            response = OK + BODY
        for number, packet in enumerate(response.replace(b"PORT", b"%d" % self.port).removesuffix(STALL).split(PAUSE)):
            await asyncio.sleep(0.02 if number else 0)
            writer.write(packet)
        if response.endswith(STALL):
            await reader.read()

    async def _serve_grpc(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, reply: Reply) -> None:
        options = h2.config.H2Configuration(client_side=False, validate_outbound_headers=False, normalize_outbound_headers=False)
        connection = h2.connection.H2Connection(options)
        connection.initiate_connection()
        request, stream, unsent = b"", 0, reply.body
        while data := await reader.read(65536):
            for event in connection.receive_data(data):
                if isinstance(event, h2.events.RequestReceived):
                    kept = sorted(item for item in event.headers if item[0] not in (b"user-agent", b"grpc-timeout"))
                    request = repr([tuple(item) for item in kept]).encode()
                elif isinstance(event, h2.events.DataReceived):
                    request += event.data
                elif isinstance(event, h2.events.StreamEnded):
                    self._record(request)
                    stream = event.stream_id
                    connection.send_headers(stream, reply.headers)
                elif isinstance(event, h2.events.StreamReset | h2.events.ConnectionTerminated):
                    return
            while stream and unsent and (size := min(connection.local_flow_control_window(stream), 16384)):
                connection.send_data(stream, unsent[:size])
                unsent = unsent[size:]
            if stream and not unsent:
                connection.send_headers(stream, reply.trailers, end_stream=True)
                stream = 0
            writer.write(connection.data_to_send())


@contextlib.asynccontextmanager
async def run_target(response: bytes | Reply = OK + BODY, tls: ssl.SSLContext | None = None) -> AsyncIterator[Target]:
    target = Target(response)
    with contextlib.closing(await asyncio.start_server(target.handle, "127.0.0.1", 0, ssl=tls)) as server:
        target.port = server.sockets[0].getsockname()[1]
        yield target
