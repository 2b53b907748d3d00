"""HTTP connection: receives requests, and answers them from the cache, with a handler, or with the help of aiohttp.

Most requests are small and repeat earlier ones, so that a web framework would cost far more than the answer itself. A few stream
large bodies. Both kinds can arrive on the same connection, and both must obey the same limits.

The *head* of a request is its request line and headers. There are three paths to a response:

- The *fast path* sends cached responses to repeated queries, and reads and writes single keys (`fastpath/`).
- The *normal path* runs a handler in a task, as soon as the request is complete.
- Requests with a long body, and those whose route streams, are handed to *aiohttp* (`aiohttp_bridge.py`), which can receive
  bodies and send responses in parts.

The rule: this module owns the socket, whichever path answers. It rejects malformed requests, and applies `guard.py` and the
deadlines of `base.py`. It processes one request at a time, so responses are sent in order. Data that arrives meanwhile is
buffered, and reading pauses if the buffer grows too large.

Example, on one connection to the leader:

1. `GET /v1/health/service/web` arrives, and is not cached. It is parsed, a handler answers it, and the response is cached.
2. The same request arrives again. It is parsed and answered from the cache, and its bytes are remembered.
3. The third time, the bytes alone find the response, which is sent without parsing, without a task and without an `Exchange`.
4. `PUT /v1/snapshot` arrives with a large body. The connection parses the head, and feeds the body to aiohttp in parts.
5. After that response, `_end_request` continues with any buffered data. The next request can take the fast path again.

Letting aiohttp own the connection would not work well: a subclass of its `RequestHandler` would have to know its private state in
order to answer some requests itself. Requests are parsed by httptools, because h11 needs about thirty times as long.
"""

import asyncio
import logging
import re
import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

import msgspec

from discovery.base.errors import TooManyRequests
from discovery.base.rate_limit import ClientRateLimit
from discovery.http.audit import AuditEvent, AuditLog, PendingRecord
from discovery.http.fastpath.cached_queries import BlockingQuery, FastPath, parse_query
from discovery.http.fastpath.key_requests import KeyRequests
from discovery.http.fastpath.response_cache import CachedResponse, Subscribers
from discovery.http.guard import SAFE_METHODS, RequestGuard
from discovery.http.request.http_request import HttpRequest
from discovery.http.request.owners import is_blocking_query, measure_request
from discovery.http.request.parser import ChunkedBody, MalformedRequest, RequestParser, SizedBody
from discovery.http.request_log import RequestLog, read_status
from discovery.http.response.errors import text_reply
from discovery.http.response.reply import LazyParts, date_header, encode_response
from discovery.http.routes import Route
from discovery.tasks import (
    BackgroundTasks,
    OrderedSet,
    charge,
    client_address,
    get_scheduler,
    is_request_counted,
    runtime,
    start_task,
)
from discovery.tasks.request_budget import Owner, Reservation
from discovery.tasks.response_memory import LARGE_BYTES, NO_SHARE, Share, response_share
from discovery.tasks.socket_state import is_quiet
from discovery.telemetry import fields
from discovery.telemetry.delays import SLOW_SECONDS
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport.listeners.tls_listener import measure_connection

from .aiohttp_bridge import AiohttpBridge, LazyServer, encode_part, encode_start
from .base import IDLE_TIMEOUT_SECONDS, LATE_WRITE, BaseConnection
from .exchange import Exchange, ResponseState
from .limits import ConnectionLimits

if TYPE_CHECKING:
    from aiohttp.web import BaseRequest, StreamResponse


_log = logging.getLogger(__name__)
_limited_log = RateLimitedLog(_log)

_MAX_BUFFERED_BYTES: Final = 64 * 1024
"""Maximum number of bytes that are buffered while a request is in progress. Longer incomplete bodies are streamed via aiohttp."""
_MAX_BATCH_BYTES: Final = 16 * 1024
"""Number of bytes of pipelined requests after which a connection pauses, so that other connections can run."""
_BODY_FACTOR: Final = 3
"""Memory for each byte of a request's body, which is also decoded, and encoded again for a server or the log."""
_UNCOUNTED_BYTES: Final = 2048
"""Size up to which the reservation of an idle connection covers a request on the fast path."""
_NEW_QUERY_SECONDS: Final = 1.0
"""Age up to which a blocking query continues although its client has closed its sending side."""
_KEPT_BYTES: Final = 30_000
_MAX_ANNOUNCED_BYTES: Final = 1 << 20
"""Size up to which a body counts before it arrives. A longer one may be rejected, or streamed like a snapshot."""
_REJECTION_SECONDS: Final = 0.2
_STOP_POLL_SECONDS: Final = 0.01
_STREAM_STOP_SECONDS: Final = 1.0
"""Maximum time that a stopping server waits for streaming responses, and for writes whose client has disconnected."""
_END_OF_HEAD: Final = b"\r\n\r\n"
_CARRIAGE_RETURN: Final = 0x0D
_EMPTY_LINES: Final = re.compile(rb"(?:\r\n)+")


