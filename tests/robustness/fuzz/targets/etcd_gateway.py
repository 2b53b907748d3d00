"""etcd's JSON gateway. The second implementation is protobuf's own converter.

An input is a path, a line break and a body. If it does not begin with a slash, it is the raw data of a connection.

- No input causes an exception or an internal error, and a closed connection leaves no task and no counted memory.
- The handlers get valid messages, and the same ones however the data is divided into packets.
- The JSON that protobuf writes for an accepted message is converted to the same message.
- The response to a well-formed request is complete, and consists of lines of JSON.
"""

import asyncio
import io
import json
from functools import partial
from http.client import HTTPResponse
from typing import Any, Final, cast

from google.protobuf.json_format import MessageToJson

from discovery.features.etcd.api import messages
from discovery.features.etcd.api.gateway.connection import HttpConnection
from discovery.features.etcd.api.gateway.from_json import decode_request
from discovery.features.etcd.api.gateway.routing import Gateway
from discovery.features.etcd.api.methods import METHODS, Method
from discovery.features.etcd.api.options import EtcdOptions
from discovery.transport.grpc.calls import Call, Router
from tests.features.etcd.configuration.samples import example
from tests.robustness.fuzz.connections import Loop
from tests.robustness.fuzz.target import Target
from tests.unit.http.conftest import encode_request

_PATHS: Final = {f"/v3/{path}": method for method in METHODS.values() for path in method.gateway_paths}
_loop: Final = Loop()
_requests: Final[list[tuple[Method, bytes]]] = []


def _respond(method: Method, request: bytes) -> bytes:
    """Record a request, and return a response. It is long enough to be sent in steps if the request has more than 200 bytes."""
    _requests.append((method, request))
    pair = messages.KeyValue(key=request, value=request * 40)
    if method.response is messages.WatchResponse:
        return messages.WatchResponse(events=[messages.Event(kv=pair)]).SerializeToString()
    return messages.PutResponse(prev_kv=pair).SerializeToString() if method.response is messages.PutResponse else b""


async def _serve_stream(method: Method, call: Call) -> None:
    while (request := await call.receive()) is not None:
        call.send(_respond(method, request))


def _create_gateway() -> Gateway:
    router = Router()
    for path, method in METHODS.items():
        if method.streams_requests:
            router.add_bidi_stream(path, partial(_serve_stream, method))
        else:
            router.add_direct(path, lambda request, call: call.respond(_respond(METHODS[call.route.path], request)))
    return Gateway(router, EtcdOptions(requires_identity=False))


_gateway: Final = _create_gateway()


class _Output(io.BytesIO):
    """Output of a connection, as the socket for `HTTPResponse`."""

    def makefile(self, _mode: str) -> io.BytesIO:
        return self


def _exchange(packets: list[bytes]) -> tuple[bytes, list[tuple[Method, bytes]]]:
    _requests.clear()
    _loop.make_connection = lambda: HttpConnection(_gateway)
    output = _loop.exchange(packets, wait_seconds=1)
    assert b"internal error, see" not in output
    assert not asyncio.all_tasks(_loop)
    return output, list(_requests)


def _check(data: bytes) -> None:
    path, _, body = data.partition(b"\n")
    is_well_formed = path.decode("latin-1") in _PATHS
    if data.startswith(b"/"):
        data = b"POST %b HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%b" % (path, len(body), body)
    output, requests = _exchange([data])
    middle, end = len(data) // 2, len(data) * 7 // 8
    _, divided = _exchange([data[:middle], data[middle:end], data[end:]])
    # An invalid chunk closes the connection, possibly before the handler of a stream has taken the requests before it.
    if is_well_formed or not any(method.streams_requests for method, _ in requests + divided):
        assert divided == requests, "the division changes the requests"
    for method, request in requests:
        message = method.request.FromString(request)
        assert decode_request(method.request, MessageToJson(message, indent=None).encode(), 8192) == request
    if is_well_formed:
        response = HTTPResponse(cast(Any, _Output(output)))
        response.begin()
        assert response.status in (200, 400)
        assert all(isinstance(json.loads(line), dict) for line in response.read().splitlines())


def _examples() -> dict[str, bytes]:
    examples = {}
    for name in ("kv/range", "kv/put", "watch", "lease/grant", "auth/user/add", "auth/role/grant", "cluster/member/add"):
        request_type = _PATHS[f"/v3/{name}"].request
        body = MessageToJson(request_type(**example(request_type.DESCRIPTOR, 0)), indent=None)
        examples[name] = f"/v3/{name}\n{body}".encode()
    chunked = b"POST /v3/watch HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n3\r\n{}{\r\n1\r\n}\r\n0\r\n\r\n"
    headers = {"Grpc-Timeout": "5m", "Authorization": "t", "Expect": "100-continue"}
    return examples | {
        "transaction": b'/v3/kv/txn\n{"compare":[{"key":"YQ","target":"MOD","mod_revision":1e3}],'
        b'"success":[{"request_txn":{"failure":[{"requestPut":{"key":"-_8=","lease":"-7"}}]}}]}',
        "stream": b'/v3/lease/keepalive\n{"ID":"1"}\n{"ID":2,"a":"\\"}"}{',
        "chunked": chunked + encode_request("GET", "/version"),
        "pipelined": encode_request("POST", "/v3beta/kv/put", b'{"key":"YQ=="}', headers) * 2,
    }


TARGET = Target(
    _check,
    _examples(),
    (b"null", b"true", b"1e99", b"NaN", b"\\ud800", b"\\u0000", b'{"request_txn":', b"\r\n", b"HTTP/1.0", b"Origin: http://a\r\n",
     b"Transfer-Encoding: chunked\r\n", b"Connection: close\r\n", *(path.encode() + b"\n" for path in _PATHS)),
    max_bytes=1024,
)  # fmt: skip
