"""What all HTTP/1 connections share: deadlines, flow control in both directions, and the way they close.

A client that has given up looks the same as one that has only closed its sending side, as `nc` does, and still waits. The rule: a
complete request gets its response, except that a write is not started if it has waited for a paused agent and its client has
closed. That client has probably timed out and written a newer value elsewhere, which the late write would undo.
"""

import asyncio
import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import Final, cast

from discovery.http.request.parser import RequestParser
from discovery.tasks import Pauses, running_time
from discovery.tasks.request_budget import Reservation
from discovery.tasks.response_memory import LARGE_BYTES
from discovery.tasks.socket_state import is_closed_by_peer, measure_data_age
from discovery.telemetry import fields

_log = logging.getLogger(__name__)

HEAD_TIMEOUT_SECONDS: Final = 10.0
"""Time in which the head of a request must arrive, from its first byte."""
BODY_TIMEOUT_SECONDS: Final = 60.0
"""Time after which a connection is closed if no more data of an incomplete body arrives."""
FIRST_REQUEST_TIMEOUT_SECONDS: Final = 60.0
"""Time in which a client must begin to send its first request."""
IDLE_TIMEOUT_SECONDS: Final = 3630.0
"""Time after which a connection without further requests is closed. It is longer than that of usual proxies."""
WRITE_TIMEOUT_SECONDS: Final = 60.0
"""Time after which a connection is closed if its client reads nothing of a response."""
REFUSAL_TIMEOUT_SECONDS: Final = 5.0
"""Time that a rejected client has to send its request, and then to read the response and to disconnect."""
HALF_CLOSED_SECONDS: Final = 10.0
"""Time for which a client that has closed its sending side can wait for a response. It exceeds the default hold time."""
LATE_WRITE: Final = "The request was not executed, because the agent was paused and the client has closed the connection. Retry."
_BACKLOG_SECONDS: Final = 60.0
"""Time after a pause in which the agent may still find requests that arrived during the pause."""
_IN_TRANSIT_SECONDS: Final = 1.0
"""Time after a pause in which the rest of such a request may arrive, because the socket buffers were full."""