class EncodedResponse(msgspec.Struct, gc=False):
    """Response to one request.

    `data` contains the head and the body. A long body is passed separately, in `parts`. `cached` is the response without the
    headers that change with time, if it may be cached.
    """

    data: bytes
    keep_alive: bool
    parts: Sequence[bytes] | LazyParts = ()
    cached: CachedResponse | None = None

    def take_cached(self) -> CachedResponse | None:
        """Return `cached` and forget it. It has its own copy of the body, which must not wait for a slow client."""
        cached = self.cached
        self.cached = None
        return cached


type Response = EncodedResponse | StreamResponse


Answer = Callable[[], Awaitable[Response]]
"""Function that processes a request. It is not a coroutine yet, because the request's task may be cancelled before it starts."""


class ConnectionFactory:
    """Factory for the connections of all listeners. It also holds the objects that they share.

    `respond` routes a request. It returns an `Answer` whose result is the encoded response, or a `StreamResponse` that was
    already sent. It returns None if the request must first be handed to aiohttp. `find_owner` returns a request's group in the
    budget, given whether it is a blocking query.
    """

    def __init__(
        self,
        respond: Callable[[HttpRequest], Answer | None],
        find_owner: Callable[[HttpRequest, bool], Owner],
        fast_path: FastPath,
        limits: ConnectionLimits,
        guard: RequestGuard,
        log: RequestLog,
    ) -> None:
        self.respond = respond
        self.find_owner = find_owner
        self.fast_path = fast_path
        self.limits = limits
        self.guard = guard
        self.log = log
        self.key_requests: KeyRequests | None = None
        self.clock = runtime.current().clock
        self.parser = RequestParser()
        self.tasks = BackgroundTasks()
        self.aiohttp = LazyServer(IDLE_TIMEOUT_SECONDS, self.tasks)
        self.connections: OrderedSet[Connection] = OrderedSet()
        self.is_stopping = False

    def __call__(self) -> Connection:
        rate_limit = self.guard.client_rate
        return Connection(self) if rate_limit is None else ThrottledConnection(self, rate_limit)

    async def shutdown(self, timeout: float) -> None:
        """Close idle connections, wait up to `timeout` seconds for requests in progress, and close all connections."""
        self.is_stopping = True
        for connection in list(self.connections):
            connection.prepare_stop()
        clock = asyncio.get_running_loop().time
        deadline = clock() + timeout
        # Polling keeps the end of each request free of work that only a stop needs.
        while clock() < deadline and any(connection.owes_response for connection in self.connections):  # noqa: ASYNC110
            await asyncio.sleep(_STOP_POLL_SECONDS)
        for connection in self.connections:
            if connection.exchange is not None:
                connection.exchange.hand_over_task(self.tasks)
        rest = min(max(deadline - clock(), _STOP_POLL_SECONDS), _STREAM_STOP_SECONDS)
        await asyncio.gather(self.aiohttp.shutdown(rest), self.tasks.wait(rest))
        await self.tasks.cancel_all()
        for connection in list(self.connections):
            connection.close()
        if self.guard.audit is not None:
            self.guard.audit.finish_all()


def _starts_blocking_query(data: bytes) -> bool:
    method, _, target = data.partition(b"\r\n")[0].decode("latin-1").partition(" ")
    return is_blocking_query(method, target)


