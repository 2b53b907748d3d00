"""HTTP/1 connection on the etcd port. It processes one request at a time, with the limits and deadlines of Consul's API."""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Final

from discovery.features.etcd.state.errors import STOPPED, EtcdError
from discovery.http.connection.base import LATE_WRITE, BaseConnection
from discovery.http.request.parser import MAX_HEAD_BYTES, ChunkedBody, MalformedRequest, SizedBody
from discovery.http.response.reply import date_header
from discovery.tasks import cancel_task, start_task
from discovery.tasks.request_budget import Owner, Reservation
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport.grpc.calls import has_credential
from discovery.wire.grpc import GrpcError

from .from_json import decode_request
from .json_calls import JsonCall, StreamCall, check_size
from .replies import GRPC_METADATA, JSON, Reply, encode_start, error_reply
from .routing import Endpoint, Gateway, Page, Request

_log = logging.getLogger(__name__)
_limited_log = RateLimitedLog(_log)

PIPELINE_TIMEOUT_SECONDS: Final = 10.0
"""Time for which pipelined requests may stop the reading behind one call. A disconnection is noticed only while reading."""
_WAITING_CALLS: Final = frozenset({"/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"})
"""Calls that end as soon as the client closes its side, because they could otherwise acquire a lock that nobody releases."""
_BODY_STEP_BYTES: Final = 64 * 1024
"""Size of the part of a body that is processed in one iteration of the event loop."""
_STREAM_STEP_BYTES: Final = 2 * 1024
"""The same for a stream of requests, each of which may be tiny."""


