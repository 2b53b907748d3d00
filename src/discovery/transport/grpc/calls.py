"""Interface between the transports (gRPC, JSON gateway) and the services. All messages are encoded protobuf.

A *handler* is the Python function that serves the calls of one gRPC method. A service adds its handlers to the `Router`. A
transport subclasses `Call`, and creates an instance for each call. It reports what the client does by calling `feed`,
`end_requests`, `notify_writable` and `cancel`.
"""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from discovery.tasks import charge, runtime, start_task
from discovery.telemetry.instruments import Histogram
from discovery.wire.grpc import GrpcError, Status

if TYPE_CHECKING:
    from discovery.transport.listeners.tls_listener import NamedService

_log = logging.getLogger(__name__)

_OK: Final = Status.OK

type Kind = Literal["unary", "server_stream", "bidi_stream"]
type DirectHandler = Callable[[bytes, Call], None]
"""Handler that runs without a task. It ends the call now or later, with `respond`, `fail` or `respond_with`."""
type UnaryHandler = Callable[[bytes, Call], Awaitable[bytes]]
type ServerStreamHandler = Callable[[bytes, Call], Awaitable[None]]
type StreamHandler = Callable[[Call], Awaitable[None]]
"""Handler for a bidirectional stream, in which client and server both send any number of messages."""


@dataclass(frozen=True, slots=True)
class Metadata:
    """Facts about the caller. Many calls may share one instance."""

    requires_leader: bool = False
    """Whether the client has sent `hasleader: true`."""
    token: str = field(default="", repr=False)
    common_name: str = ""
    """Common name in the client's verified TLS certificate. It is empty unless the port sets `reads_common_name`."""
    min_query_index: bytes = b""
    max_query_time: bytes = b""
    """Values of the headers `min-query-index` and `max-query-time`, which Consul's agents send for a blocking query."""
    is_anonymous: bool = field(init=False)
    size: int = field(init=False, compare=False)
    """Total length of the token and the blocking query headers, whose sizes the client controls."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "token", self.token.removeprefix("Bearer "))
        object.__setattr__(self, "is_anonymous", not (self.token or self.common_name))
        object.__setattr__(self, "size", len(self.token) + len(self.min_query_index) + len(self.max_query_time))


@dataclass(slots=True)
class CallCounts:
    """Statistics of the calls of one gRPC method, summed over all transports, for the metrics."""

    started: int = 0
    ended: list[int] = field(default_factory=lambda: [0] * len(Status))
    """Number of calls for each status."""
    received_bytes: int = 0
    sent_bytes: int = 0
    stream_requests: int = 0
    stream_responses: int = 0
    durations: Histogram | None = None
    """Histogram of the calls' durations, or None if they are not measured."""


@dataclass(frozen=True, slots=True)
class Route:
    """Entry of the `Router` for one gRPC method. `path` has the form `/grpc.health.v1.Health/Check`."""

    path: str
    kind: Kind
    start: DirectHandler
    counts: CallCounts = field(default_factory=CallCounts, compare=False)
    request_limits: tuple[int, int] | None = None
    """Maximum size of a request before and after the call's first response, instead of the port's `max_message_bytes`.

    It is for a handler that responds only to callers that it has authenticated.
    """


class NamedRouter(NamedTuple):
    """Server of the TLS connections with a certain server name. It has its own methods and limits. `abort` closes them all."""

    service: NamedService
    abort: Callable[[], None]