class Connection(BaseConnection):
    """Connection of one client."""

    __slots__ = (
        "_aiohttp", "_awaits_admission", "_counted_bytes", "_event", "_fast_path", "_guard", "_idle_bytes", "_is_counted",
        "_is_deferred", "_is_watch", "_record", "_request_bytes", "_shared", "_watched_key", "exchange",
    )  # fmt: skip

    def __init__(self, shared: ConnectionFactory) -> None:
        super().__init__(Reservation(descriptors=1))
        self._idle_bytes = self._request_bytes = self._counted_bytes = 0
        """Parts of the reservation: the connection, its latest request, and its buffers."""
        self._is_watch = False
        self._watched_key = ""
        self._shared = shared
        self._fast_path = shared.fast_path
        self._guard = shared.guard
        self._accepts_requests = False
        self._awaits_admission = True
        """Whether the first request has yet to arrive, or waits because of the limit on open connections."""
        self._is_deferred = False
        """Whether buffered requests are waiting for the scheduler to give this client CPU time (`_process_later`)."""
        self._aiohttp: AiohttpBridge | None = None
        self.exchange: Exchange | None = None
        # The following fields also apply to cache hits and rejected requests, which have no exchange.
        self._event: AuditEvent | None = None
        """Audit event of the current request. None once the event is written, or the handler's task has taken it over."""
        self._record: PendingRecord = None
        """Audit record that the response waits for."""
        self._is_counted = False
        """Whether the current request has already been counted against the request rate limits."""

    # --- Opening and closing -----------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._shared.connections.add(self)
        if not self.remote and isinstance(transport.get_extra_info("sockname"), tuple):
            # A TCP connection that was reset has no address. Its requests would get the permissions of a socket file's client.
            self._drop()
            return
        self._idle_bytes = measure_connection(transport)
        self._count_as_idle()

    def _count_as_idle(self) -> None:
        self._request_bytes = 0
        if not self._transport.is_closing():
            self._reservation.hold(Owner(self.remote, "HTTP connections"), self._idle_bytes + self._counted_bytes, self._give_way)

    def _await_admission(self, data: bytes) -> None:
        """Process the first data of the connection, now or when its client's limit has a place."""
        is_first = not self._unread
        self._unread += data
        if is_first and (self._shared.limits.admit(self) or _starts_blocking_query(data)):
            self.end_wait(is_admitted=True)
            return
        if is_first:
            self._set_deadline(IDLE_TIMEOUT_SECONDS)
            self._shared.limits.enqueue(self)
        self._pause_reading(True)
        self._count_memory(len(self._unread))

    def end_wait(self, *, is_admitted: bool) -> None:
        """Process the first request, or reject it because of the limit for connections."""
        is_waiting = self._awaits_admission and not self._transport.is_closing()
        self._awaits_admission = False
        if not is_waiting:
            self._shared.limits.release(self)
        elif is_admitted:
            data = self._unread
            self._unread = b""
            self._accepts_requests = True
            self._pause_reading(False)
            self._await_request()
            self.data_received(data)
        else:
            self._refuse(
                429,
                f"Too many connections from {self.remote}: {self._shared.limits.quota.client_limit} are busy, which is the "
                "limit. Use fewer connections, or raise limits.http_max_conns_per_client on this agent.",
            )

    def close_if_idle(self) -> bool:
        """Close the connection unless it is in use or already closing. Return whether this call has closed it."""
        if self.exchange is not None or self._unread or not self._accepts_requests or self._transport.is_closing():
            return False
        sock = self._transport.get_extra_info("socket")
        # A socket pair belongs to a child process, which calls the API on behalf of this address.
        if sock is None or sock.family == socket.AF_UNIX or self._transport.get_write_buffer_size() or not is_quiet(sock):
            return False
        # An orderly TLS shutdown would keep the descriptor open, waiting for a client that has forgotten the connection.
        self._drop()
        return True

    def _drop(self) -> None:
        self._accepts_requests = self._awaits_admission = False
        self._transport.abort()

    def connection_lost(self, exc: BaseException | None) -> None:
        self._shared.connections.discard(self)
        self._shared.limits.release(self)
        super().connection_lost(exc)
        exchange = self.exchange
        if exchange is not None:
            exchange.abandon(self._shared.tasks)
        # A complete write continues without its client, and its event gets the result.
        is_interrupted = exchange is not None and (exchange.body is not None or exchange.uses_aiohttp)
        if self._event is not None and (self._event.request.method in SAFE_METHODS or is_interrupted):
            self._finish_event(0)
        self._release_aiohttp()

    def prepare_stop(self) -> None:
        """Close the connection if it is idle, and end the wait of a blocking query."""
        if self.exchange is None:
            self.close()
        elif self.exchange.blocking_query is not None:
            self.exchange.blocking_query.expire()

    @property
    def owes_response(self) -> bool:
        """Whether a client waits for a response. A stream does not count once it has started, because it may have no end."""
        if self.exchange is None or self._transport.is_closing():
            return False
        return not self.exchange.uses_aiohttp or self.exchange.state is ResponseState.PENDING

    def _is_response_due(self) -> bool:
        exchange = self.exchange
        if exchange is None:
            return self._record is not None or (bool(self._unread) and (self._reading_paused or not self.is_writable))
        request = exchange.request
        if exchange.body is not None:
            return bool(self._unread)
        # A snapshot is the only streamed response that ends by itself.
        if request.method in SAFE_METHODS and exchange.uses_aiohttp and not request.target.startswith("/v1/snapshot"):
            return False
        return not self._has_blocking_query()

    def _has_blocking_query(self) -> bool:
        exchange = self.exchange
        if exchange is None or exchange.state is not ResponseState.PENDING:
            return False
        return is_blocking_query(exchange.request.method, exchange.request.target)

    def _close_if_answered(self) -> None:
        # A new query with an outdated index does not block, but only the server that it is sent to can tell.
        query = self.exchange if self._has_blocking_query() else None
        if query is not None and (seconds := query.started + _NEW_QUERY_SECONDS - self._loop.time()) > 0:
            self._set_deadline(seconds)
        else:
            super()._close_if_answered()

    def _on_deadline(self) -> None:
        if self._is_half_closed:
            # A response that is being sent has the deadline for writing instead.
            if self.is_writable and (self.exchange is None or self.exchange.state is ResponseState.PENDING):
                self.close()
            else:
                self._close_if_answered()
            return
        is_incomplete = bool(self._unread) if self.exchange is None else self.exchange.body is not None
        if self._accepts_requests and is_incomplete:
            if self._reading_paused:
                self._await_body()
            else:
                self._refuse_malformed(MalformedRequest("the rest of the request did not arrive in time", 408))
        elif self.exchange is None:
            self.close()
        else:
            self._await_request()

    def _refuse(self, status: int, text: str) -> None:
        """Send an error response and end the connection."""
        record = self._finish_event(status)
        self._accepts_requests = False
        exchange = self.exchange
        self.exchange = None
        self._unread = b""
        self._count_memory(0)
        self._release_aiohttp()
        if exchange is not None and exchange.state is not ResponseState.PENDING:
            self.close()
        elif record is None:
            self._send_refusal(status, text)
        else:
            self._await_disconnection()
            self._send_after(record, partial(self._send_refusal, status, text))

    def _send_refusal(self, status: int, text: str) -> None:
        status_line, rest = encode_response(text_reply(status, text), b"", b"Connection: close\r\n", compress=False)
        self.write(status_line + date_header() + rest)
        self._close_after_request()

    def _reserve_memory(self, exchange: Exchange) -> bool:
        """Count the request in the budget. If that rejects it, respond and return False."""
        request = exchange.request
        if exchange.is_reserved:
            return True
        exchange.is_reserved = True
        self._watched_key = ""
        self._is_watch = is_blocking_query(request.method, request.target)
        if self._is_watch:
            self._shared.limits.release(self)
        self._request_bytes = measure_request(request)
        # A write is better rejected now than dropped with an unknown outcome, once its body has filled the budget.
        announced_bytes = request.head.content_length if request.head.content_length <= _MAX_ANNOUNCED_BYTES else 0
        exchange.reserved_bytes = announced_bytes * _BODY_FACTOR if exchange.body is not None else 0
        self._counted_bytes = max(self._counted_bytes, exchange.reserved_bytes, exchange.body_bytes * _BODY_FACTOR)
        size = self._idle_bytes + self._request_bytes + self._counted_bytes
        try:
            self._reservation.admit(self._shared.find_owner(request, self._is_watch), size, self._give_way)
        except TooManyRequests as error:
            self._reject(error)
            return False
        return True

    def _count_memory(self, size: int) -> None:
        """Tell the budget that this connection buffers `size` bytes. The budget may end the connection."""
        self._counted_bytes = size
        self._reservation.resize(self._idle_bytes + self._request_bytes + size)

    def _give_way(self, error: TooManyRequests) -> None:
        """End the connection for the budget, with a response if its request has had no effect."""
        exchange = self.exchange
        if exchange is None or exchange.state is not ResponseState.PENDING:
            is_harmless = self._awaits_admission and bool(self._unread)
        elif exchange.body is not None:
            is_harmless = not exchange.request.streams_body
        else:
            is_harmless = exchange.is_reserved and exchange.request.method in SAFE_METHODS and self._record is None
            if is_harmless:
                exchange.abandon(self._shared.tasks)
        if is_harmless:
            self._reject(error)
        else:
            self._drop()

    def _reject(self, error: TooManyRequests) -> None:
        """Respond with status 429. The budget no longer counts the connection, so close it soon."""
        is_uploading = self.exchange is not None and self.exchange.body is not None
        self._awaits_admission = False
        self._refuse(429, error.text)
        self.control_reading()
        if not is_uploading and self._record is None:
            self.close()
        # A reset would keep a client that is still sending from reading the response.
        if not (is_uploading and error.resource == "memory"):
            self._loop.call_later(_REJECTION_SECONDS, self._transport.abort)

    def _release_body(self, exchange: Exchange) -> None:
        exchange.body_bytes = exchange.reserved_bytes = 0
        self._count_memory(len(self._unread) if self._accepts_requests else 0)

    def _refuse_malformed(self, error: MalformedRequest) -> None:
        _log.info("invalid HTTP request", extra=fields(client=self.remote, error=error))
        self._refuse(error.status, f"{error.status} {HTTPStatus(error.status).phrase}: {error}")

    # --- Limits, blocked endpoints and audit log ---------------------------------------------------------------------

    def admit(self, method: str = "GET", route: Route | None = None, subpath: bytes = b"") -> bool:
        """Return whether limits and blocked endpoints let the fast path answer the current request.

        `route` is None for a cache hit.
        """
        if self._guard.admits_all or self._is_counted:
            return True
        self._is_counted = self._guard.admits(method, route, route.path + subpath.decode() if route else "", self.remote)
        return self._is_counted

    def _begin_event(self, data: bytes) -> bool:
        """Begin the audit event for the request at the start of `data`.

        Return whether the event is ready, which means that the request's token could be identified without calling a server.
        """
        head_end = data.find(_END_OF_HEAD)
        audit = self._guard.audit
        if self._event is None and head_end >= 0 and audit is not None:
            try:
                self._event = audit.begin(self._shared.parser.parse(data[:head_end], self.remote))
            except MalformedRequest:
                return False
        return self._event is not None and self._event.auth is not None

    def _finish_event(self, status: int) -> PendingRecord:
        event = self._event
        self._event = None
        return None if event is None or self._guard.audit is None else self._guard.audit.finish(event, status)

    def _send_after(self, record: asyncio.Future[None], send: Callable[[], None]) -> None:
        """Call `send` once the wait for the audit record is over."""

        def resume(_: object) -> None:
            self._set_record(None)
            send()

        self._set_record(record)
        record.add_done_callback(resume)

    def _set_record(self, record: PendingRecord) -> None:
        self._record = record
        self.control_reading()

    async def _audit(self, audit: AuditLog, exchange: Exchange, answer: Answer) -> Response:
        """Await the handler's response, write the request's audit event, and then return the response."""
        event = self._event or audit.begin(exchange.request)
        self._event = None
        status = 0
        try:
            await audit.identify(event)
            response = await answer()
            status = read_status(response.data) if isinstance(response, EncodedResponse) else response.status
            if status < 400:
                # The leader may have accepted a new token that this agent did not know yet.
                await audit.identify(event)
        finally:
            record = audit.finish(event, status)
        if record is not None:
            if isinstance(response, EncodedResponse):
                # After the wait, the response could be too old for the cache.
                exchange.share_response(response.take_cached(), self._fast_path)
            self._set_record(record)
            try:
                await record
            finally:
                self._set_record(None)
        return response

    # --- Receiving ---------------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        if not self._accepts_requests:
            if self._awaits_admission and not self._transport.is_closing():
                self._await_admission(data)
            return
        if self._unread:
            data = self._unread + data
        elif self.exchange is None and self.is_writable and (self._guard.audit is None or self._begin_event(data)):
            if is_read := data.startswith(b"GET "):
                fast_path = self._fast_path
                cached = fast_path.cache.get(data) if fast_path.permissions is None else fast_path.find_repeated(data)
                # A large response is sent in parts, for which there must be a request in progress.
                response = None if cached is None or len(cached.rest) > LARGE_BYTES else fast_path.encode(cached)
                if cached is not None and response is not None and self.admit():
                    if cached.uses:
                        fast_path.count_lookup(cached.uses, self.remote)
                    self.send_cached(cached, response, data)
                    return
            if (key_requests := self._shared.key_requests) is not None and (is_read or not self._is_abandoned()):
                request = key_requests.start_read(data, self) if is_read else key_requests.start_write(data, self)
                if request is not None:
                    self.exchange = Exchange(request)
                    self._reservation.is_pinned = not is_read
                    if len(data) > _UNCOUNTED_BYTES:
                        self.exchange.body_bytes = len(data)
                        self._count_memory(len(data) * _BODY_FACTOR)
                    return
        self._process(data)

    def _process(self, data: bytes) -> None:
        """Consume `data`: first as the rest of the current request's body, then as further requests. Buffer what must wait."""
        self._unread = b""
        position = 0
        while position < len(data):
            if (exchange := self.exchange) is not None and exchange.body is not None:
                consumed = self._receive_body(exchange, data[position:] if position else data)
                if exchange.body is not None and 0 < consumed < len(data) - position:
                    position += consumed
                    self._loop.call_soon(self._process_unread)
                    break
            elif self.exchange is None and self.is_writable:
                if position and (position > _MAX_BATCH_BYTES or not get_scheduler().has_time()):
                    if not self._is_deferred:
                        self._is_deferred = True
                        self._shared.tasks.spawn(charge(self.remote, "HTTP", self._process_later()))
                    break
                consumed = self._receive_request(data, position)
            else:
                break
            if not (consumed and self._accepts_requests):
                break
            position += consumed
        if position < len(data) and self._accepts_requests:
            self._unread = data[position:]
        if self._unread or self._reading_paused:
            self.control_reading()
        exchange = self.exchange
        body_bytes = 0 if exchange is None else max(exchange.body_bytes * _BODY_FACTOR, exchange.reserved_bytes)
        if self._unread or body_bytes or self._counted_bytes:
            self._count_memory(body_bytes + len(self._unread) if self._accepts_requests else 0)
        if self._is_half_closed:
            self._close_if_answered()

    def _process_unread(self) -> None:
        """Continue with the buffered data, after a pause for other connections."""
        if self._unread:
            self._process(self._unread)

    async def _process_later(self) -> None:
        """Wait for the scheduler, and then continue with the buffered requests.

        Cached responses never wait for the scheduler themselves, so without this one client could occupy the event loop.
        """
        await get_scheduler().wait()
        self._is_deferred = False
        if not self._transport.is_closing():
            self._process_unread()
            self.control_reading()

    def control_reading(self) -> None:
        """Pause reading while aiohttp cannot take more of the body, or too much data waits for the end of a request."""
        is_busy = self.exchange is not None or not self.is_writable
        # If the client has ended its side, reading that would close the connection before the deferred requests are answered.
        is_deferred = self._is_deferred or self._record is not None
        is_body_paused = self._aiohttp is not None and self._aiohttp.is_reading_paused
        self._pause_reading(is_body_paused or is_deferred or (is_busy and len(self._unread) > _MAX_BUFFERED_BYTES))

    def _receive_request(self, data: bytes, position: int) -> int:
        """Parse and start the request at `position` in `data`.

        Return the number of bytes consumed, or 0 if its head is incomplete. If the body is incomplete, only the head is consumed.
        """
        if data[position] == _CARRIAGE_RETURN and (empty_lines := _EMPTY_LINES.match(data, position)):
            return len(empty_lines[0])
        head_end = data.find(_END_OF_HEAD, position)
        try:
            if head_end < 0:
                self._await_head(data[position:])
                return 0
            request = self._shared.parser.parse(data[position:head_end], self.remote)
        except MalformedRequest as error:
            self._refuse_malformed(error)
            return 0
        request.certificate_end = self.certificate_end
        exchange = self.exchange = Exchange(request, started=self._loop.time())
        if self._guard.audit is not None and self._event is None:
            self._event = self._guard.audit.begin(request)
        if request.method not in SAFE_METHODS and self._is_abandoned():
            self._refuse(503, LATE_WRITE)
            return 0
        head = request.head
        start = head_end + len(_END_OF_HEAD)
        end = start + head.content_length
        if head.is_chunked or end > len(data):
            self._await_body()
            exchange.body = ChunkedBody() if head.is_chunked else SizedBody(head.content_length)
            if head.expects_continue or head.content_length > _MAX_BUFFERED_BYTES:
                self._pass_to_aiohttp(exchange)
            self._request_bytes = measure_request(request)
            self._count_memory(self._counted_bytes)
            return start - position
        request.body = data[start:end]
        if end - start > _UNCOUNTED_BYTES:
            exchange.body_bytes = end - start
        is_alone = end - position == len(data)
        if request.method != "GET" or not self._maybe_serve_cached(exchange, request, data if is_alone else None):
            self.read(request)
        return end - position

    def _receive_body(self, exchange: Exchange, data: bytes) -> int:
        """Add `data` to the request's body, and return the number of bytes consumed. A long body is passed on to aiohttp."""
        try:
            part, consumed = exchange.decode_body(data)
        except MalformedRequest as error:
            self._refuse_malformed(error)
            return 0
        request = exchange.request
        is_complete = exchange.body is None
        if not is_complete:
            self._await_body()
        elif request.method not in SAFE_METHODS and self._is_abandoned():
            self._refuse(503, LATE_WRITE)
            return 0
        if self._aiohttp is not None and exchange.uses_aiohttp:
            self._aiohttp.feed(encode_part(request, part, is_last=is_complete))
            is_pending = exchange.state is ResponseState.PENDING
            self._reservation.is_pinned = is_complete and is_pending and request.method not in SAFE_METHODS
            if exchange.state is ResponseState.SENT and is_complete:
                self._end_request()
            return consumed
        request.body += part
        if is_complete:
            self.read(request)
        elif len(request.body) > _MAX_BUFFERED_BYTES:
            self._pass_to_aiohttp(exchange)
        return consumed

    # --- Requests ----------------------------------------------------------------------------------------------------

    def read(self, request: HttpRequest, subscribers: Subscribers | None = None) -> None:
        """Process `request` with its handler, bypassing the cache.

        `subscribers` are blocking queries that get the same response.
        """
        exchange = self.exchange
        assert exchange is not None
        exchange.request = request
        exchange.blocking_query = None
        exchange.subscribers = subscribers
        answer = self._shared.respond(request)
        if answer is None:
            self._pass_to_aiohttp(exchange)
        elif self._reserve_memory(exchange):
            self._reservation.is_pinned = request.method not in SAFE_METHODS
            exchange.task = start_task(charge(self.remote, request.endpoint, self._respond(exchange, answer)))

    async def _respond(self, exchange: Exchange, answer: Answer | None) -> bool:
        """Wait for the response, and send it. Return whether the connection remains open."""
        client_address.set(self.remote)
        is_request_counted.set(self._is_counted)
        share = Share(self.remote)
        # The blocking queries of other clients must not wait behind the large responses of this one.
        response_share.set(NO_SHARE if exchange.subscribers is not None and exchange.subscribers.are_waiting else share)
        try:
            assert answer is not None, "aiohttp processes the request already"
            audit = self._guard.audit
            response = await (answer() if audit is None else self._audit(audit, exchange, answer))
            if self.exchange is not exchange:
                # The request was refused meanwhile, and aiohttp cancels its handler only in the next loop iteration.
                return False
            if not isinstance(response, EncodedResponse):
                await response.write_eof()
            else:
                exchange.share_response(response.take_cached(), self._fast_path)
                self.write(response.data)
                if self._is_watch and read_status(response.data) not in (200, 404):
                    # A failed watch must not keep its place, or each invalid token would get a group of its own.
                    self._is_watch = False
                    self._count_as_idle()
                if response.parts:
                    await self._write_body(share, response.parts)
        except BaseException as error:
            if self.exchange is exchange:
                self.close()
            if not isinstance(error, ConnectionError):
                raise
            _log.debug("client closed the connection", extra=fields(client=self.remote, error=error))
            return False
        finally:
            share.close()
            exchange.share_response(None, self._fast_path)
        if not response.keep_alive:
            # aiohttp closes the connection itself, after the rest of the body has arrived.
            if not exchange.uses_aiohttp:
                self.close()
            return False
        exchange.state = ResponseState.SENT
        if exchange.body is None:
            self._end_request()
        else:
            # The request ends only after the rest of its body has arrived.
            self._release_body(exchange)
        return True

    async def _write_body(self, share: Share, parts: Sequence[bytes] | LazyParts) -> None:
        """Write a response body.

        A large one counts towards the agent's memory limit for responses. Raise `ConnectionResetError`.
        """
        body, size = (parts, parts.size) if isinstance(parts, LazyParts) else (parts[0], sum(map(len, parts)))
        if size <= LARGE_BYTES:
            share.release()
            await self.write_parts(parts)
        else:
            share.on_stall = self._on_stall
            await self.write_parts(parts, partial(share.hold, body, size))

    def _on_stall(self) -> None:
        if not self.is_writable:
            reason = "the client reads a large response too slowly, and other responses need the memory"
            _limited_log.warning("closing HTTP connection", client=self.remote, reason=reason)
            self._drop()

    def restart_request(self, data: bytes) -> None:
        self.exchange = None
        self._reservation.is_pinned = False
        if self._accepts_requests:
            self._process(data + self._unread)

    def send_response(self, response: bytes, shared_end: bytes = b"") -> None:
        """Send a complete response from the fast path, and continue with the next request.

        `shared_end` may be the last part of `response`, as a bytes object that other connections use too. A large response is
        sent from that object, so that each connection does not hold its own copy.
        """
        if (event := self._event) is not None and (record := self._finish_event(read_status(response))) is not None:
            # A cache hit has no request in progress yet, and the next request must not overtake it.
            self.exchange = self.exchange or Exchange(event.request)
            self._send_after(record, partial(self.send_response, response, shared_end))
            return
        if not self._transport.is_closing():
            if len(response) > LARGE_BYTES and self.exchange is not None:
                body = shared_end or response
                self.exchange.task = start_task(charge(self.remote, "HTTP", self._send_large(response[: -len(body)], body)))
                return
            self._transport.write(response)
        self._end_request()

    async def _send_large(self, head: bytes, body: bytes) -> None:
        """Send a large response piece by piece, as fast as the client reads it.

        A single write would keep the whole response in the transport's buffer, and TLS would make an encrypted copy of it.
        """
        share = Share(self.remote)
        try:
            self.write(head)
            await self._write_body(share, (body,))
        except ConnectionError:
            return
        finally:
            share.close()
        self._end_request()

    def _end_request(self) -> None:
        """Continue with the next request."""
        exchange = self.exchange
        self.exchange = None
        self._is_counted = False
        if exchange is not None and exchange.holds is not None:
            exchange.holds.close()
        self._reservation.is_pinned = False
        if self._accepts_requests:
            self._await_request()
        # The next request is usually like this one, so the reservation stays unless it is large. A watch always keeps its place.
        if exchange is not None and (exchange.body_bytes or (self._request_bytes > _KEPT_BYTES and not self._is_watch)):
            self._request_bytes = self._request_bytes if self._is_watch else 0
            self._release_body(exchange)
        if self._shared.is_stopping:
            self.close()
        elif self._unread:
            self._process(self._unread)
        elif self._is_half_closed:
            # The caller may be `_process`, with further requests that are not in the buffer.
            self._loop.call_soon(self._close_if_answered)

    # --- Requests that aiohttp processes -----------------------------------------------------------------------------

    def _pass_to_aiohttp(self, exchange: Exchange) -> None:
        if self._aiohttp is None:
            self._aiohttp = AiohttpBridge(self._shared.aiohttp, self, self._transport)
            if not self.is_writable:
                self._aiohttp.pause_writing()
        exchange.uses_aiohttp = True
        self._aiohttp.feed(encode_start(exchange.request, has_complete_body=exchange.body is None))
        exchange.request.body = b""

    async def respond_through_aiohttp(self, aiohttp_request: BaseRequest) -> bool:
        """Run the handler of the current request and send the response. Return whether the connection remains open.

        aiohttp calls this method after `_pass_to_aiohttp`. There is only one request: `aiohttp_request` is aiohttp's object for
        it, through which the handler can read the body or stream a response. This connection writes any other response itself.
        """
        exchange = self.exchange
        if exchange is None:
            # The request was rejected before aiohttp could start it.
            return False
        request = exchange.request
        request.aiohttp = aiohttp_request
        answer = self._shared.respond(request)
        return self._reserve_memory(exchange) and await charge(self.remote, request.endpoint, self._respond(exchange, answer))

    def on_aiohttp_close(self) -> None:
        """React when aiohttp closes its transport.

        Close the client's connection if aiohttp is processing a request. Otherwise only drop the `AiohttpBridge`.
        """
        if self.exchange is not None and self.exchange.uses_aiohttp:
            self.close()
        else:
            self._release_aiohttp()

    def _release_aiohttp(self) -> None:
        if self._aiohttp is not None:
            self._aiohttp.release()
            self._aiohttp = None

    # --- Cached responses --------------------------------------------------------------------------------------------

    def serve(self, request: HttpRequest) -> None:
        """Serve `request` from the cache, or process it."""
        assert self.exchange is not None
        self.exchange.blocking_query = None
        if not self._maybe_serve_cached(self.exchange, request):
            self.read(request)

    def _maybe_serve_cached(self, exchange: Exchange, request: HttpRequest, data: bytes | None = None) -> bool:
        """Try to serve a GET request from the cache. Return True if it was answered, or now waits to be answered from the cache.

        `data` has the request's raw bytes, if nothing else was received with them. The cache can then recognize them next time.
        """
        query = parse_query(request)
        if query is None:
            return False
        fast_path = self._fast_path
        key = fast_path.find_key(query)
        if key is None:
            return False
        cached = fast_path.cache.get(key)
        if cached is None:
            request.cache_key = key if fast_path.cache.admits(key) else None
            return False
        request.cache_key = key
        if query.index > cached.index:
            return False
        headers = fast_path.encode_headers(cached.policy)
        if headers is None or not self.admit():
            return False
        if query.index:
            # A watch that repeats its query still has its reservation.
            exchange.is_reserved = exchange.is_reserved or (self._is_watch and key == self._watched_key)
            if not (exchange.is_reserved or self._reserve_memory(exchange)):
                return True
            self._watched_key = key
        if cached.uses and not request.is_lookup_counted:
            request.is_lookup_counted = True
            exchange.holds = ExitStack() if query.index else None
            fast_path.count_lookup(cached.uses, self.remote, exchange.holds)
        if query.index and query.index == cached.index:
            exchange.blocking_query = BlockingQuery(fast_path, self, request, query, cached)
        elif cached.policy.consistent:
            exchange.task = start_task(self._respond_consistently(request, key))
        else:
            # A large response is not found by the bytes of its request, so a second entry would only displace others.
            if data is not None and not query.index and len(cached.rest) <= LARGE_BYTES:
                fast_path.remember(data, query, cached)
            self.send_cached(cached, cached.start + headers + cached.rest)
        return True

    async def _respond_consistently(self, request: HttpRequest, cache_key: str) -> None:
        """Send the cached response if it is still valid after a quorum has confirmed that the store is current."""
        started = self._shared.clock.perf_counter()
        try:
            confirmed = await self._fast_path.confirm_consistency()
        except BaseException:
            self.close()
            raise
        finally:
            if (seconds := self._shared.clock.perf_counter() - started) > SLOW_SECONDS:
                self._shared.log.slow("GET", request.target, self.remote, "read", seconds, seconds)
        cached = self._fast_path.cache.get(cache_key) if confirmed and self._fast_path.is_current(request) else None
        response = None if cached is None else self._fast_path.encode(cached)
        if cached is not None and response is not None:
            self.send_cached(cached, response)
        elif not self._transport.is_closing():
            self.read(request)

    def send_cached(self, cached: CachedResponse, response: bytes, unparsed: bytes = b"") -> None:
        """Send `response`, which was encoded from `cached`.

        If the request was never parsed, `unparsed` has its bytes, for the log.
        """
        log = self._shared.log
        if log.is_verbose() and log.admit():
            target = self.exchange.request.target if self.exchange else unparsed.split(b" ")[1].decode("latin-1")
            log.finished("GET", target, self.remote, read_status(response))
        if self.exchange is not None:
            self.exchange.blocking_query = None
        self._fast_path.count_hit(cached)
        self.send_response(response, cached.rest)

    # --- Sending -----------------------------------------------------------------------------------------------------

    def write(self, data: bytes | memoryview) -> None:
        if self.exchange is not None and self.exchange.state is ResponseState.PENDING:
            self.exchange.state = ResponseState.SENDING
            self._reservation.is_pinned = False
        super().write(data)

    def pause_writing(self) -> None:
        super().pause_writing()
        if self._aiohttp is not None:
            self._aiohttp.pause_writing()

    def resume_writing(self) -> None:
        super().resume_writing()
        if self._aiohttp is not None:
            self._aiohttp.resume_writing()
        if self.exchange is None:
            self._process_unread()


