"""Headers, trailers and compression of gRPC. The texts of errors are those that clients know from Go's servers."""

import re
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from discovery.wire.grpc import GrpcError, Status, escape_status_text
from discovery.wire.http2.headers import decode_string, encode_header

from .calls import Metadata, Route, Router
from .options import GrpcOptions

_CONTENT_TYPE: Final = re.compile(rb"application/grpc($|[+;])")
_TIMEOUT: Final = re.compile(rb"(\d{1,9})([HMSmun])")
_SECONDS: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_GZIP_FORMAT: Final = 16 + zlib.MAX_WBITS

RESPONSE_HEADERS: Final = b"\x88\x0f\x10\x10application/grpc"
"""`:status: 200` and the content type, with the names from HPACK's static table."""
OK_TRAILERS: Final = encode_header(b"grpc-status", b"0")


@dataclass(frozen=True, slots=True)
class RequestHead:
    route: Route
    metadata: Metadata
    uses_gzip: bool


def interpret_headers(
    router: Router, options: GrpcOptions, common_name: str, headers: Mapping[bytes, bytes]
) -> RequestHead | bytes:
    """Return the route and the metadata of a request. If the request must be rejected, return the encoded response headers."""
    if not _CONTENT_TYPE.match(headers.get(b"content-type", b"")):
        return _refuse(415, Status.INVALID_ARGUMENT, "expected the content type application/grpc, use HTTP/1.1 for JSON")
    if headers.get(b":method") != b"POST":
        return _refuse(405, Status.INTERNAL, "expected the method POST")
    path = headers.get(b":path", b"").decode("latin-1")
    if (route := router.routes.get(path)) is None:
        if options.refusal_text:
            return _refuse(200, Status.PERMISSION_DENIED, options.refusal_text)
        return _refuse(200, Status.UNIMPLEMENTED, _describe_unknown_path(router, path))
    encoding = headers.get(b"grpc-encoding", b"").decode("latin-1")
    if encoding not in ("", "identity", "gzip"):
        return _refuse(200, Status.UNIMPLEMENTED, f'grpc: Decompressor is not installed for grpc-encoding "{encoding}"')
    token = next(filter(None, map(headers.get, options.token_headers)), b"").decode("latin-1")
    metadata = Metadata(
        requires_leader=headers.get(b"hasleader") == b"true",
        token=token,
        common_name=common_name,
        min_query_index=headers.get(b"min-query-index", b""),
        max_query_time=headers.get(b"max-query-time", b""),
    )
    return RequestHead(route, metadata, encoding == "gzip")


def encode_trailers(status: Status, text: str) -> bytes:
    return encode_header(b"grpc-status", b"%d" % status) + encode_header(b"grpc-message", escape_status_text(text).encode())


def decode_timeout(encoded: bytes) -> float:
    """Convert the HPACK-encoded value of the header `grpc-timeout` to seconds. Raises `GrpcError`."""
    return parse_timeout(decode_string(encoded) or b"")


def parse_timeout(text: bytes) -> float:
    """Convert a timeout such as `500m` to seconds. Raises `GrpcError`."""
    match = _TIMEOUT.fullmatch(text)
    if match is None:
        raise GrpcError(Status.INTERNAL, "malformed grpc-timeout, expected a number and a unit such as 500m")
    return int(match[1]) * _SECONDS[match[2]]


def decompress(message: bytes, max_bytes: int) -> bytes:
    """Decompress a message in gzip format. Raises `GrpcError`."""
    decompressor = zlib.decompressobj(_GZIP_FORMAT)
    try:
        result = decompressor.decompress(message, max_bytes + 1)
    except zlib.error as error:
        raise GrpcError(Status.INTERNAL, f"grpc: failed to decompress the received message: {error}") from None
    if len(result) > max_bytes:
        text = f"grpc: received message after decompression larger than max ({len(result)} vs. {max_bytes})"
        raise GrpcError(Status.RESOURCE_EXHAUSTED, text)
    if not decompressor.eof or decompressor.unused_data:
        raise GrpcError(Status.INTERNAL, "grpc: failed to decompress the received message: expected one complete gzip member")
    return result


def _describe_unknown_path(router: Router, path: str) -> str:
    service, _, method = path.removeprefix("/").rpartition("/")
    if any(known.startswith(f"/{service}/") for known in router.routes):
        return f"unknown method {method} for service {service}"
    return f"unknown service {service}"


def _refuse(http_status: int, status: Status, text: str) -> bytes:
    headers = {b":status": b"%d" % http_status, b"content-type": b"application/grpc", b"grpc-accept-encoding": b"gzip"}
    return b"".join(encode_header(*header) for header in headers.items()) + encode_trailers(status, text)
