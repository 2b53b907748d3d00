"""HTTP/2 connection that answers `grpc.health.v1.Health/Check` for the agent as a whole, and carries streaming calls.

Sources: the gRPC documents "gRPC over HTTP2" and "Health Checking Protocol".
"""

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Final, cast

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, Event, RequestReceived, StreamEnded, StreamReset
from h2.exceptions import ProtocolError, StreamClosedError

from discovery.model.limits import ClientQuota, MemoryBudget
from discovery.tasks import start_task
from discovery.telemetry.rate_limited_log import RateLimitedLog

from .streams import GrpcError, Status, Stream, StreamHandler, escape_status_text

_log = RateLimitedLog(logging.getLogger(__name__))
# Its debug lines contain all headers, and so the tokens of proxies.
logging.getLogger("hpack").setLevel(logging.INFO)

IDLE_TIMEOUT_SECONDS: Final = 60.0
"""Time after which a connection without a complete call or an open stream is closed."""
_PORTION_BYTES: Final = 1024
"""Size of the data that is processed without a pause. It may consist of tiny frames."""
_HEALTH_CHECK: Final = "/grpc.health.v1.Health/Check"
_EMPTY_MESSAGE_BYTES: Final = 5
"""Size of a request that names no service: only the flag for compression and the length."""
_SERVING: Final = b"\x00\x00\x00\x00\x02\x08\x01"
"""`HealthCheckResponse` with the status SERVING."""
_HEADERS: Final = ((":status", "200"), ("content-type", "application/grpc"))
_MAX_UNREAD_BYTES: Final = 2 * 2**20
"""Limit for the incomplete messages of all streams of a connection."""
_MAX_UNSENT_BYTES: Final = 32 * 2**20


