"""HTTP/1 connection on the etcd port. It processes one request at a time, with the limits and deadlines of Consul's API."""

import asyncio
import logging
import math
import socket
from collections import deque
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Final, cast

from discovery.features.etcd.state.errors import STOPPED, EtcdError
from discovery.http.connection.connection import (
    BODY_TIMEOUT_SECONDS,
    HEAD_TIMEOUT_SECONDS,
    IDLE_TIMEOUT_SECONDS,
    REFUSAL_TIMEOUT_SECONDS,
    WRITE_TIMEOUT_SECONDS,
)
from discovery.http.connection.parser import MAX_HEAD_BYTES, ChunkedBody, MalformedRequest, RequestParser, SizedBody
from discovery.http.response.reply import date_header
from discovery.model.limits import MemoryBudget
from discovery.tasks import Pauses, cancel_task, start_task
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.wire.grpc import GrpcError

from .from_json import decode_request
from .json_calls import JsonCall, StreamCall, check_size
from .replies import GRPC_METADATA, JSON, Reply, encode_start, error_reply
from .routing import Endpoint, Gateway, Page, Request

_log = logging.getLogger(__name__)
_limited_log = RateLimitedLog(_log)

PIPELINE_TIMEOUT_SECONDS: Final = 10.0
"""Time for which pipelined requests may stop the reading behind one call. A disconnection is noticed only while reading."""
_BODY_STEP_BYTES: Final = 64 * 1024
"""Size of the part of a body that is processed in one iteration of the event loop."""
_STREAM_STEP_BYTES: Final = 2 * 1024
"""The same for a stream of requests, each of which may be tiny."""


