"""HTTP/2 connection that answers `grpc.health.v1.Health/Check` for the agent as a whole.

Sources: the gRPC documents "gRPC over HTTP2" and "Health Checking Protocol".
"""

import asyncio
import logging
from contextlib import suppress
from typing import Final, cast

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, Event, RequestReceived, StreamEnded, StreamReset
from h2.exceptions import ProtocolError, StreamClosedError

from discovery.telemetry.rate_limited_log import RateLimitedLog

_log = RateLimitedLog(logging.getLogger(__name__))

IDLE_TIMEOUT_SECONDS: Final = 60.0
"""Time after which a connection without a complete call is closed."""
_PORTION_BYTES: Final = 1024
"""Size of the data that is processed without a pause. It may consist of tiny frames."""
_HEALTH_CHECK: Final = b"/grpc.health.v1.Health/Check"
_EMPTY_MESSAGE_BYTES: Final = 5
"""Size of a request that names no service: only the flag for compression and the length."""
_SERVING: Final = b"\x00\x00\x00\x00\x02\x08\x01"
"""`HealthCheckResponse` with the status SERVING."""
_HEADERS: Final = ((":status", "200"), ("content-type", "application/grpc"))
_OK, _NOT_FOUND, _UNIMPLEMENTED = "0", "5", "12"


class GrpcConnection(asyncio.Protocol):
    """Connection of one client. `transports` contains those of all open connections."""

    def __init__(self, transports: set[asyncio.Transport], max_connections: int) -> None:
        self._transports = transports
        self._max_connections = max_connections
        self._loop = asyncio.get_running_loop()
        self._http2 = H2Connection(H2Configuration(client_side=False))
        self._unread = bytearray()
        self._request_bytes: dict[int, int] = {}
        """Received size of each incomplete health check, by stream."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._idle_timer = self._loop.call_later(IDLE_TIMEOUT_SECONDS, self._transport.abort)
        if len(self._transports) >= self._max_connections:
            self._abort(f"{self._max_connections} connections are open; raise the limit for open files to allow more")
            return
        self._transports.add(self._transport)
        self._http2.initiate_connection()
        self._transport.write(self._http2.data_to_send())

    def connection_lost(self, exc: Exception | None) -> None:
        self._idle_timer.cancel()
        self._transports.discard(self._transport)
        # The object refers to its own methods, and old objects are never garbage collected.
        vars(self._http2).clear()

    def pause_writing(self) -> None:
        self._abort("the client does not read its responses")

    def data_received(self, data: bytes) -> None:
        if not self._unread:
            self._transport.pause_reading()
            self._loop.call_soon(self._process_portion)
        self._unread += data

    def _process_portion(self) -> None:
        if self._transport not in self._transports or self._transport.is_closing():
            return
        try:
            for event in self._http2.receive_data(bytes(self._unread[:_PORTION_BYTES])):
                # A later frame in the same data may have cancelled the call.
                with suppress(StreamClosedError):
                    self._handle(event)
        except ProtocolError as error:
            self._abort(f"invalid HTTP/2 ({type(error).__name__})")
            return
        del self._unread[:_PORTION_BYTES]
        if self._unread:
            self._loop.call_soon(self._process_portion)
        else:
            self._transport.resume_reading()
        self._transport.write(self._http2.data_to_send())

    def _handle(self, event: Event) -> None:
        if isinstance(event, RequestReceived):
            if (b":path", _HEALTH_CHECK) in event.headers:
                self._request_bytes[event.stream_id] = 0
            else:
                self._fail(event.stream_id, _UNIMPLEMENTED, f"unknown method, this agent serves {_HEALTH_CHECK.decode()}")
        elif isinstance(event, DataReceived):
            self._http2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            if event.stream_id in self._request_bytes:
                self._request_bytes[event.stream_id] += len(event.data)
        elif isinstance(event, StreamEnded) and event.stream_id in self._request_bytes:
            self._respond(event.stream_id, self._request_bytes.pop(event.stream_id))
        elif isinstance(event, StreamReset):
            self._request_bytes.pop(event.stream_id, None)

    def _respond(self, stream_id: int, request_bytes: int) -> None:
        self._idle_timer.cancel()
        self._idle_timer = self._loop.call_later(IDLE_TIMEOUT_SECONDS, self._transport.abort)
        if request_bytes != _EMPTY_MESSAGE_BYTES:
            self._fail(stream_id, _NOT_FOUND, "unknown service, leave its name empty to check the agent")
            return
        self._http2.send_headers(stream_id, _HEADERS)
        self._http2.send_data(stream_id, _SERVING)
        self._http2.send_headers(stream_id, [("grpc-status", _OK)], end_stream=True)

    def _fail(self, stream_id: int, status: str, text: str) -> None:
        self._http2.send_headers(stream_id, [*_HEADERS, ("grpc-status", status), ("grpc-message", text)], end_stream=True)

    def _abort(self, reason: str) -> None:
        _log.warning("closing gRPC connection", client=self._transport.get_extra_info("peername"), reason=reason)
        self._transport.abort()