class GrpcConnection(asyncio.Protocol):
    """Connection of one client. `transports` contains those of all open connections."""

    def __init__(
        self, transports: set[asyncio.Transport], quota: ClientQuota, budget: MemoryBudget, handlers: Mapping[str, StreamHandler]
    ) -> None:
        self._handlers = handlers
        self._streams: dict[int, Stream] = {}
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._transports = transports
        self._quota = quota
        self._budget = budget
        self._loop = asyncio.get_running_loop()
        self._http2 = H2Connection(H2Configuration(client_side=False))
        self._unread = bytearray()
        self._request_bytes: dict[int, int] = {}
        """Received size of each incomplete health check, by stream."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._idle_timer = self._loop.call_later(IDLE_TIMEOUT_SECONDS, self._close_if_idle)
        peer = transport.get_extra_info("peername")
        self._client: str = peer[0] if isinstance(peer, tuple) else ""
        if not self._quota.acquire(self._client):
            self.abort(self._quota.describe_refusal("limits.grpc_max_conns_per_client"))
            return
        self._transports.add(self._transport)
        self._http2.initiate_connection()
        self._transport.write(self._http2.data_to_send())

    def connection_lost(self, exc: Exception | None) -> None:
        self._idle_timer.cancel()
        if self._transport in self._transports:
            self._transports.remove(self._transport)
            self._quota.release(self._client)
        self._budget.update(self, 0)
        for stream_id in list(self._streams):
            self._cancel_stream(stream_id)
        # The object refers to its own methods, which is a reference cycle.
        vars(self._http2).clear()

    def pause_writing(self) -> None:
        self.abort("the client does not read its responses")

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
            self.abort(f"invalid HTTP/2 ({type(error).__name__})")
            return
        del self._unread[:_PORTION_BYTES]
        if self._unread:
            self._loop.call_soon(self._process_portion)
        else:
            self._transport.resume_reading()
        self._flush()

    def _handle(self, event: Event) -> None:
        if isinstance(event, RequestReceived):
            self._start_call(event.stream_id, {name.decode("latin-1"): value.decode("latin-1") for name, value in event.headers})
        elif isinstance(event, DataReceived):
            self._http2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            if event.stream_id in self._request_bytes:
                self._request_bytes[event.stream_id] += len(event.data)
            elif event.stream_id in self._streams:
                self._streams[event.stream_id].feed(event.data)
                if sum(len(stream.unread) for stream in self._streams.values()) > _MAX_UNREAD_BYTES:
                    self.abort(f"its requests are larger than {_MAX_UNREAD_BYTES} bytes")
        elif isinstance(event, StreamEnded) and event.stream_id in self._request_bytes:
            self._respond(event.stream_id, self._request_bytes.pop(event.stream_id))
        elif isinstance(event, StreamEnded) and event.stream_id in self._streams:
            self._streams[event.stream_id].feed(b"", is_last=True)
        elif isinstance(event, StreamReset):
            self._request_bytes.pop(event.stream_id, None)
            self._cancel_stream(event.stream_id)

    def _start_call(self, stream_id: int, metadata: Mapping[str, str]) -> None:
        path = metadata.get(":path", "")
        if path == _HEALTH_CHECK:
            self._request_bytes[stream_id] = 0
        elif path in self._handlers:
            self._http2.send_headers(stream_id, _HEADERS)
            self._streams[stream_id] = Stream(metadata, self._flush)
            self._tasks[stream_id] = start_task(self._serve_stream(stream_id, self._handlers[path]))
        else:
            served = " and ".join([_HEALTH_CHECK, *self._handlers])
            self._fail(stream_id, Status.UNIMPLEMENTED, f"unknown method, this agent serves {served}")

    def _respond(self, stream_id: int, request_bytes: int) -> None:
        self._restart_idle_timer()
        if request_bytes != _EMPTY_MESSAGE_BYTES:
            self._fail(stream_id, Status.NOT_FOUND, "unknown service, leave its name empty to check the agent")
            return
        self._http2.send_headers(stream_id, _HEADERS)
        self._http2.send_data(stream_id, _SERVING)
        self._http2.send_headers(stream_id, _build_trailers(Status.OK), end_stream=True)

    def _fail(self, stream_id: int, status: Status, text: str) -> None:
        self._http2.send_headers(stream_id, [*_HEADERS, *_build_trailers(status, text)], end_stream=True)

    # --- Streams ------------------------------------------------------------------------------------------------------

    async def _serve_stream(self, stream_id: int, handler: StreamHandler) -> None:
        trailers = _build_trailers(Status.OK)
        try:
            await handler(self._streams[stream_id])
        except GrpcError as error:
            trailers = _build_trailers(error.status, str(error))
        except Exception:
            logging.getLogger(__name__).exception("gRPC call failed")
            trailers = _build_trailers(Status.INTERNAL, "internal error, see the log of the agent")
        if self._streams.pop(stream_id, None) is not None:
            del self._tasks[stream_id]
            # The client may have closed its side of the stream or of the connection already.
            with suppress(ProtocolError):
                self._http2.send_headers(stream_id, trailers, end_stream=True)
                self._http2.reset_stream(stream_id)
            self._flush()

    def _cancel_stream(self, stream_id: int) -> None:
        if self._streams.pop(stream_id, None) is not None:
            self._tasks.pop(stream_id).cancel()

    def _flush(self) -> None:
        """Send the data of all streams as far as flow control allows, and all other frames."""
        if self._transport not in self._transports or self._transport.is_closing():
            return
        for stream_id, stream in list(self._streams.items()):
            try:
                self._send_data(stream_id, stream.unsent)
            except ProtocolError:
                self._cancel_stream(stream_id)
        self._transport.write(self._http2.data_to_send())
        if sum(len(stream.unsent) for stream in self._streams.values()) > _MAX_UNSENT_BYTES:
            self.pause_writing()
        self._budget.update(self, len(self._unread) + sum(stream.request_bytes for stream in self._streams.values()))

    def _send_data(self, stream_id: int, data: bytearray) -> None:
        while data and (size := min(self._http2.local_flow_control_window(stream_id), self._http2.max_outbound_frame_size)) > 0:
            # Only clients for which a handler has a response may occupy a large buffer.
            self._transport.set_write_buffer_limits(_MAX_UNSENT_BYTES)
            self._http2.send_data(stream_id, bytes(data[:size]))
            del data[:size]

    # --- Closing ------------------------------------------------------------------------------------------------------

    def _restart_idle_timer(self) -> None:
        self._idle_timer.cancel()
        self._idle_timer = self._loop.call_later(IDLE_TIMEOUT_SECONDS, self._close_if_idle)

    def _close_if_idle(self) -> None:
        if self._streams:
            self._restart_idle_timer()
        else:
            self._transport.abort()

    def abort(self, reason: str) -> None:
        _log.warning("closing gRPC connection", client=self._transport.get_extra_info("peername"), reason=reason)
        self._transport.abort()


def _build_trailers(status: Status, text: str = "") -> list[tuple[str, str]]:
    return [("grpc-status", str(status)), ("grpc-message", escape_status_text(text))]