class HttpConnection(BaseConnection):
    """Connection of one client."""

    def __init__(self, gateway: Gateway) -> None:
        super().__init__(Reservation())
        self._gateway = gateway
        self._is_scheduled = False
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
        super().connection_made(transport)
        self.has_credential = has_credential(transport)
        self._reservation.hold(Owner(self.remote, "etcd JSON gateway"), 0, lambda error: self.abort(error.text))
        # The port has received the first bytes already.
        self._await_head(b"")

    def connection_lost(self, exc: BaseException | None) -> None:
        if self._call is not None:
            self._call.cancel()
        cancel_task(self._task)
        self._release_call()
        super().connection_lost(exc)

    def _release_call(self) -> None:
        if self._call is not None and self._call.deadline_timer is not None:
            self._call.deadline_timer.cancel()
        self._call = self._task = None

    def abort(self, reason: str) -> None:
        _limited_log.warning("closing etcd connection", client=self._transport.get_extra_info("peername"), reason=reason)
        self._accepts_requests = False
        self._transport.abort()

    def count_memory(self) -> None:
        """Report the size of the buffers to the budget, which may abort this connection."""
        if self._transport.is_closing():
            return
        size = len(self._unread) + len(self._content) + (self._call.buffered_bytes if self._call else 0)
        self._reservation.resize(size + (0 if self.is_writable else self._transport.get_write_buffer_size()))

    def shut_down(self) -> None:
        """End a stream, and close the connection after the current response."""
        self._keep_alive = False
        if self._request is None:
            self.close()
        elif self._call is not None and self._call.route.kind != "unary":
            self._call.fail(EtcdError(STOPPED))
            self.close()

    def _is_response_due(self) -> bool:
        if self._request is None:
            return self._is_scheduled
        if self._call is not None and (self._call.route.kind != "unary" or self._call.route.path in _WAITING_CALLS):
            return False
        return self._body is None or self._is_scheduled

    def _on_deadline(self) -> None:
        if self._awaits_response and not self._is_half_closed:
            # The client repeats its pipelined requests when the connection closes (RFC 9112, section 9.3.2).
            self._keep_alive = False
            self._control_reading()
        else:
            self.close()

    def close(self) -> None:
        self._accepts_requests = False
        super().close()

    # --- Receiving ---------------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        if self._accepts_requests:
            self._unread += data
            self._process()

    def continue_soon(self) -> None:
        """Continue with the buffered data in the next iteration of the event loop."""
        if self._unread and not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._continue)

    def _continue(self) -> None:
        self._is_scheduled = False
        if self._accepts_requests and self._unread:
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
        if self._unread or self._reservation.size or self._body is not None:
            self.count_memory()
        if self._is_half_closed:
            self._close_if_answered()

    def _refuse_malformed(self, error: MalformedRequest) -> None:
        if self._call is None:
            self._keep_alive = False
            self.reply(Reply(error.status, f"{error.status} {HTTPStatus(error.status).phrase}: {error}".encode()))
        else:
            self.close()

    @property
    def _awaits_response(self) -> bool:
        return self._request is not None and self._body is None

    def _control_reading(self) -> None:
        if self._awaits_response and not self._keep_alive:
            # No further request is executed. One byte tells `end_response` that the client may still be sending.
            self._unread = self._unread[:1]
        pause = len(self._unread) > MAX_HEAD_BYTES
        if pause and self._awaits_response:
            self._set_deadline(PIPELINE_TIMEOUT_SECONDS)
        self._pause_reading(pause)

    def _receive_head(self) -> None:
        lines, is_complete, rest = self._unread.lstrip(b"\r\n").partition(b"\r\n\r\n")
        if not is_complete:
            self._unread = lines
            if lines:
                self._await_head(lines)
            return
        request = self._request = self._gateway.parse(lines)
        head = request.head
        target = request.target
        size = request.head.content_length
        self._is_http_1_0 = head.is_http_1_0
        self._keep_alive = head.keep_alive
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
            self.write(b"HTTP/1.1 100 Continue\r\n\r\n")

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
        if body.is_complete:
            self._deadline = math.inf
            self._answer(request, bytes(content))
        else:
            self._await_body()

    def _answer(self, request: Request, body: bytes) -> None:
        target = request.target
        if isinstance(target, Endpoint) and self._is_abandoned():
            self.reply(Reply(503, LATE_WRITE.encode()))
        elif isinstance(target, Endpoint):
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
        self.write(b"%b%b%bContent-Length: %d\r\n\r\n%b" % (start, reply.headers, date_header(), len(reply.body), body))
        self.end_response()

    def start_response(self, status: int, size: int | None) -> None:
        """Send the head for `size` bytes of JSON. None: chunks follow."""
        if size is not None:
            framing = b"Content-Length: %d\r\n" % size
        elif self._is_http_1_0:
            framing = b""
            self._keep_alive = False
        else:
            framing = b"Transfer-Encoding: chunked\r\n"
        start = encode_start(status, JSON, self._is_http_1_0, self._keep_alive)
        self.write(b"%b%b%b%b\r\n" % (start, GRPC_METADATA, date_header(), framing))

    def write_chunk(self, data: bytes) -> None:
        """Send one chunk. An empty one ends the body."""
        self.write(data if self._is_http_1_0 else b"%x\r\n%b\r\n" % (len(data), data))

    async def write_long_chunk(self, parts: deque[bytes]) -> None:
        if not self._is_http_1_0:
            parts[0] = b"%x\r\n%b" % (sum(map(len, parts)), parts[0])
            parts[-1] += b"\r\n"
        await self.write_parts(parts.popleft() for _ in range(len(parts)))

    def end_response(self) -> None:
        self._request = None
        self._release_call()
        if self._reservation.size:
            self.count_memory()
        if self._keep_alive and self._body is None:
            self._await_request()
            if self._unread:
                self.continue_soon()
        elif self._body is None and not self._unread:
            self.close()
        else:
            self._close_after_request()
        if self._is_half_closed:
            self._close_if_answered()

    def pause_writing(self) -> None:
        super().pause_writing()
        self.count_memory()

    def resume_writing(self) -> None:
        super().resume_writing()
        self.count_memory()
        if self._call is not None:
            self._call.notify_writable()
        self.continue_soon()
