"""Connection of one gRPC client: I/O, timers, and the limits against floods."""

import asyncio
import math
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Final, cast

from discovery.base.errors import TooManyRequests
from discovery.tasks.request_budget import Owner, Reservation
from discovery.wire.grpc import GrpcError, Status
from discovery.wire.http2.frames import ACK, PING, ErrorCode, Http2Error
from discovery.wire.http2.headers import HeaderDecoder
from discovery.wire.http2.receiver import Receiver
from discovery.wire.http2.sender import Sender, Stream

from .calls import Router, has_credential
from .encoding import RequestHead, interpret_headers
from .http2_call import Channel, GrpcCall
from .options import GrpcOptions

HANDSHAKE_SECONDS: Final = 20.0
MAX_OVERHEAD_FRAMES: Final = 10_000
"""Maximum number of frames per second that carry no data of a call, such as RST_STREAM and SETTINGS.

Above this rate, the server pauses reading. It does not close the connection, because a legitimate client may cancel many calls.
"""
_MAX_EARLY_PINGS: Final = 2
_PING_DELAY_SECONDS: Final = 0.25
"""Delay before the server acknowledges a ping of a busy client.

Go's client pings after every response unless a ping is outstanding, so prompt acknowledgements would double the packets of small
calls.
"""
_MAX_SOCKET_BUFFER_BYTES: Final = 16 * 2**20
"""Maximum size of a connection's write buffer.

Only frames without flow control can reach this limit, because DATA frames wait while the socket is full.
"""
_STREAM_BYTES: Final = 4096
"""Estimated memory of an open call."""
_TIMER_DELAY_SECONDS: Final = 0.05
"""Age at which a call gets the timer for its deadline.

Most calls end sooner, so their timeouts are never decoded and need no timer.
"""
_CLOSING_SECONDS: Final = 1.0
_STREAMS_PER_STEP: Final = 500
_ENDED_PART: Final = 16
"""Divisor for the part of a connection's calls that ends at once. Sorting the calls again for each of them would be slow."""


