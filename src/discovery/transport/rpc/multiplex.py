"""Connection with a yamux session: transfers data between session and transport, and detects a dead peer with pings."""

import asyncio
import logging
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any, Final

from discovery.tasks import charge, client_address, get_scheduler, runtime, start_task
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport.connection import HIGH_WATER_BYTES, WRITE_TIMEOUT_SECONDS, Connection
from discovery.wire import yamux

_limited_log = RateLimitedLog(logging.getLogger(__name__))

KEEP_ALIVE_SECONDS: Final = 30.0
"""Time between pings."""

_MAX_UNSENT_BYTES: Final = 4 * HIGH_WATER_BYTES
"""Maximum number of unsent bytes of a connection.

Stream data waits while the connection is congested, so only a peer that keeps sending frames without reading the responses can
exceed this limit.
"""
_MAX_WRITES: Final = 8
"""Maximum number of writes, of about 1 MiB each, in one event loop iteration."""
_SEND_SECONDS: Final = 0.01
"""Time after which the rest of the output waits for the next event loop iteration."""
_PORTION_BYTES: Final = 8192
"""Maximum size of the received data that is processed without a pause. The data may consist of many tiny frames."""


class MultiplexedConnection(Connection):
    """Base class for both sides of a multiplexed connection. Subclasses handle the events of the streams.

    All output of one event loop iteration is written together, so that the replies on many streams need one write.
    """

    def __init__(self, session: yamux.Session, *, keep_alive: float = KEEP_ALIVE_SECONDS) -> None:
        super().__init__()
        self.session = session
        self._keep_alive = keep_alive
        self._keep_alive_timer: asyncio.TimerHandle | None = None
        self._pending_ping: int | None = None
        self._flush_scheduled = False
        self._unprocessed = b""
        """Received data that waits for a later event loop iteration. No more is read until then."""
        self._processing: asyncio.Task[None] | None = None
        """Task that processes the waiting data. This reference keeps it alive."""
        self._handlers: dict[type[yamux.Event], Callable[[Any], None]] = {
            yamux.StreamOpened: lambda event: self.stream_opened(event.stream_id),
            yamux.StreamEnded: lambda event: self.stream_ended(event.stream_id),
            yamux.StreamReset: lambda event: self.stream_reset(event.stream_id),
            yamux.PingAcknowledged: lambda event: self._on_ping_acknowledged(event.value),
            yamux.GoAwayReceived: lambda event: self.go_away_received(event.reason),
        }

    # --- Events, for subclasses --------------------------------------------------------------------------------------

    def stream_opened(self, stream_id: int) -> None:
        """Handle a new stream of the peer."""

    def stream_data_received(self, stream_id: int, data: bytes) -> None:
        """Handle data of a stream. Call `session.extend_window` when it is consumed."""

    def stream_ended(self, stream_id: int) -> None:
        """Handle a stream on which the peer has finished sending."""

    def stream_reset(self, stream_id: int) -> None:
        """Handle a stream that the peer reset."""

    def stream_drained(self, stream_id: int) -> None:
        """Handle a stream whose queued data has all been written to the transport."""

    def output_written(self) -> None:
        """Handle the event that queued data has been written to the transport. Subclasses may override this."""

    def go_away_received(self, reason: int) -> None:
        """Handle the peer's go-away frame, which means that the peer accepts no new streams."""

    # --- Output ------------------------------------------------------------------------------------------------------

    def send(self, stream_id: int, data: bytes) -> None:
        """Queue data on a stream. The next flush writes it."""
        self.session.send(stream_id, data)
        self.schedule_flush()

    def schedule_flush(self) -> None:
        """Write the output of the session in the next event loop iteration."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            asyncio.get_running_loop().call_soon(self._flush)

    def close(self) -> None:
        """Send a go-away frame and close the connection. Calls in progress fail on both sides."""
        if not self.closing:
            self.session.go_away()
            self._write(control_only=True)
            self.transport.close()

    def _flush(self) -> None:
        self._flush_scheduled = False
        if self.closing:
            return
        end = runtime.monotonic() + _SEND_SECONDS
        for _ in range(_MAX_WRITES):
            if not self._write(control_only=self.congested):
                break
            if self.transport.get_write_buffer_size() > _MAX_UNSENT_BYTES:
                _limited_log.warning("closing connection, the peer does not read", peer=self.peer)
                self.transport.abort()
                return
            if not self.session.has_output:
                break
            if runtime.monotonic() > end:
                self.schedule_flush()
                break
        else:
            self.schedule_flush()
        for stream_id in self.session.take_drained_streams():
            self.stream_drained(stream_id)
        self.output_written()

    def _write(self, *, control_only: bool) -> bool:
        data = self.session.data_to_send(control_only=control_only)
        if data:
            self.transport.write(data)
        return bool(data)

    # --- Protocol of the transport -----------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.context = copy_context()
        self.context.run(client_address.set, self.peer_host)
        self._keep_alive_timer = asyncio.get_running_loop().call_later(self._keep_alive, self._check_alive)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._keep_alive_timer is not None:
            self._keep_alive_timer.cancel()
        # The handlers and the variables of the context refer to this connection.
        self._handlers.clear()
        self.context = Context()
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        if self._unprocessed:
            self._unprocessed += data
        elif len(data) <= _PORTION_BYTES:
            self._process(data)
        else:
            self._unprocessed = data
            self.transport.pause_reading()
            self._processing = start_task(charge(self.peer_host, "RPC", self._process_in_portions()), context=self.context)

    async def _process_in_portions(self) -> None:
        """Process the received data in portions, as the `WorkScheduler` allows. The data may contain thousands of calls."""
        scheduler = get_scheduler()
        while self._unprocessed and not self.closing:
            if not scheduler.has_time():
                await scheduler.wait()
            data = self._unprocessed
            self._unprocessed = b""
            for start in range(0, len(data), _PORTION_BYTES):
                if start and not scheduler.has_time():
                    self._unprocessed = data[start:] + self._unprocessed
                    break
                if self.closing:
                    return
                self._process(data[start : start + _PORTION_BYTES])
        if not self.closing:
            self.transport.resume_reading()

    def _process(self, data: bytes) -> None:
        try:
            events = self.session.receive_data(data)
        except yamux.ProtocolError as error:
            _limited_log.warning("closing connection, the peer violated the yamux protocol", peer=self.peer, error=error)
            self._write(control_only=True)
            self.transport.close()
            return
        for event in events:
            if isinstance(event, yamux.DataReceived):
                self.stream_data_received(event.stream_id, event.data)
            else:
                self._handlers[type(event)](event)
        if self.session.has_output:
            self.schedule_flush()

    def resume_writing(self) -> None:
        super().resume_writing()
        self.schedule_flush()

    # --- Keep-alive --------------------------------------------------------------------------------------------------

    def _check_alive(self) -> None:
        """Send a ping, or close the connection if the previous ping has no response."""
        loop = asyncio.get_running_loop()
        if self._pending_ping is not None:
            _limited_log.warning("closing connection, the peer did not respond to a ping", peer=self.peer)
            self.transport.abort()
            return
        for stream_id in self.session.reset_stale_streams():
            _limited_log.warning("closing stream, the peer does not read", peer=self.peer)
            self.stream_reset(stream_id)
        self._pending_ping = self.session.ping()
        self.schedule_flush()
        self._keep_alive_timer = loop.call_later(min(WRITE_TIMEOUT_SECONDS, self._keep_alive), self._check_alive)

    def _on_ping_acknowledged(self, value: int) -> None:
        if value == self._pending_ping and self._keep_alive_timer is not None:
            self._pending_ping = None
            self._keep_alive_timer.cancel()
            self._keep_alive_timer = asyncio.get_running_loop().call_later(self._keep_alive, self._check_alive)