class BaseConnection(asyncio.Protocol, ABC):
    """Connection of one client, with one request at a time. A subclass parses `_unread`, and responds.

    There is one deadline at a time. The subclass says what it waits for with `_await_head`, `_await_body` and `_await_request`.
    """

    __slots__ = (
        "_accepts_requests", "_deadline", "_drain_waiter", "_is_half_closed", "_loop", "_reading_paused", "_reservation",
        "_running_clock", "_timer", "_timer_due", "_transport", "_unread", "_write_timer", "certificate_end", "idle_since",
        "is_writable", "remote",
    )  # fmt: skip

    _transport: asyncio.Transport

    def __init__(self, reservation: Reservation) -> None:
        self.remote = ""
        """IP address of the client. Empty for a socket file."""
        self.certificate_end = ""
        """End of the validity of the client's certificate, as OpenSSL writes it. Empty if no certificate was verified."""
        self.is_writable = True
        """Whether more data may be written.

        False while the transport's send buffer is full, because the client reads too slowly.
        """
        self._loop = asyncio.get_running_loop()
        self.idle_since = self._loop.time()
        """Event loop time at which the connection was opened or its last request ended."""
        self._reservation = reservation
        self._accepts_requests = True
        """Whether further requests are accepted.

        It is false after the last response, and any data that arrives then is discarded.
        """
        self._unread = b""
        """Received data that was not processed yet."""
        self._reading_paused = self._is_half_closed = False
        self._running_clock = running_time.get_clock(self._loop)
        self._deadline = self._timer_due = math.inf
        self._timer: asyncio.TimerHandle | None = None
        self._write_timer: asyncio.TimerHandle | None = None
        self._drain_waiter: asyncio.Future[None] | None = None

    # --- Opening and closing -----------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports implement the interface, but do not inherit from the class.
        self._transport = cast(asyncio.Transport, transport)
        if isinstance(peer := transport.get_extra_info("peername"), tuple):
            self.remote = str(peer[0])
        if certificate := transport.get_extra_info("peercert"):
            self.certificate_end = certificate["notAfter"]
        self._set_deadline(FIRST_REQUEST_TIMEOUT_SECONDS)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._accepts_requests = False
        self._unread = b""
        self._reservation.release()
        # No timer is started later, because no deadline is earlier than this.
        self._timer_due = -math.inf
        for timer in (self._timer, self._write_timer):
            if timer is not None:
                timer.cancel()
        if self._drain_waiter is not None and not self._drain_waiter.done():
            self._drain_waiter.set_exception(ConnectionResetError("the client has disconnected"))

    def eof_received(self) -> bool:
        # The event loop cannot keep a TLS connection half open.
        self._is_half_closed = self._transport.can_write_eof()
        if self._is_half_closed:
            self._close_if_answered()
        return self._is_half_closed

    def _close_if_answered(self) -> None:
        """Close a half-closed connection, or limit the wait if a response is due. Call it again after each response."""
        if self._is_response_due():
            self._set_deadline(HALF_CLOSED_SECONDS)
        else:
            self.close()

    @abstractmethod
    def _is_response_due(self) -> bool:
        """Return whether a complete request has no response yet. Blocking queries and streams do not count."""

    def _is_abandoned(self) -> bool:
        """Return whether the received data has waited for a pause of this process, and the client has closed its side."""
        since_pause = self._running_clock.measure_since_pause()
        if since_pause > _BACKLOG_SECONDS:
            return False
        sock = None if self._transport.is_closing() else self._transport.get_extra_info("socket")
        return sock is None or (is_closed_by_peer(sock) and since_pause - measure_data_age(sock) < _IN_TRANSIT_SECONDS)

    def close(self) -> None:
        """Close the connection when the client has read what was written."""
        if self._transport.is_closing():
            return
        if self.is_writable and self._transport.get_write_buffer_size():
            self._check_write_progress(None)  # The transport would wait forever for a client that does not read.
        self._transport.close()

    def _close_after_request(self) -> None:
        """Discard the rest of the request, and then close.

        If the connection were closed with unread data, it would be reset, and the client would not receive the response.
        """
        self._accepts_requests = False
        self._unread = b""
        self._pause_reading(False)
        if not self._transport.is_closing() and self._transport.can_write_eof():
            self._transport.write_eof()
        self._await_disconnection()

    # --- Deadlines ---------------------------------------------------------------------------------------------------

    def _await_request(self) -> None:
        self._set_deadline(IDLE_TIMEOUT_SECONDS)
        self.idle_since = self._deadline - IDLE_TIMEOUT_SECONDS

    def _await_head(self, start: bytes) -> None:
        """Wait for the rest of a request's head, with a deadline.

        Raise `MalformedRequest` if `start` is too long or is not HTTP.
        """
        RequestParser.check_start(start)
        self._set_deadline(min(HEAD_TIMEOUT_SECONDS, self._deadline - self._loop.time()))

    def _await_body(self) -> None:
        self._set_deadline(BODY_TIMEOUT_SECONDS)

    def _await_disconnection(self) -> None:
        self._set_deadline(REFUSAL_TIMEOUT_SECONDS)

    def _set_deadline(self, seconds: float) -> None:
        """Call `_on_deadline` in `seconds`, instead of at the previous deadline.

        Replacing the timer for each request would be slow. So a timer that is due earlier keeps running, and then sets the next
        one.
        """
        self._deadline = deadline = self._loop.time() + seconds
        if deadline < self._timer_due:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_due = deadline
            self._timer = self._loop.call_later(seconds, self._check_deadline)

    def _check_deadline(self) -> None:
        self._timer_due = math.inf
        if (remaining := self._deadline - self._loop.time()) > 0:
            self._set_deadline(remaining)
        else:
            self._on_deadline()

    @abstractmethod
    def _on_deadline(self) -> None:
        """Handle an expired deadline. A subclass rejects the request, closes the connection, or sets another deadline."""

    # --- Flow control ------------------------------------------------------------------------------------------------

    def _pause_reading(self, pause: bool) -> None:
        if pause != self._reading_paused and not self._transport.is_closing():
            self._reading_paused = pause
            if pause:
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()

    def write(self, data: bytes | memoryview) -> None:
        if not self._transport.is_closing():
            self._transport.write(data)

    async def write_parts(self, parts: Iterable[bytes], on_progress: Callable[[], None] = lambda: None) -> None:
        """Write a long body as fast as the client reads it, with pauses for other requests. Raises `ConnectionResetError`.

        `on_progress` is called before each write and each wait for the client.
        """
        pauses = Pauses()
        for data in parts:
            part = memoryview(data)
            for start in range(0, len(part), LARGE_BYTES):
                on_progress()
                if not self.is_writable:
                    await self._wait_until_writable()
                end = start + LARGE_BYTES
                # A view of the last bytes would keep the whole body in memory, until the client reads them.
                self.write(part[start:end] if end < len(part) else data[start:])
                await pauses.pause_if_due()
            await pauses.pause_if_due()

    async def _wait_until_writable(self) -> None:
        """Wait until the client has read enough. Raises `ConnectionResetError` if it disconnects."""
        self._drain_waiter = self._loop.create_future()
        try:
            await self._drain_waiter
        finally:
            # The error refers to the frames that use the connection, and thereby to the response. With a reference back to the
            # error, all of them would remain in memory until the next collection of old objects.
            self._drain_waiter = None

    def _check_write_progress(self, previous_bytes: int | None) -> None:
        """Abort the connection if the client has read nothing since the last check, and otherwise schedule the next check.

        `previous_bytes` is the number of unsent bytes at the last check, or None for the first check.
        """
        unsent_bytes = self._transport.get_write_buffer_size()
        if unsent_bytes == previous_bytes:
            _log.info("closing HTTP connection, the client does not read its response", extra=fields(client=self.remote))
            self._transport.abort()
        else:
            self._write_timer = self._loop.call_later(WRITE_TIMEOUT_SECONDS, self._check_write_progress, unsent_bytes)

    def pause_writing(self) -> None:
        self.is_writable = False
        self._check_write_progress(None)

    def resume_writing(self) -> None:
        self.is_writable = True
        if self._write_timer is not None and not self._transport.is_closing():
            self._write_timer.cancel()
        if self._drain_waiter is not None and not self._drain_waiter.done():
            self._drain_waiter.set_result(None)
