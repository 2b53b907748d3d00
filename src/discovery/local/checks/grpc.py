"""gRPC checks: the standard health protocol (`grpc.health.v1.Health/Check`) over HTTP/2."""

import asyncio
import ssl as tls
from contextlib import suppress
from typing import Final

from discovery.telemetry.logs import describe_error
from discovery.wire.grpc import GrpcError, Status, build_request_headers, frame_message, read_status, take_message
from discovery.wire.protobuf import InvalidMessage, MessageTooLarge, decode

from .grpc_messages import HealthCheckRequest, HealthCheckResponse
from .http2 import Connection, ProtocolError, Response
from .open_connection import ConnectTimeout, DialError
from .result import Result, critical, passing

_PATH: Final = "/grpc.health.v1.Health/Check"
_STATES: Final = {value.number: name for name, value in HealthCheckResponse.DESCRIPTOR.enum_values_by_name.items()}
_CODES: Final = {str(each.value): each.name.title().replace("_", "").replace("Cancelled", "Canceled") for each in Status}
"""Go's names of the statuses, by the value of `grpc-status`."""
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
            status = decode(HealthCheckResponse, await self._call(), max_fields=_MAX_FIELDS).status
        except MessageTooLarge:
            return critical(str(_RpcError("Internal", f"the response has more than {_MAX_FIELDS} fields")))
        except InvalidMessage:
            return critical(str(_RpcError("Internal", "the response is not a valid protobuf message")))
        except _RpcError as error:
            return critical(str(error))
        except TimeoutError, ConnectTimeout:
            return critical(str(_RpcError("DeadlineExceeded", "context deadline exceeded")))
        except DialError as error:
            text = f'connection error: desc = "transport: Error while dialing {error}"'
            return critical(str(_RpcError("Unavailable", text)))
        except (ProtocolError, OSError, EOFError) as error:
            return critical(str(_RpcError("Unavailable", describe_error(error))))
        if status != HealthCheckResponse.SERVING:
            return critical(f"gRPC {self._target} serving status: {_STATES.get(status, status)}")
        return passing(f"gRPC check {self._target}: success")

    async def _call(self) -> bytes:
        """Call the health service and return its response message. Raises `_RpcError`."""
        headers = build_request_headers(self._server_name or self._address, _PATH, has_tls=self._context is not None)
        headers["user-agent"] = "Consul Health Check"
        request = HealthCheckRequest(service=self._service).SerializeToString()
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
