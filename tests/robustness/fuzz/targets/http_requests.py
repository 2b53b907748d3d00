"""HTTP requests, sent to a server with a fake cluster behind it. The second implementation is aiohttp's parser.

- The responses do not depend on how the data is divided into packets, nor on responses that are cached.
- The server applies only writes that aiohttp's parser finds in the data, with the same body and in the same order. Otherwise, a
  proxy in front of the agent and the agent could disagree where a request begins (request smuggling).
- No request causes an exception or an internal error.

The target uses only the public interface of `HttpServer`, and runs it on an event loop without sockets.
"""

import re
from typing import Any, Final

from aiohttp.base_protocol import BaseProtocol
from aiohttp.http_exceptions import HttpProcessingError
from aiohttp.http_parser import HttpRequestParser

from discovery.__main__ import load_schema
from discovery.acl.settings import AccessOptions
from discovery.base.errors import RequestFailed
from discovery.http.connection.connection import ConnectionFactory
from discovery.http.options import HttpOptions
from discovery.http.server import HttpServer
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import DirectKeys
from discovery.model.rpc.requests import KVSRequest
from discovery.model.settings.sections import Limits
from discovery.transport.listeners.options import Listener
from tests.robustness.fuzz.connections import Loop
from tests.robustness.fuzz.target import Target
from tests.unit.http.conftest import encode_request
from tests.unit.http.fakes import FakeAgent, FakeDelegate, FakeMetrics, FakeServices
from tests.unit.http.identities import UNRESTRICTED

_LONGEST_QUERY_SECONDS: Final = 0.01
_MAX_LINE_BYTES: Final = 64 * 1024
_REFUSAL: Final = b"HTTP/1.1 400 Bad Request"
_TARGETS: Final = re.compile(rb" [^ \r\n]+ +HTTP/")
_VARIABLE_PARTS: Final = re.compile(
    rb"HTTP/1\.1 100 Continue\r\n\r\n|(?<= 400 Bad Request)(?s:.*)|\r\n(?:Date|X-Consul-LastContact): [^\r]*"
)
"""Headers with a time, and what depends on the part that arrived first: the text of an error, and the request for a body."""


class KeyDelegate(FakeDelegate):
    """Fake cluster that knows only the methods of the KV store."""

    async def call(self, method: str, request: Any) -> Any:
        if method not in self.replies:
            raise RequestFailed("not available in this test")
        return await super().call(method, request)


class Server:
    """HTTP server on its own event loop. With `direct_keys`, it has the fast path for keys."""

    def __init__(self, delegate: FakeDelegate, direct_keys: DirectKeys | None = None) -> None:
        # Blocking queries end at once, so that the result does not depend on the clock.
        self.loop = Loop(_LONGEST_QUERY_SECONDS)
        self._delegate = delegate
        # The shortest possible wait, so that blocking queries respond at once.
        self._options = HttpOptions(limits=Limits(http_max_conns_per_client=0), default_query_time=1e-9, max_query_time=1e-9)
        self._server = HttpServer(
            load_schema(),
            delegate,
            FakeServices(),
            FakeAgent(),
            FakeMetrics(),
            self._options,
            direct_keys=direct_keys,
            identities=UNRESTRICTED,
            access=AccessOptions(),
            request_limit=None,
            write_audit_event=None,
        )
        self.loop.run_until_complete(self._server.start([Listener(host="127.0.0.1", port=8500)]))
        # An exchange ends after some loop iterations, and would not wait for the thread that loads aiohttp.
        assert isinstance(self.loop.make_connection, ConnectionFactory)
        self.loop.run_until_complete(self.loop.make_connection.aiohttp.load())

    def clear_cache(self) -> None:
        """Clear the cached responses and templates before the next exchange."""
        self.loop.call_soon(self._server.reconfigure, self._options)

    def exchange(self, packets: list[bytes]) -> tuple[bytes, list[KVSRequest]]:
        """Send the packets on a new connection. Return the response without variable parts, and the writes."""
        self._delegate.calls.clear()
        output = self.loop.exchange(packets)
        writes = [request for method, request in self._delegate.calls if method == methods.KVS_APPLY]
        return _VARIABLE_PARTS.sub(b"", output), writes