class Router:
    """Table of the handlers of all services. The key is the path of the gRPC method that a handler serves.

    Any handler may raise `GrpcError` to fail its call. All handlers except those of `add_direct` are async. When an async handler
    returns, its call ends. If the call ends first, the handler is cancelled. That happens when the client cancels or disconnects,
    the deadline passes, or `Call.fail` is called.
    """

    def __init__(self) -> None:
        self.routes: dict[str, Route] = {}
        self.named: NamedRouter | None = None
        """Other methods, which replace these for the TLS connections with a certain server name."""

    def add_direct(self, path: str, handler: DirectHandler) -> None:
        self.routes[path] = Route(path, "unary", handler)

    def add_unary(self, path: str, handler: UnaryHandler) -> None:
        self.add_direct(path, lambda request, call: call.respond_with(lambda: handler(request, call)))

    def add_server_stream(self, path: str, handler: ServerStreamHandler) -> None:
        self.routes[path] = Route(path, "server_stream", lambda request, call: call.respond_with(lambda: handler(request, call)))

    def add_bidi_stream(self, path: str, handler: StreamHandler) -> None:
        self.routes[path] = Route(path, "bidi_stream", lambda _, call: call.respond_with(lambda: handler(call)))


def has_credential(transport: asyncio.BaseTransport) -> bool:
    """Return whether the client has presented a verified certificate, or has had the permission to open a Unix socket."""
    return bool(transport.get_extra_info("peercert")) or isinstance(transport.get_extra_info("sockname"), str)