class HttpConnection(asyncio.Protocol):
    """Connection of one client."""

    _transport: asyncio.Transport

    def __init__(self, gateway: Gateway, budget: MemoryBudget) -> None:
        self._budget = budget
        self._counted_bytes = 0
        self._gateway = gateway
        self._loop = asyncio.get_running_loop()
        self._unread = b""
        self._is_open = True
        """False after the last response. What the client still sends is discarded."""
        self._is_scheduled = False
        self._reading_paused = False
        self.is_writable = True
        self._drained = asyncio.Event()
        self._deadline = math.inf
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = math.inf
        self._write_timer: asyncio.TimerHandle | None = None

        self._request: Request | None = None
        """Request in progress."""
        self._is_http_1_0 = False
        self._keep_alive = False
        self._body: SizedBody | ChunkedBody | None = None
        """Decoder of its body, while that is incomplete."""
        self._content = bytearray()
        self._call: JsonCall | None = None
        self._task: asyncio.Task[None] | None = None

    # --- Opening and closing -----------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        # Nothing else would end the quiet watch of a host that has disappeared.
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self._set_deadline(HEAD_TIMEOUT_SECONDS)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._is_open = False
        for pending in (self._timer, self._write_timer, self._call):
            if pending is not None:
                pending.cancel()
        cancel_task(self._task)
        self._release_call()
        self._budget.update(self, 0)

    def _release_call(self) -> None:
        if self._call is not None and self._call.deadline_timer is not None:
            self._call.deadline_timer.cancel()
        self._call = self._task = None

    def abort(self, reason: str) -> None:
        _limited_log.warning("closing etcd connection", client=self._transport.get_extra_info("peername"), reason=reason)
        self._is_open = False
        self._transport.abort()

    def count_memory(self) -> None:
        """Report the size of the buffers to the budget, which may abort this connection."""
        if self._transport.is_closing():
            return
        size = len(self._unread) + len(self._content) + (self._call.buffered_bytes if self._call else 0)
        self._counted_bytes = size + (0 if self.is_writable else self._transport.get_write_buffer_size())
        self._budget.update(self, self._counted_bytes)

    def shut_down(self) -> None:
        """End a stream, and close the connection after the current response."""
        self._keep_alive = False
        if self._request is None:
            self._close()
        elif self._call is not None and self._call.route.kind != "unary":
            self._call.fail(EtcdError(STOPPED))
            self._close()

    def _set_deadline(self, seconds: float) -> None:
        """Close the connection in `seconds`. To be cheap, a later deadline does not replace the timer."""
        self._deadline = self._loop.time() + seconds
        if self._deadline < self._timer_due:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_due = self._deadline
            self._timer = self._loop.call_later(seconds, self._check_deadline)

    def _check_deadline(self) -> None:
        self._timer_due = math.inf
        if (remaining := self._deadline - self._loop.time()) > 0:
            self._set_deadline(remaining)
        elif self._awaits_response:
            # The client repeats its pipelined requests when the connection closes (RFC 9112, section 9.3.2).
            self._keep_alive = False
            self._control_reading()
        else:
            self._close()

    def _close(self) -> None:
        self._is_open = False
        if self._transport.is_closing():
            return
        if self.is_writable and self._transport.get_write_buffer_size():
            self.pause_writing()  # The transport would wait forever for a client that does not read.
        self._transport.close()

    def _close_after_response(self) -> None:
        if self._body is None and not self._unread:
            self._close()
            return
        # If the connection were closed with unread data, it would be reset, and the client would not receive the response.
        self._is_open = False
        self._unread = b""
        self._control_reading()
        if not self._transport.is_closing() and self._transport.can_write_eof():
            self._transport.write_eof()
        self._set_deadline(REFUSAL_TIMEOUT_SECONDS)

    # --- Receiving ---------------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        if self._is_open:
            self._unread += data
            self._process()

    def continue_soon(self) -> None:
        """Continue with the buffered data in the next iteration of the event loop."""
        if self._unread and not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._continue)

    def _continue(self) -> None:
        self._is_scheduled = False
        if self._is_open and self._unread:
            self._process()

    def _process(self) -> None:
        """Process at most one head and one part of a body."""
        try:
            if self._request is None and self.is_writable:
                self._receive_head()
            if self._body is not None and self._request is not None:
                self._receive_body(self._request, self._body)
        except MalformedRequest as error:
            self._refuse_malformed(error)
        except GrpcError as error:
            self._keep_alive &= self._body is None
            if self._call is None:
                self.reply(error_reply(error.status, str(error)))
            else:
                self._call.fail(error)
        if self._unread or self._reading_paused:
            self._control_reading()
        if self._unread or self._counted_bytes or self._body is not None:
            self.count_memory()

    def _refuse_malformed(self, error: MalformedRequest) -> None:
        if self._call is None:
            self._keep_alive = False
            self.reply(Reply(error.status, f"{error.status} {HTTPStatus(error.status).phrase}: {error}".encode()))
        else:
            self._close()

    @property
    def _awaits_response(self) -> bool:
        return self._request is not None and self._body is None

    def _control_reading(self) -> None:
        if self._awaits_response and not self._keep_alive:
            # No further request is executed. One byte tells `_close_after_response` that the client may still be sending.
            self._unread = self._unread[:1]
        pause = len(self._unread) > MAX_HEAD_BYTES
        if pause and self._awaits_response:
            self._set_deadline(PIPELINE_TIMEOUT_SECONDS)
        if pause != self._reading_paused and not self._transport.is_closing():
            self._reading_paused = pause
            if pause:
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()

    def _receive_head(self) -> None:
        lines, is_complete, rest = self._unread.lstrip(b"\r\n").partition(b"\r\n\r\n")
        if not is_complete:
            self._await_head(lines)
            return
        request = self._request = self._gateway.parse(lines)
        head, target, size = request.head, request.target, request.head.content_length
        self._is_http_1_0, self._keep_alive = head.is_http_1_0, head.keep_alive
        self._deadline = math.inf
        if isinstance(target, Endpoint) and target.method.streams_requests:
            self._call = StreamCall(self, target)
        elif size <= len(rest) and not head.is_chunked:
            self._unread = rest[size:]
            self._answer(request, rest[:size])
            return
        self._unread = rest
        self._body = ChunkedBody() if head.is_chunked else SizedBody(size)
        if self._call is None:
            check_size(size, self._gateway)
        if head.expects_continue and not head.is_http_1_0:
            self._write(b"HTTP/1.1 100 Continue\r\n\r\n")

    def _await_head(self, start: bytes) -> None:
        RequestParser.check_start(start)
        self._unread = start
        if start:
            self._set_deadline(min(HEAD_TIMEOUT_SECONDS, self._deadline - self._loop.time()))

    def _receive_body(self, request: Request, body: SizedBody | ChunkedBody) -> None:
        call = self._call
        if call is not None and (call.unconsumed_requests or not self.is_writable):
            return
        part, consumed = body.decode(self._unread[: _BODY_STEP_BYTES if call is None else _STREAM_STEP_BYTES])
        self._unread = self._unread[consumed:]
        self.continue_soon()
        if body.is_complete:
            self._body = None
        if isinstance(call, StreamCall):
            # A stream has no deadline, because its client may have nothing to ask for a long time.
            call.feed_body(part, self._gateway, is_last=body.is_complete)
            return
        content = self._content
        content += part
        if body.is_complete:
            self._content = bytearray()
        check_size(len(content), self._gateway)
        self._set_deadline(math.inf if body.is_complete else BODY_TIMEOUT_SECONDS)
        if body.is_complete:
            self._answer(request, bytes(content))

    def _answer(self, request: Request, body: bytes) -> None:
        target = request.target
        if isinstance(target, Endpoint):
            message = decode_request(target.method.request, body, self._gateway.max_json_values)
            self._call = (StreamCall if target.method.streams_responses else JsonCall)(self, target)
            self._call.feed(message)
        elif isinstance(target, Page):
            self.run(lambda: self._serve_page(target))
        else:
            self.reply(target)

    async def _serve_page(self, page: Page) -> None:
        self.reply(await page.handler(page.query))

    def run(self, work: Callable[[], Awaitable[None]]) -> None:
        """Continue the response in a task, which ends with the connection."""
        self._task = start_task(self._run(work))

    async def _run(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except Exception:
            _log.exception("failed to answer an HTTP request on the etcd port")
            self._transport.abort()

    # --- Sending -----------------------------------------------------------------------------------------------------

    def reply(self, reply: Reply) -> None:
        """Send a complete response, and continue with the next request."""
        start = encode_start(reply.status, reply.content_type, self._is_http_1_0, self._keep_alive)
        body = b"" if self._request is not None and self._request.http_method == "HEAD" else reply.body
        self._write(b"%b%b%bContent-Length: %d\r\n\r\n%b" % (start, reply.headers, date_header(), len(reply.body), body))
        self.end_response()

    def start_response(self, status: int, size: int | None) -> None:
        """Send the head for `size` bytes of JSON. None: chunks follow."""
        if size is not None:
            framing = b"Content-Length: %d\r\n" % size
        elif self._is_http_1_0:
            framing, self._keep_alive = b"", False
        else:
            framing = b"Transfer-Encoding: chunked\r\n"
        start = encode_start(status, JSON, self._is_http_1_0, self._keep_alive)
        self._write(b"%b%b%b%b\r\n" % (start, GRPC_METADATA, date_header(), framing))

    def write_chunk(self, data: bytes) -> None:
        """Send one chunk. An empty one ends the body."""
        self._write(data if self._is_http_1_0 else b"%x\r\n%b\r\n" % (len(data), data))

    async def write_long_chunk(self, parts: deque[bytes]) -> None:
        if not self._is_http_1_0:
            parts[0] = b"%x\r\n%b" % (sum(map(len, parts)), parts[0])
            parts[-1] += b"\r\n"
        await self.write_parts(parts)

    async def write_parts(self, parts: deque[bytes]) -> None:
        """Send and remove the parts, as fast as the client reads them."""
        pauses = Pauses()
        while parts:
            await pauses.pause_if_due()
            if not self.is_writable:
                await self._drained.wait()
            self._write(parts.popleft())

    def end_response(self) -> None:
        self._request = None
        self._release_call()
        if self._counted_bytes:
            self.count_memory()
        if self._keep_alive and self._body is None:
            self._set_deadline(IDLE_TIMEOUT_SECONDS)
            if self._unread:
                self.continue_soon()
        else:
            self._close_after_response()

    def _write(self, data: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.write(data)

    def pause_writing(self) -> None:
        self.is_writable = False
        self._drained.clear()
        self._check_write_progress(None)
        self.count_memory()

    def resume_writing(self) -> None:
        self.is_writable = True
        self._drained.set()
        self.count_memory()
        if self._write_timer is not None and self._is_open:
            self._write_timer.cancel()
        if self._call is not None:
            self._call.notify_writable()
        self.continue_soon()

    def _check_write_progress(self, previous_bytes: int | None) -> None:
        """Abort the connection if the client has read nothing since `previous_bytes` were unsent."""
        unsent_bytes = self._transport.get_write_buffer_size()
        if unsent_bytes == previous_bytes:
            self._transport.abort()
        else:
            self._write_timer = self._loop.call_later(WRITE_TIMEOUT_SECONDS, self._check_write_progress, unsent_bytes)