_server: Final = Server(KeyDelegate())


def _check(data: bytes) -> None:
    if not data:
        return
    _server.clear_cache()
    response, writes = _server.exchange([data])
    assert b"Internal error" not in response
    assert _server.exchange([data]) == (response, writes), "the cached response differs"
    middle = max(1, len(data) // 2)
    packets = [packet for packet in (data[:1], data[1:middle], data[middle:]) if packet]
    divided_response, divided_writes = _server.exchange(packets)
    if b"100-continue" in data.lower() and response.endswith(_REFUSAL):
        # The handler of such a request starts before the body arrives. It may respond before a fault of the body is seen.
        assert divided_response.startswith(response.removesuffix(_REFUSAL)), "the division changes an earlier response"
    else:
        assert divided_response == response, "the division changes the response"
    assert divided_writes == writes, "the division changes the writes"
    # The agent accepts raw bytes in a target, as Consul does, and aiohttp's parser does not. They never delimit a request.
    bodies = map(_to_ascii, _read_bodies(_TARGETS.sub(lambda target: _to_ascii(target[0]), data)))
    assert all(_to_ascii(write.dir_ent.value or b"") in bodies for write in writes), (
        "a written value is not the body of a request"
    )


def _to_ascii(data: bytes) -> bytes:
    return re.sub(rb"[\x80-\xff]", b"x", data)


def _read_bodies(data: bytes) -> list[bytes]:
    """Return the complete bodies of the PUT requests that aiohttp's parser finds."""
    parser = HttpRequestParser(
        BaseProtocol(_server.loop), _server.loop, 2**16, max_line_size=_MAX_LINE_BYTES, max_field_size=_MAX_LINE_BYTES
    )
    bodies: list[Any] = []
    # An error hides the valid requests before it in the same packet, so each byte is a packet.
    for position in range(len(data)):
        try:
            messages, upgraded, _ = parser.feed_data(data[position : position + 1])
        except HttpProcessingError:
            break
        bodies += [body for message, body in messages if message.method == "PUT"]
        if upgraded:
            break
    return [body.read_nowait() for body in bodies if body.is_eof()]


_CHUNKED: Final = b"PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n"

TARGET = Target(
    _check,
    {
        "GET": encode_request("GET", "/v1/kv/a?raw&index=7&wait=1s", b"", {"Accept_Encoding": "gzip"}),
        "PUT": encode_request("PUT", "/v1/kv/a", b"value"),
        "PUT with parameters": encode_request("PUT", "/v1/kv/a%2Fb?flags=3&cas=0", b"value"),
        "chunked PUT": _CHUNKED,
        "pipelined": encode_request("PUT", "/v1/kv/a", b"value") + encode_request("GET", "/v1/kv/a") + _CHUNKED,
        "transaction": encode_request("PUT", "/v1/txn", b'[{"KV": {"Verb": "set", "Key": "a", "Value": "eA=="}}]'),
        "service": encode_request("PUT", "/v1/agent/service/register", b'{"Name": "web", "Check": {"TTL": "10s"}}'),
        "registration": encode_request("PUT", "/v1/catalog/register", b'{"Node": "n", "Address": "10.0.0.1"}'),
        "session": encode_request("PUT", "/v1/session/create", b'{"TTL": "10s", "Behavior": "delete"}'),
        "complete URL": encode_request("PUT", "http://user@[::1]:8500/v1/kv/a?flags=3", b"value"),
        "closing": encode_request("GET", "/v1/status/leader", b"", {"Connection": "close"}),
        "expect": encode_request("PUT", "/v1/kv/a", b"value", {"Expect": "100-continue"}),
    },
    (b"\r\n", b"\n", b"\r", b"\0", b" \t", b"Transfer-Encoding: chunked", b"Content-Length: 5", b"Connection: close", b"HTTP/1.0",
     b"Expect: 100-continue", b"Upgrade: h2c", b"PUT /v1/kv/", b"?index=7&wait=1s", b"0\r\n\r\n"),
    max_bytes=1024,
)  # fmt: skip