class ThrottledConnection(Connection):
    """Connection that delays its requests while its client is above `limits.client_request_rate`.

    It is a separate class, so that connections cost nothing extra if that limit is not configured.
    """

    __slots__ = ("_has_reservation", "_is_waiting", "_rate_limit")

    def __init__(self, shared: ConnectionFactory, rate_limit: ClientRateLimit) -> None:
        super().__init__(shared)
        self._rate_limit = rate_limit
        self._has_reservation = False
        """Whether the current request, or the one that is waiting to start, has been counted against the client's rate limit."""
        self._is_waiting = False

    def data_received(self, data: bytes) -> None:
        is_new = self._accepts_requests and self.exchange is None and not self._unread
        if not is_new or self._reserve(data):
            super().data_received(data)
        elif self._accepts_requests:
            self._process(data)

    def _receive_request(self, data: bytes, position: int) -> int:
        return super()._receive_request(data, position) if self._reserve(data, position) else 0

    def _reserve(self, data: bytes, position: int = 0) -> bool:
        """Return whether the client's rate limit lets the request at `position` start now.

        Repeated calls for the same request count it against the limit only once.
        """
        if self._has_reservation or not self.remote:
            return not self._is_waiting
        wait = self._rate_limit.reserve(self.remote, self._loop.time())
        if wait is None:
            self._begin_event(data[position:].lstrip(b"\r\n"))
            self._refuse(429, f"Too many requests from {self.remote}: limits.client_request_rate is {self._rate_limit.rate:g}")
            return False
        self._has_reservation = True
        if wait > 0:
            self._is_waiting = True
            self._loop.call_later(wait, self._continue)
        return not self._is_waiting

    def _end_request(self) -> None:
        self._has_reservation = False
        super()._end_request()

    def control_reading(self) -> None:
        if self._is_waiting:
            self._pause_reading(True)
        else:
            super().control_reading()

    def _continue(self) -> None:
        self._is_waiting = False
        if self._accepts_requests:
            self._process(self._unread)
            self.control_reading()