class Call(ABC):
    """One gRPC call, unary or streaming. After the call has ended, all methods that send do nothing.

    The handler of a bidirectional stream starts in the next iteration of the event loop. Any other handler starts when the
    request arrives.
    """

    _held_bytes = 0
    has_responded = False
    """Whether a stream has sent its first response."""
    has_credential = False
    """Result of the function `has_credential` for the connection of this call."""

    def __init__(self, route: Route, metadata: Metadata, client: str = "") -> None:
        self.client = client
        """IP address of the client, to which the `WorkScheduler` charges the CPU time of this call."""
        self.route = route
        self.metadata = metadata
        self.has_ended = False
        self.caller: Any = None
        """Authenticated user, if the feature that owns the router identifies one before the handler starts."""
        self._has_all_requests = False
        self._task: asyncio.Task[None] | None = None
        self._writable: asyncio.Event | None = None
        route.counts.started += 1
        if route.counts.durations is not None:
            self._started_at = runtime.monotonic()
        if route.kind == "bidi_stream":
            self._requests: deque[bytes] = deque()
            self._arrived = asyncio.Event()
            route.start(b"", self)

    # --- For services -------------------------------------------------------------------------------------------------

    def respond(self, message: bytes) -> None:
        """Send the last or only response, and end the call."""
        if not self.has_ended:
            self.route.counts.sent_bytes += len(message)
            self._end(_OK)
            self._write_response(message)

    def fail(self, error: Exception) -> None:
        """End the call with an error. Anything but `GrpcError` is logged, and reported as an internal error."""
        if not isinstance(error, GrpcError):
            _log.error("gRPC call %s failed", self.route.path, exc_info=error)
            error = GrpcError(Status.INTERNAL, "internal error, see the log of the agent")
        # The frames may contain a large request, and are often part of a reference cycle.
        error.__traceback__ = error.__context__ = None
        self._finish(error.status, str(error))

    def respond_with(self, work: Callable[[], Awaitable[bytes | None]]) -> None:
        """Run `work` in a task, and end the call with its result or error.

        If `work` returns None, the call ends successfully without a further message.
        """
        if not self.has_ended:
            self._task = start_task(charge(self.client, self.route.path, self._run(work)))

    def start_after(self, check: Callable[[], Awaitable[None]], start: Callable[[], None]) -> None:
        """Run `check` in a task, and then call `start` to start the handler. If either function raises, the call fails."""

        async def run() -> None:
            try:
                await check()
                self._task = None
                if not self.has_ended:
                    start()
            except Exception as error:
                self._task = None
                self.fail(error)

        self._task = start_task(run())

    async def receive(self) -> bytes | None:
        """Return the next request of a bidirectional stream, or None after the last one. Sending remains possible."""
        while not self._requests:
            if self._has_all_requests:
                return None
            self._arrived.clear()
            await self._arrived.wait()
        message = self._requests.popleft()
        self._request_consumed(len(message))
        return message

    def send(self, message: bytes) -> None:
        """Queue a response of a stream. To bound the queue, check `is_writable` or await `drain` between messages."""
        if not self.has_ended:
            self.has_responded = True
            self.route.counts.stream_responses += 1
            self.route.counts.sent_bytes += len(message)
            self._write_message(message)

    def hold(self, size: int) -> None:
        """Declare how many bytes the handler currently keeps in memory because of the client's requests.

        These bytes count in the agent's budget for requests. A handler that keeps a request, or anything that grows with its
        requests, must call this before it waits.
        """
        self._held_bytes = size

    async def drain(self) -> None:
        """Wait until the call is writable or has ended.

        If there is no need to wait, return without yielding to the event loop.
        """
        while not (self.has_ended or self.is_writable):
            self._writable = self._writable or asyncio.Event()
            self._writable.clear()
            await self._writable.wait()

    @property
    @abstractmethod
    def is_writable(self) -> bool:
        """Whether the handler may send another response, because the client has read enough of the previous responses."""

    # --- For transports -----------------------------------------------------------------------------------------------

    def feed(self, message: bytes) -> None:
        """Pass a request message to the handler. Only a bidirectional stream accepts more than one message."""
        if self.has_ended or self._has_all_requests:
            return
        route = self.route
        route.counts.received_bytes += len(message)
        if route.kind == "bidi_stream":
            route.counts.stream_requests += 1
            self._requests.append(message)
            self._arrived.set()
            return
        self._has_all_requests = True
        try:
            route.start(message, self)
        except Exception as error:
            self.fail(error)

    def end_requests(self) -> None:
        """Note that the client has sent its last request."""
        if self.route.kind == "bidi_stream":
            self._has_all_requests = True
            self._arrived.set()
        elif not self._has_all_requests:
            self._finish(Status.INTERNAL, "the call has no request message, expected one")

    def notify_writable(self) -> None:
        """Make `drain` check `is_writable` again."""
        if self._writable is not None:
            self._writable.set()

    def expire(self) -> None:
        """End the call because the client's deadline has passed."""
        self._finish(Status.DEADLINE_EXCEEDED, "context deadline exceeded")

    def cancel(self) -> None:
        """End the call without a response, because the client has cancelled it or disconnected."""
        if not self.has_ended:
            self._end(Status.CANCELLED)

    @abstractmethod
    def _write_message(self, message: bytes) -> None:
        """Send or queue one response."""

    @abstractmethod
    def _write_status(self, status: Status, text: str) -> None:
        """Send the result of the call after all queued responses."""

    @abstractmethod
    def _request_consumed(self, size: int) -> None:
        """Allow the client to send more, because the handler of a bidirectional stream has taken `size` bytes."""

    def _write_response(self, message: bytes) -> None:
        """Send the last response and the status OK."""
        self._write_message(message)
        self._write_status(_OK, "")

    # --- Ending -------------------------------------------------------------------------------------------------------

    async def _run(self, work: Callable[[], Awaitable[bytes | None]]) -> None:
        try:
            try:
                response = await work()
            finally:
                self._task = None
        except asyncio.CancelledError:
            self._finish(Status.UNAVAILABLE, "the server has cancelled the call, try again")
            raise
        except Exception as error:
            self.fail(error)
        else:
            if response is None:
                self._finish(_OK, "")
            else:
                self.respond(response)

    def _finish(self, status: Status, text: str) -> None:
        if not self.has_ended:
            self._end(status)
            self._write_status(status, text)

    def _end(self, status: Status) -> None:
        self.has_ended = True
        if self.route.kind == "bidi_stream":
            # The budget no longer counts them, and this object may exist until the next garbage collection.
            self._requests.clear()
        counts = self.route.counts
        counts.ended[status] += 1
        if counts.durations is not None:
            counts.durations.observe(runtime.monotonic() - self._started_at)
        if self._task is not None:
            self._task.cancel()
            self._task = None
        if self._writable is not None:
            self._writable.set()