class GrpcConnection(asyncio.Protocol):
    def __init__(self, router: Router, options: GrpcOptions) -> None:
        self._router = router
        self._options = options
        self._reservation = Reservation()
        self._loop = asyncio.get_running_loop()
        self._sender = Sender()
        self._is_closed = False
        self._is_stopping = False
        self._is_flush_due = False
        self._counted_bytes = 0
        self._are_timers_due = False
        self._held_input: list[bytes] | None = None
        """Data that has arrived although reading is paused, which can happen with TLS. None unless reading is paused."""
        self._received_at = self._called_at = self._overhead_since = self._loop.time()
        self._pinged_at = -math.inf
        self._progress_at_ping = 0
        self._early_pings = 0
        self._is_ping_delayed = False
        self._awaits_reply = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        decoder = HeaderDecoder(partial(interpret_headers, self._router, self._options, self._read_common_name()))
        self._receiver = Receiver(self._sender, decoder, self._options.max_calls)
        peer = transport.get_extra_info("peername")
        client = peer[0] if isinstance(peer, tuple) else ""
        self._channel = Channel(
            self._sender, self._receiver, self._schedule_flush, self._options, client, has_credential(transport)
        )
        self._owner = Owner(client, f"{self._options.name} calls")
        self._reservation.hold(self._owner, 0, self._give_way)
        first_check = min(HANDSHAKE_SECONDS, self._options.idle_timeout or self._options.keepalive_interval or math.inf)
        self._timer = self._loop.call_later(first_check, self._keep_alive)
        self._schedule_flush()

    @property
    def has_handshake(self) -> bool:
        """Whether the client has sent the HTTP/2 connection preface and its SETTINGS frame."""
        return self._receiver.has_settings

    def _read_common_name(self) -> str:
        """Return the common name in the client's verified certificate, or an empty text.

        If the certificate has several common names, return the last one, as Go does.
        """
        certificate = self._transport.get_extra_info("peercert") if self._options.reads_common_name else None
        subject = certificate.get("subject", ()) if certificate else ()
        return str({name: value for part in subject for name, value in part}.get("commonName", ""))

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_closed = True
        self._timer.cancel()
        self._reservation.release()
        # This breaks a reference cycle.
        self._channel.schedule_flush = lambda: None
        self._cancel_calls()

    # --- Reading ------------------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        if self._is_closed:
            return
        if self._held_input is not None:
            self._held_input.append(data)
            return
        self._received_at = now = self._loop.time()
        self._awaits_reply = False
        if self._receiver.receive_single_request(data, self):
            return
        if now - self._overhead_since >= 1:
            self._overhead_since = now
            self._receiver.overhead_frames = 0
        self._is_flush_due = True
        try:
            has_more = self._receiver.receive(data, self)
        except Http2Error as error:
            self._log_closing(str(error))
            self._receiver.go_away(error.code, str(error))
            self._close()
            return
        if self._receiver.overhead_frames > MAX_OVERHEAD_FRAMES:
            self._pause_reading(self._overhead_since + 1 - now)
        elif has_more:
            self._pause_reading(0)
        self._flush()

    def _pause_reading(self, seconds: float) -> None:
        self._held_input = []
        self._transport.pause_reading()
        self._loop.call_later(seconds, self._resume_reading)

    def _resume_reading(self) -> None:
        if self._transport.is_closing():
            return
        data = b"".join(self._held_input or ())
        self._held_input = None
        self.data_received(data)
        if self._held_input is None and not self._is_closed:
            self._transport.resume_reading()

    def stream_opened(self, stream: Stream, request: RequestHead | bytes, timeout: bytes) -> None:
        if isinstance(request, bytes):
            self._sender.send_trailers(stream, request)
            self._schedule_flush()
            return
        self._called_at = self._received_at
        stream.listener = call = GrpcCall(self._channel, stream, request)
        if call.route.kind != "unary" and (call.route.path, call.metadata.token) != self._owner[1:3]:
            # A connection usually belongs to one application, so its latest stream stands for all its calls.
            self._owner = Owner(self._channel.client, call.route.path, call.metadata.token)
            self._reservation.hold(self._owner, self._counted_bytes, self._give_way)
        if timeout:
            self._channel.new_timeouts[call] = (self._received_at, timeout)
            if not self._are_timers_due:
                self._are_timers_due = True
                self._loop.call_later(_TIMER_DELAY_SECONDS, self._start_timers)

    def _start_timers(self) -> None:
        timeouts = self._channel.new_timeouts
        delay = 0.0
        now = self._loop.time()
        for call, (started_at, timeout) in list(islice(timeouts.items(), _STREAMS_PER_STEP)):
            if (delay := started_at + _TIMER_DELAY_SECONDS - now) > 0:
                break
            del timeouts[call]
            call.start_timer(started_at, timeout)
        self._are_timers_due = bool(timeouts)
        if timeouts:
            self._loop.call_later(delay, self._start_timers)

    # --- Writing ------------------------------------------------------------------------------------------------------

    def pause_writing(self) -> None:
        self._sender.is_paused = True

    def resume_writing(self) -> None:
        self._sender.is_paused = False
        self._schedule_flush()

    def _schedule_flush(self) -> None:
        """Write the output after this event loop iteration, or at once if no open call can add more output."""
        if self._is_flush_due:
            return
        self._is_flush_due = True
        if self._sender.streams:
            self._loop.call_soon(self._flush)
        else:
            self._flush()

    def _flush(self) -> None:
        if self._is_closed or self._transport.is_closing():
            return
        sender = self._sender
        if output := sender.take_output():
            self._transport.write(output)
        self._is_flush_due = False
        if sender.streams or sender.is_paused or self._counted_bytes or self._is_stopping:
            self._check_buffers()

    def _check_buffers(self) -> None:
        """Schedule the sending of the remaining output, and report the connection's memory to the budget."""
        sender = self._sender
        if sender.unsent_bytes and sender.can_send_more:
            self._schedule_flush()
        buffered = self._transport.get_write_buffer_size() if sender.is_paused else 0
        if buffered > _MAX_SOCKET_BUFFER_BYTES:
            self.abort("the client does not read its responses")
        elif self._is_stopping and not sender.streams:
            self._close()
        else:
            self._counted_bytes = self._measure_calls() + self._measure_output()
            self._reservation.resize(self._counted_bytes)

    def _measure_calls(self) -> int:
        return self._channel.unread_bytes + self._channel.running_bytes + len(self._sender.streams) * _STREAM_BYTES

    def _measure_output(self) -> int:
        return self._sender.unsent_bytes + (self._transport.get_write_buffer_size() if self._sender.is_paused else 0)

    def _give_way(self, error: TooManyRequests) -> None:
        """End the largest calls, and of equal ones the newest. Close the connection if its client does not read."""
        listeners = (stream.listener for stream in reversed(self._sender.streams.values()))
        calls = sorted(
            (each for each in listeners if isinstance(each, GrpcCall) and not each.has_ended), key=lambda call: -call.size
        )
        if 2 * len(calls) <= len(self._sender.streams) or self._measure_output() > self._measure_calls():
            self.abort(error.text)
            return
        for call in calls[: 1 + min(len(calls) // _ENDED_PART, _STREAMS_PER_STEP)]:
            call.give_way(error.text)
        self._counted_bytes = 0
        self._reservation.hold(self._owner, 0, self._give_way)
        self._schedule_flush()

    # --- Keepalive ----------------------------------------------------------------------------------------------------

    def ping_received(self, payload: bytes) -> None:
        """Acknowledge a ping. Raises `Http2Error` if the client pings too often on an idle connection.

        A busy client may ping more often, because it uses pings to estimate the bandwidth.
        """
        progress = self._sender.data_frames + self._receiver.last_stream_id
        is_idle = progress == self._progress_at_ping
        interval = self._received_at - self._pinged_at
        is_early = is_idle and interval < self._options.keepalive_min_time
        self._receiver.overhead_frames += is_idle
        self._early_pings = self._early_pings + 1 if is_early else 0
        self._pinged_at = self._received_at
        self._progress_at_ping = progress
        if self._early_pings > _MAX_EARLY_PINGS:
            # Clients recognize this text, and double their interval.
            raise Http2Error("too_many_pings", ErrorCode.ENHANCE_YOUR_CALM)
        # Keepalive pings are seconds apart, and a large response needs the window that the client derives from the reply.
        if is_idle or interval > 2 * _PING_DELAY_SECONDS or self._is_ping_delayed or self._sender.unsent_bytes:
            self._sender.send_frame(PING, ACK, 0, payload)
        else:
            self._is_ping_delayed = True
            self._loop.call_later(_PING_DELAY_SECONDS, self._acknowledge_delayed_ping, payload)

    def _acknowledge_delayed_ping(self, payload: bytes) -> None:
        self._is_ping_delayed = False
        self._sender.send_frame(PING, ACK, 0, payload)
        self._schedule_flush()

    def _keep_alive(self) -> None:
        interval = self._options.keepalive_interval
        timeout = self._options.keepalive_timeout
        if not self._receiver.has_settings:
            self.abort("the client has not completed the handshake of HTTP/2")
        elif self._awaits_reply:
            self.abort("the client has not answered a ping within grpc_keepalive_timeout")
        elif self._options.idle_timeout:
            self._close_if_idle()
        elif interval and timeout:
            remaining = self._received_at + interval - self._loop.time()
            if remaining <= 0:
                self._awaits_reply = True
                self._sender.send_frame(PING, 0, 0, bytes(8))
                self._schedule_flush()
            self._set_timer(timeout if self._awaits_reply else remaining, self._keep_alive)

    def _close_if_idle(self) -> None:
        if self._list_streaming_calls():
            self._called_at = self._loop.time()
        if (remaining := self._called_at + self._options.idle_timeout - self._loop.time()) > 0:
            self._set_timer(remaining, self._close_if_idle)
        else:
            self._receiver.go_away()
            self._close()

    def _list_streaming_calls(self) -> list[GrpcCall]:
        calls = (stream.listener for stream in self._sender.streams.values())
        return [call for call in calls if isinstance(call, GrpcCall) and call.route.kind != "unary"]

    def _set_timer(self, seconds: float, action: Callable[[], None]) -> None:
        self._timer.cancel()
        self._timer = self._loop.call_later(seconds, action)

    # --- Closing ------------------------------------------------------------------------------------------------------

    def shut_down(self) -> None:
        """Send GOAWAY and end the streaming calls. The connection closes when the unary calls have ended too."""
        self._is_stopping = True
        self._receiver.go_away()
        for call in self._list_streaming_calls():
            call.fail(GrpcError(Status.UNAVAILABLE, self._options.stop_text))
        self._flush()

    def abort(self, reason: str) -> None:
        self._log_closing(reason)
        self._is_closed = True
        self._reservation.release()
        self._transport.abort()

    def _close(self) -> None:
        self._is_closed = True
        self._transport.write(self._sender.take_output())
        self._transport.close()
        self._set_timer(_CLOSING_SECONDS, self._transport.abort)

    def _cancel_calls(self) -> None:
        for stream in list(islice(self._sender.streams.values(), _STREAMS_PER_STEP)):
            self._sender.close_stream(stream)
        if self._sender.streams:
            self._loop.call_soon(self._cancel_calls)

    def _log_closing(self, reason: str) -> None:
        client = self._transport.get_extra_info("peername")
        self._options.log.warning(f"closing {self._options.name} connection", client=client, reason=reason)
