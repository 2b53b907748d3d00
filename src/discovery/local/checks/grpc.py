"""gRPC checks: the standard health protocol (`grpc.health.v1.Health/Check`) over HTTP/2.

Source: gRPC health checking protocol; gRPC over HTTP/2; protobuf encoding. Both messages have one field: the name of the service
in the request, and its status in the response.
"""

import asyncio
import ssl as tls
from contextlib import suppress
from typing import Final

from discovery.syntax.varint import encode_varint, read_varint
from discovery.telemetry.logs import describe_error
from discovery.wire.grpc import GrpcError, Status, build_request_headers, frame_message, read_status, take_message

from .http2 import Connection, ProtocolError, Response
from .open_connection import ConnectTimeout, DialError
from .result import Result, critical, passing

_PATH: Final = "/grpc.health.v1.Health/Check"
_STATES: Final = {0: "UNKNOWN", 1: "SERVING", 2: "NOT_SERVING", 3: "SERVICE_UNKNOWN"}
_SERVING: Final = 1
_CODES: Final = {str(each.value): each.name.title().replace("_", "").replace("Cancelled", "Canceled") for each in Status}
"""Go's names of the statuses, by the value of `grpc-status`."""
_VARINT: Final = 0
_LENGTH_PREFIXED: Final = 2
_FIXED_BYTES: Final = {1: 8, 5: 4}
"""Size in bytes of protobuf's fixed-width values, by wire type."""
_STATUS_TAG: Final = 1 << 3 | _VARINT
_MAX_FIELDS: Final = 10_000
"""Maximum number of protobuf fields in a response, so that decoding it cannot block the event loop for long."""


class _RpcError(Exception):
    """Failed call. The text has the format of the gRPC library for Go."""

    def __init__(self, code: str, description: str) -> None:
        super().__init__(f"rpc error: code = {code} desc = {description}")


class GrpcProbe:
    """Probe of `target`: `host:port` for the whole server, or `host:port/service` for one service. `timeout` is in seconds."""

    def __init__(self, target: str, timeout: float, context: tls.SSLContext | None, server_name: str = "") -> None:
        self._target = target
        self._address, _, self._service = target.partition("/")
        self._timeout = timeout
        self._context = context
        self._server_name = server_name

    async def run(self) -> Result:
        try:
            status = _decode_status(await self._call())
        except _RpcError as error:
            return critical(str(error))
        except (TimeoutError, ConnectTimeout):
            return critical(str(_RpcError("DeadlineExceeded", "context deadline exceeded")))
        except DialError as error:
            text = f'connection error: desc = "transport: Error while dialing {error}"'
            return critical(str(_RpcError("Unavailable", text)))
        except (ProtocolError, OSError, EOFError) as error:
            return critical(str(_RpcError("Unavailable", describe_error(error))))
        if status != _SERVING:
            return critical(f"gRPC {self._target} serving status: {_STATES.get(status, status)}")
        return passing(f"gRPC check {self._target}: success")

    async def _call(self) -> bytes:
        """Call the health service and return its response message. Raises `_RpcError`."""
        headers = build_request_headers(self._server_name or self._address, _PATH, has_tls=self._context is not None)
        headers["user-agent"] = "Consul Health Check"
        request = _encode_request(self._service)
        deadline = asyncio.get_running_loop().time() + self._timeout
        connection = await Connection.open(self._address, self._timeout, self._context, self._server_name)
        try:
            async with asyncio.timeout_at(deadline):
                return _extract_message(await connection.request(list(headers.items()), frame_message(request)))
        finally:
            connection.close()


def _extract_message(response: Response) -> bytes:
    headers = response.headers
    status, text = read_status(headers)
    if status is None:
        http = headers.get(":status", "none")
        text = "server closed the stream without sending trailers" if http == "200" else f"unexpected HTTP status code {http}"
        raise _RpcError("Internal" if http == "200" else "Unknown", text)
    if status is not Status.OK:
        code = headers["grpc-status"]
        raise _RpcError(_CODES.get(code, f"Code({code})"), text)
    content_type = headers.get("content-type", "")
    if not content_type.startswith("application/grpc"):
        raise _RpcError("Unknown", f'transport: received unexpected content-type "{content_type}"')
    with suppress(GrpcError):
        if (message := take_message(response.body)) is not None and not response.body:
            return message
    raise _RpcError("Internal", "the response is not a single uncompressed message")


def _encode_request(service: str) -> bytes:
    """Encode a `HealthCheckRequest`: field 1 is a string, which is omitted if empty."""
    name = service.encode()
    return b"\x0a" + encode_varint(len(name)) + name if name else b""


def _decode_status(message: bytes) -> int:
    """Decode the status of a `HealthCheckResponse`: the last field 1, or 0 if there is none. Raises `_RpcError`."""
    status = position = 0
    try:
        for _ in range(_MAX_FIELDS):
            if position == len(message):
                return status
            tag, position = read_varint(message, position)
            if tag & 7 in (_VARINT, _LENGTH_PREFIXED):
                value, position = read_varint(message, position)
                position += value if tag & 7 == _LENGTH_PREFIXED else 0
                status = value if tag == _STATUS_TAG else status
            else:
                position += _FIXED_BYTES[tag & 7]
    except LookupError:
        raise _RpcError("Internal", "the response is not a valid protobuf message") from None
    raise _RpcError("Internal", f"the response has more than {_MAX_FIELDS} fields")
