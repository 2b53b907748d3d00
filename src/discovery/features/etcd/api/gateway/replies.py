"""HTTP responses, with etcd's headers and error formats."""

import functools
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Final

import msgspec

from discovery.wire.grpc import Status

JSON: Final = "application/json"
GRPC_METADATA: Final = b"Grpc-Metadata-Content-Type: application/grpc\r\n"
_HTTP_STATUSES: Final = {
    Status.CANCELLED: 408,
    Status.INVALID_ARGUMENT: 400,
    Status.DEADLINE_EXCEEDED: 504,
    Status.NOT_FOUND: 404,
    Status.ALREADY_EXISTS: 409,
    Status.PERMISSION_DENIED: 403,
    Status.RESOURCE_EXHAUSTED: 429,
    Status.FAILED_PRECONDITION: 400,
    Status.ABORTED: 409,
    Status.OUT_OF_RANGE: 400,
    Status.UNIMPLEMENTED: 501,
    Status.UNAVAILABLE: 503,
    Status.UNAUTHENTICATED: 401,
}


class Reply(msgspec.Struct, frozen=True):
    """Complete response. `headers` are further lines, each with its line end."""

    status: int
    body: bytes
    content_type: str = "text/plain; charset=utf-8"
    headers: bytes = b""


type Query = Mapping[str, list[str]]
type PageHandler = Callable[[Query], Awaitable[Reply]]
"""Handler for the GET requests of one path."""


def error_reply(status: Status, text: str) -> Reply:
    """Return the error of a unary call. Clients written for etcd 3.5 read `error`, and newer ones `message`."""
    body = msgspec.json.encode({"error": text, "code": status, "message": text})
    return Reply(_HTTP_STATUSES.get(status, 500), body, JSON)


def stream_error_reply(status: Status, text: str) -> Reply:
    """Return the last line of a stream that has failed, with the fields of both etcd 3.5 and 3.6."""
    http = HTTPStatus(_HTTP_STATUSES.get(status, 500))
    error = {"grpc_code": status, "http_code": http, "message": text, "http_status": http.phrase, "code": status}
    return Reply(http.value, msgspec.json.encode({"error": error}) + b"\n", JSON)


@functools.lru_cache(maxsize=64)
def encode_start(status: int, content_type: str, is_http_1_0: bool, keep_alive: bool) -> bytes:
    """Return the status line and the headers that many responses have in common."""
    lines = [
        f"HTTP/1.{0 if is_http_1_0 else 1} {status} {HTTPStatus(status).phrase}",
        "Access-Control-Allow-Headers: accept, content-type, authorization",
        "Access-Control-Allow-Methods: POST, GET, OPTIONS, PUT, DELETE",
        "Access-Control-Allow-Origin: *",
    ]
    if content_type:
        lines.append(f"Content-Type: {content_type}")
    if content_type.startswith("text/"):
        lines.append("X-Content-Type-Options: nosniff")
    if is_http_1_0 == keep_alive:
        lines.append("Connection: keep-alive" if keep_alive else "Connection: close")
    return "\r\n".join([*lines, ""]).encode()
