"""RPC server. It executes the calls of one stream in order, and different streams concurrently.

The reply to a failed call contains the text of the error. If the method is unknown or the request does not fit it, the server
also closes the stream, as clients expect. When a stream is reset or the connection is lost, its current call is cancelled. When
the client only closes its direction of the stream, it still gets the replies.

A write does not start if its client has already closed the connection. A server that was suspended reads the request before the
end of the connection, and would overwrite what the client has written through another server since then.
"""

import asyncio
import logging
import math
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing, suppress
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final, NamedTuple, Protocol

from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError, OutcomeUnknown, RequestFailed, TooManyRequests, get_client_status, get_kind
from discovery.model.rpc.methods import PEER_READS, STATUS_PING, Method
from discovery.tasks import (
    OrderedSet,
    ThreadPool,
    cancel_task,
    charge,
    client_address,
    get_scheduler,
    run_in_steps,
    runtime,
    start_task,
)
from discovery.tasks.request_budget import Owner, Reservation
from discovery.tasks.response_memory import Share, response_share
from discovery.telemetry import fields
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport.connection import Connection
from discovery.transport.tls import Tls
from discovery.wire import bounded_decode, consul_forms, go_msgpack, msgpack_rpc, yamux

from .backlog import Backlog, caller_backlog
from .multiplex import KEEP_ALIVE_SECONDS, MultiplexedConnection

log = logging.getLogger(__name__)

MAX_REQUEST_BYTES: Final = 8 << 20
"""Maximum size of one request. A KV value may have 512 KiB, and a transaction not much more."""

MAX_SERVER_REQUEST_BYTES: Final = 33 << 20
"""Maximum size of one request from another server, which may forward an etcd write of 32 MiB."""

REQUEST_TIMEOUT_SECONDS: Final = 60.0
"""Time in which a client must send the rest of a request."""

_CANCELLED_PER_ITERATION: Final = 50
_DRAIN_POLL_SECONDS: Final = 0.02

_IDENTIFY_SECONDS: Final = 5.0
"""Maximum wait for a client's response to the test of whether it is Consul.

Without a response, the client counts as Consul for the current call.
"""

_SMALL_BUFFER_BYTES: Final = 4096
"""Size up to which a request is not counted in the budget before it is decoded, to keep ordinary calls fast."""
_CALL_BYTES: Final = 16_000
"""Memory of a call with a short request, including its task and its stream."""
_READ_FACTOR: Final = 12
"""Memory of a read for each byte of its request. It keeps several copies of a name, with up to four bytes for each character."""
_WRITE_FACTOR: Final = 3

caller: Final[ContextVar[Connection | None]] = ContextVar("caller", default=None)
"""Connection of the call that is being executed, or None if the request is from this agent."""


def is_called_by_server(tls: Tls | None, is_server: Callable[[str], bool]) -> bool:
    """Return whether the current call comes from this agent or from a server.

    If TLS does not verify the names of servers, `is_server` decides by the caller's IP address.
    """
    connection = caller.get()
    if connection is None:
        return True
    tls_session = connection.transport.get_extra_info("ssl_object")
    if tls is None or tls_session is None:
        return is_server(connection.peer_host)
    return tls.find_server_refusal(tls_session) is None and (bool(tls.server_name_setting) or is_server(connection.peer_host))


class ReplyOutput(Protocol):
    """Stream that transfers the reply of a call."""

    @property
    def backlog(self) -> Backlog:
        """Unread replies of the connection."""

    @property
    def drained(self) -> asyncio.Event:
        """Event that is set when all parts have been written to the transport."""

    @property
    def reservation(self) -> Reservation:
        """Part of the budget for requests that the stream uses."""

    def admit(self, owner: Owner, size: int, encode_rejection: Callable[[TooManyRequests], bytes]) -> None:
        """Count the current call in the budget for requests. Raises `TooManyRequests`.

        If the call has to give way later, it is cancelled, and the client gets the result of `encode_rejection`.
        """

    def write(self, data: bytes) -> None:
        """Send a part of the reply."""

    def disconnect(self) -> None:
        """Abort the connection."""


class ReplyStream:
    """Output of a call that returns a series of replies, such as a subscription."""

    def __init__(self, output: ReplyOutput, header: msgpack_rpc.RequestHeader) -> None:
        self.backlog = output.backlog
        self.unsent_bytes = 0
        """Size of the replies since the last `drain`."""
        self._output = output
        self._header = msgpack_rpc.encode_reply(header.seq, header.service_method)

    def send(self, body: bytes) -> None:
        self.unsent_bytes += len(body)
        self._output.write(self._header + body)

    async def drain(self) -> None:
        """Wait until the client has accepted all replies."""
        await self._output.drained.wait()
        self.unsent_bytes = 0


StreamHandler = Callable[[Any, ReplyStream], Awaitable[None]]
"""Function that takes a decoded request, and sends replies until it is cancelled or raises `DiscoveryError`."""


Methods = Mapping[str, Method[Any, Any]]
Dispatch = Callable[[Method[Any, Any], Any], Awaitable[object]]
"""Function that executes a method with a decoded request and returns the reply.

If it raises an exception, the client gets the exception's text as the error.
"""


class Translation(NamedTuple):
    """Handler for a method whose requests and replies have a different form in Consul.

    `applies` returns whether an encoded request has Consul's form. It returns None if the request does not show that, and the
    server then tests whether the client is Consul. `execute` takes the encoded request and returns the reply, or raises
    `DiscoveryError` or `DecodeError`.
    """

    applies: Callable[[bytes], bool | None]
    execute: Callable[[bytes, Dispatch], Awaitable[object]]


class RpcServer:
    """RPC server, which creates the protocol for each connection and executes its calls.

    `is_server` returns whether an IP address belongs to a server. Servers have higher limits. `admit` is called with the method
    name and the cluster ID of each call, before the body is decoded. It may raise `DiscoveryError` to reject the call.
    `is_essential` returns whether a blocking query, given as its method name and request, should give way last (see `Owner`).
    """

    def __init__(
        self,
        dispatch: Dispatch,
        methods: Methods,
        *,
        translations: Mapping[str, Translation] | None = None,
        streams: Mapping[str, StreamHandler] | None = None,
        max_request: int = MAX_REQUEST_BYTES,
        request_timeout: float = REQUEST_TIMEOUT_SECONDS,
        keep_alive: float = KEEP_ALIVE_SECONDS,
        is_essential: Callable[[str, Any], bool] = lambda _name, _request: False,
        is_server: Callable[[str], bool] = lambda _host: False,
        admit: Callable[[str, str], Awaitable[None]] | None,
    ) -> None:
        self._admit = admit
        self._dispatch = dispatch
        self._methods = methods
        self._translations = translations or {}
        self._streams = streams or {}
        self._services = {name.partition(".")[0] for name in methods}
        self._max_request = max_request
        self.request_timeout = request_timeout
        self._keep_alive = keep_alive
        self.is_server = is_server
        self._is_essential = is_essential
        self.limited_log = RateLimitedLog(log)
        # In the default pool, a request would hold `_decoding` while it waits behind unrelated computations.
        self._decoding_thread = ThreadPool("rpc-decoding", 1)
        self._decoding = asyncio.Semaphore(1)
        """Semaphore that lets only one large request be decoded at a time.

        An event loop iteration thus contains at most one step of decoding.
        """
        self.connections: OrderedSet[_MultiplexedCalls] = OrderedSet()
        self.blocking_streams: dict[ReplyOutput, str] = {}
        """Streams whose current call is a blocking query or a subscription, each with the cluster ID in its request."""

    def disconnect_waiting(self, may_stay: Callable[[str], bool]) -> None:
        """Abort each connection with a blocking query or subscription for whose cluster ID `may_stay` returns False."""
        for output, cluster_id in list(self.blocking_streams.items()):
            if not may_stay(cluster_id):
                output.disconnect()

    async def drain(self, timeout: float) -> None:
        """Make the clients use other servers, and wait up to `timeout` seconds until they have their replies and disconnect.

        Closing the connections at once would lose the replies to writes. A client cannot retry such a write, because it may have
        been executed.
        """
        clock = asyncio.get_running_loop().time
        deadline = clock() + timeout
        while self.connections and clock() < deadline:
            for connection in self.connections:
                connection.drain()
            await asyncio.sleep(_DRAIN_POLL_SECONDS)

    def accept_multiplexed(self) -> Connection:
        """Return the protocol for a new connection of type `RPC_MULTIPLEXED`."""
        return _MultiplexedCalls(self, self._keep_alive)

    def accept_single_stream(self) -> Connection:
        """Return the protocol for a new connection of type `RPC`."""
        return _SingleStreamCalls(self)

    def require_request_size(self, host: str, size: int) -> None:
        """Raise `MalformedStream` if only a server may send a request of `size` bytes, and `host` is not a server.

        This is decided for each request, because a new server opens its connection before it is confirmed as a server here.
        """
        if size > self._max_request and not self.is_server(host):
            raise msgpack_rpc.MalformedStream(f"message exceeds {self._max_request} bytes")

    def execute(self, message: msgpack_rpc.Message, output: ReplyOutput) -> Awaitable[bool]:
        """Execute a call and send its reply. Return whether the stream stays open.

        Raises `DecodeError` for a bad header.
        """
        header = msgpack_rpc.read_request_header(message.header)
        endpoint = header.service_method if header.service_method in self._methods else "RPC"
        return charge(client_address.get(), endpoint, self._execute(header, message, output))

    async def _execute(self, header: msgpack_rpc.RequestHeader, message: msgpack_rpc.Message, output: ReplyOutput) -> bool:
        name = header.service_method
        method = self._methods.get(name)
        is_write = method is not None and method.write
        size = _CALL_BYTES + len(message.body) * (_WRITE_FACTOR if is_write else _READ_FACTOR)
        endpoint = name if method is not None else "RPC"
        address = client_address.get()
        part_count = 0
        has_effect = False

        def encode_rejection(error: TooManyRequests) -> bytes:
            if part_count:
                return b""
            return _encode_error(header, OutcomeUnknown(f"write abandoned, {error}") if has_effect else error)

        if header.format > msgpack_rpc.FORMAT:
            refusal = f"rpc: the request has format {header.format}, expected {msgpack_rpc.FORMAT}; upgrade this server"
            output.write(_encode_error(header, RequestFailed(refusal)))
            return False
        try:
            has_time = get_scheduler().has_time() or (name == STATUS_PING and _is_network_test())
            if not has_time or len(message.body) > _SMALL_BUFFER_BYTES:
                output.admit(Owner(address, endpoint), size, encode_rejection)
            if not has_time:
                await get_scheduler().wait()
            if self._admit is not None:
                await self._admit(name, header.cluster_id)
        except DiscoveryError as error:
            output.write(_encode_error(header, error))
            return True
        body = bytes(message.body)
        translation = self._translations.get(name)
        if translation is not None and method is not None and not await _has_consul_form(translation, body):
            translation = None
        if method is None and translation is None:
            output.write(_encode_error(header, RequestFailed(self._describe_unknown(name), kind=ErrorKind.UNKNOWN_METHOD)))
            return False

        def dispatch(method: Method[Any, Any], request: Any) -> Awaitable[object]:
            nonlocal has_effect
            go_msgpack.check_untyped((request,))
            if method.write and (connection := caller.get()) is not None and connection.is_abandoned():
                raise RequestFailed("the client has closed the connection")
            owner = Owner(address, endpoint, getattr(request, "token", ""))
            if getattr(request, "min_query_index", 0):
                self.blocking_streams[output] = header.cluster_id
                is_consistent = getattr(request, "require_consistent", False)
                owner = Owner(address, endpoint, owner.token, True, self._is_essential(name, request), is_consistent)
            output.admit(owner, size, encode_rejection)
            has_effect = output.reservation.is_pinned = has_effect or method.write
            return self._dispatch(method, request)

        response_share.set(share := Share(address))
        try:
            if method is not None and name in self._streams:
                # A stream has no end, and is paced by its client.
                share.close()
                self.blocking_streams[output] = header.cluster_id
                output.admit(Owner(address, endpoint, is_waiting=True, is_essential=True), size, encode_rejection)
                await self._streams[name](await self._decode_request(body, method), ReplyStream(output, header))
                return False
            if translation is not None:
                reply = await translation.execute(body, dispatch)
            elif method is not None:
                reply = await dispatch(method, await self._decode_request(body, method))
            output.reservation.is_pinned = False
            if (encoded := output.backlog.encode_now(reply)) is not None:
                output.write(msgpack_rpc.encode_reply(header.seq, name, encoded))
                return True
            async with aclosing(output.backlog.encode(reply)) as parts:
                async for part in parts:
                    for chunk in part:
                        output.write(chunk if part_count else msgpack_rpc.encode_reply(header.seq, name, chunk))
                        part_count += 1
        except go_msgpack.DecodeError as error:
            output.write(_encode_error(header, RequestFailed(f"codec.decoder: {error}")))
            return False
        except DiscoveryError as error:
            output.write(_encode_error(header, error))
        except Exception as error:
            log.exception("RPC method failed with an internal error", extra=fields(method=name))
            if part_count:
                # The client cannot use the rest of the stream after an incomplete reply.
                return False
            output.write(_encode_error(header, error))
        finally:
            output.reservation.is_pinned = False
            share.close()
            self.blocking_streams.pop(output, None)
        return True

    async def _decode_request(self, body: bytes, method: Method[Any, Any]) -> Any:
        if bounded_decode.is_simple(body):
            request = go_msgpack.decode(body, method.request_type)
        else:
            limits = bounded_decode.BULK_REQUEST if method.bulk else bounded_decode.REQUEST
            async with self._decoding:
                request = await run_in_steps(bounded_decode.decode_in_steps(body, method.request_type, limits))
        # Only our agents call bulk methods, whose requests are too long to be decoded at once.
        if not method.bulk and consul_forms.may_be_unsupported(body, reads_peers=method in PEER_READS):
            async with self._decoding:
                await self._decoding_thread.run(
                    lambda: consul_forms.refuse_unsupported(go_msgpack.unpack(body), method.request_type)
                )
        return request

    def _describe_unknown(self, name: str) -> str:
        """Return the error text of Go's `net/rpc` for an unknown method."""
        service, dot, _ = name.rpartition(".")
        if not dot:
            return f"rpc: service/method request ill-formed: {name}"
        return f"rpc: can't find {'method' if service in self._services else 'service'} {name}"


def _encode_error(header: msgpack_rpc.RequestHeader, error: Exception) -> bytes:
    text = str(error) or type(error).__name__
    return msgpack_rpc.encode_error_reply(
        header.seq, header.service_method, text, get_client_status(error), get_kind(error).value
    )


def _is_network_test() -> bool:
    """Return whether the current ping comes from a server, which would take a late reply for a fault of the network."""
    connection = caller.get()
    return isinstance(connection, _CallsConnection) and connection.is_from_server()


async def _has_consul_form(translation: Translation, body: bytes) -> bool:
    applies = translation.applies(body)
    connection = caller.get()
    if applies is not None:
        return applies
    # Our agents always multiplex.
    return not isinstance(connection, _MultiplexedCalls) or await connection.is_consul()


class _CallQueue:
    """Calls of one stream, executed in order. While calls wait, the client may not send more data than its window allows.

    `send` sends a part of a reply, `extend_window` lets the client send more bytes, and `close_stream` closes the stream.
    `backlog` and `context` belong to the connection.
    """

    __slots__ = (
        "_call_bytes", "_close_stream", "_connection", "_context", "_encode_rejection", "_ended", "_extend_window", "_parser",
        "_queue", "_queued_bytes", "_request_timer", "_send", "_server", "_task", "_unconsumed_bytes", "backlog",
        "drained", "reservation",
    )  # fmt: skip

    def __init__(
        self,
        server: RpcServer,
        connection: _CallsConnection,
        backlog: Backlog,
        context: Context,
        *,
        send: Callable[[bytes], None],
        extend_window: Callable[[int], None],
        close_stream: Callable[[], None],
    ) -> None:
        self._server = server
        self._connection = connection
        self.backlog = backlog
        self._context = context
        self._send = send
        self._extend_window = extend_window
        self._close_stream = close_stream
        self._parser = msgpack_rpc.MessageParser(MAX_SERVER_REQUEST_BYTES)
        self._queue: deque[msgpack_rpc.Message] = deque()
        self._queued_bytes = 0
        """Size of the requests that wait."""
        self._unconsumed_bytes = 0
        """Number of received bytes that have not been added back to the client's flow control window yet."""
        self.reservation = Reservation()
        self._call_bytes = 0
        self._encode_rejection: Callable[[TooManyRequests], bytes] | None = None
        self._request_timer: asyncio.TimerHandle | None = None
        """Timer that runs while a request is incomplete."""
        self._task: asyncio.Task[None] | None = None
        self._ended = False
        self.drained = asyncio.Event()
        """Set when the last reply has been written to the transport."""
        self.drained.set()

    @property
    def is_receiving_large_request(self) -> bool:
        return self._parser.partial_bytes > yamux.INITIAL_WINDOW // 4

    def receive_data(self, data: bytes) -> None:
        if self._ended:
            return
        try:
            messages = self._parser.feed(data)
            if self._parser.partial_bytes:
                self._server.require_request_size(self._connection.peer_host, self._parser.partial_bytes)
        except msgpack_rpc.MalformedStream as error:
            self._log_violation(error)
            self.end()
            return
        self._queue.extend(messages)
        for message in messages:
            self._queued_bytes += len(message.body)
        if self._queue and self._task is None:
            self._connection.confirm()
            self._task = start_task(self._execute_queue(), context=self._context.copy())
        if self._queue:
            self._unconsumed_bytes += len(data)
        else:
            self._extend_window(len(data))
        self._update_buffers()

    def admit(self, owner: Owner, size: int, encode_rejection: Callable[[TooManyRequests], bytes]) -> None:
        if self._connection.is_from_server():
            owner = owner._replace(is_forwarded=True)
        self.reservation.admit(owner, size + self._queued_bytes + self._parser.occupied_bytes, self._give_way)
        self._call_bytes = size
        self._encode_rejection = encode_rejection

    def _give_way(self, error: TooManyRequests) -> None:
        """End this stream with an error for its first call. The other streams of the connection continue."""
        if self._encode_rejection is not None:
            self.write(self._encode_rejection(error))
        elif self._task is None and (header := self._parser.partial_header):
            with suppress(go_msgpack.DecodeError):
                self.write(_encode_error(msgpack_rpc.read_request_header(header), error))
        self.cancel()
        self._close_stream()

    def end(self) -> None:
        """Close the stream after the replies to all received calls."""
        self._ended = True
        if self._task is None:
            self._release_buffers()
            self._close_stream()

    def cancel(self) -> None:
        """Cancel the current call and discard the others, because the client is not waiting for the replies."""
        self._ended = True
        self._queue.clear()
        self._release_buffers()
        cancel_task(self._task)

    def _update_buffers(self) -> None:
        """Report this stream's buffer size to the budget, and start or stop the timeout for an incomplete request.

        The timeout does not run while a call is being executed, because flow control may then keep the client from sending the
        rest.
        """
        buffered_bytes = self._queued_bytes + (self._parser.partial_bytes and self._parser.occupied_bytes)
        if not self._call_bytes and buffered_bytes < _SMALL_BUFFER_BYTES:
            if self.reservation.size:
                self.reservation.release()
        elif self.reservation.is_held:
            self.reservation.resize(self._call_bytes + buffered_bytes)
        else:
            self.reservation.hold(Owner(self._connection.peer_host, "unfinished RPC requests"), buffered_bytes, self._give_way)
        if self._parser.partial_bytes and self._task is None:
            if self._request_timer is None:
                loop = asyncio.get_running_loop()
                self._request_timer = loop.call_later(self._server.request_timeout, self._on_request_timeout)
        elif self._request_timer is not None:
            self._stop_request_timer()

    def _release_buffers(self) -> None:
        """Free the memory of the requests now: this object may exist until the next garbage collection."""
        self._stop_request_timer()
        self._parser.clear()
        self.reservation.release()
        self._call_bytes = self._queued_bytes = 0
        self._encode_rejection = None

    def _stop_request_timer(self) -> None:
        if self._request_timer is not None:
            self._request_timer.cancel()
            self._request_timer = None

    def _on_request_timeout(self) -> None:
        self._server.limited_log.warning(
            "closing RPC stream, the client did not complete its request",
            peer=self._connection.peer,
            timeout_seconds=self._server.request_timeout,
        )
        self.end()

    async def _execute_queue(self) -> None:
        stays_open = True
        caller.set(self._connection)
        caller_backlog.set(self.backlog)
        try:
            while self._queue and stays_open:
                stays_open = await self._execute_next()
        except go_msgpack.DecodeError as error:
            self._log_violation(error)
            stays_open = False
        self._task = None
        self._extend_window(self._unconsumed_bytes)
        self._unconsumed_bytes = 0
        if self._ended or not stays_open:
            self._ended = True
            self._release_buffers()
            self._close_stream()
        else:
            self._update_buffers()

    async def _execute_next(self) -> bool:
        message = self._queue.popleft()
        self._queued_bytes -= len(message.body)
        self.backlog.call_count += 1
        try:
            stays_open = await self._server.execute(message, self)
        finally:
            self.backlog.call_count -= 1
            self.reservation.release()
            self._call_bytes = 0
            self._encode_rejection = None
        if self._queue:
            self._update_buffers()
            # Otherwise the replies to a client that sends calls without reading would fill the memory.
            await self.drained.wait()
        return stays_open

    def write(self, data: bytes) -> None:
        self.drained.clear()
        self._send(data)

    def disconnect(self) -> None:
        self._connection.transport.abort()

    def _log_violation(self, error: Exception) -> None:
        self._server.limited_log.warning(
            "closing RPC stream, the client violated the protocol", peer=self._connection.peer, error=error
        )


class _CallsConnection(Connection):
    sends_first_message = True
    _server: RpcServer
    _is_from_server = False
    _checked_at = -math.inf

    def is_from_server(self) -> bool:
        """Return whether the peer was a server at most a second ago. The exact check is too slow for each call."""
        if (now := runtime.monotonic()) > self._checked_at + 1:
            self._checked_at = now
            self._is_from_server = self._server.is_server(self.peer_host)
        return self._is_from_server


class _MultiplexedCalls(MultiplexedConnection, _CallsConnection):
    def __init__(self, server: RpcServer, keep_alive: float) -> None:
        # The budget limits the streams. With a fixed number, one application's watches would lock out its agent's other calls.
        super().__init__(yamux.Session(client=False, max_streams=sys.maxsize), keep_alive=keep_alive)
        self._server = server
        self._calls: dict[int, _CallQueue] = {}
        self._unused_streams: set[int] = set()
        """Streams without data. They need no queue yet, so that opening many streams costs little."""
        self._is_draining = False
        self._is_consul: asyncio.Future[bool] | None = None
        self._probe_stream = self._probe_ping = -1

    async def is_consul(self) -> bool:
        """Return whether the client is Consul. A read request does not show that, because it can be identical to ours.

        To find out, the first call of this method opens a stream to the client, and then sends a ping. Our agents reset the
        stream before they respond to the ping. Consul responds to the ping and leaves the stream open.
        """
        if self._is_consul is None:
            if not self.session.can_open_stream:
                return False
            self._is_consul = asyncio.get_running_loop().create_future()
            self._probe_stream = self.session.open_stream()
            self._probe_ping = self.session.ping()
            self.schedule_flush()
        with suppress(TimeoutError):
            async with asyncio.timeout(_IDENTIFY_SECONDS):
                return await asyncio.shield(self._is_consul)
        return True

    def _identify(self, *, is_consul: bool) -> None:
        if self._is_consul is not None and not self._is_consul.done():
            self._is_consul.set_result(is_consul)
            self.session.reset_stream(self._probe_stream)

    def _on_ping_acknowledged(self, value: int) -> None:
        if value == self._probe_ping:
            self._identify(is_consul=True)
        super()._on_ping_acknowledged(value)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._backlog = Backlog(self, lambda: self.session.unsent_bytes)
        self._server.connections.add(self)

    def drain(self) -> None:
        """Request that the client starts no more calls. End its blocking queries, which it continues on another server."""
        if not self._is_draining:
            self._is_draining = True
            self.session.go_away()
        blocking = [stream_id for stream_id, calls in self._calls.items() if calls in self._server.blocking_streams]
        for stream_id in blocking:
            # Consul's newer agents repeat a read after the end of its stream, but report a reset to their caller.
            self.session.end_stream(stream_id)
        _cancel_in_portions([self._calls.pop(stream_id) for stream_id in blocking])
        self.schedule_flush()

    def stream_opened(self, stream_id: int) -> None:
        self._unused_streams.add(stream_id)
        self._backlog.count_streams(self.session.open_stream_count)

    def stream_data_received(self, stream_id: int, data: bytes) -> None:
        if stream_id in self._unused_streams:
            if self.closing:
                # An earlier stream in the same data has exceeded a limit.
                return
            self._unused_streams.remove(stream_id)
            self._calls[stream_id] = self._create_queue(stream_id)
        calls = self._calls.get(stream_id)
        if calls is not None:
            calls.receive_data(data)
            # Only large requests need the window of a server. The peer may have become one since it has connected.
            if calls.is_receiving_large_request and self._server.is_server(self.peer_host):
                self.session.max_window = yamux.LARGE_WINDOW
        else:
            # The call was rejected, and the client must be able to get rid of the rest of its request.
            self.session.extend_window(stream_id, len(data))

    def stream_ended(self, stream_id: int) -> None:
        self._backlog.count_streams(self.session.open_stream_count)
        calls = self._calls.get(stream_id)
        if calls is not None:
            calls.end()
        elif stream_id in self._unused_streams:
            self._close_stream(stream_id)

    def stream_reset(self, stream_id: int) -> None:
        if stream_id == self._probe_stream:
            self._identify(is_consul=False)
        self._backlog.count_streams(self.session.open_stream_count)
        self._unused_streams.discard(stream_id)
        calls = self._calls.pop(stream_id, None)
        if calls is not None:
            calls.cancel()

    def stream_drained(self, stream_id: int) -> None:
        calls = self._calls.get(stream_id)
        if calls is not None:
            calls.drained.set()

    def output_written(self) -> None:
        self._backlog.on_progress()

    def connection_lost(self, exc: Exception | None) -> None:
        self._backlog.close()
        self._server.connections.discard(self)
        # Free the unsent replies now: this object may exist until the next garbage collection.
        self.session = yamux.Session(client=False)
        queues = list(self._calls.values())
        self._calls.clear()
        _cancel_in_portions(queues)
        super().connection_lost(exc)

    def _create_queue(self, stream_id: int) -> _CallQueue:
        return _CallQueue(
            self._server,
            self,
            self._backlog,
            self.context,
            # A call that `drain` has ended may reply before it is cancelled.
            send=lambda data: self.send(stream_id, data) if stream_id in self._calls else None,
            extend_window=lambda count: self.session.extend_window(stream_id, count),
            close_stream=lambda: self._close_stream(stream_id),
        )

    def _close_stream(self, stream_id: int) -> None:
        self._calls.pop(stream_id, None)
        self._unused_streams.discard(stream_id)
        self.session.end_stream(stream_id)
        self._backlog.count_streams(self.session.open_stream_count)
        self.schedule_flush()


def _cancel_in_portions(queues: list[_CallQueue]) -> None:
    """Cancel all calls, some of them in each event loop iteration. A client may have had thousands of blocking queries."""
    for queue in queues[-_CANCELLED_PER_ITERATION:]:
        queue.cancel()
    del queues[-_CANCELLED_PER_ITERATION:]
    if queues:
        asyncio.get_running_loop().call_soon(_cancel_in_portions, queues)


class _SingleStreamCalls(_CallsConnection):
    """Connection without multiplexing. It stops reading while calls wait, because there is no window as in yamux.

    If the client closes its direction, the calls are cancelled: a TLS connection cannot be closed in one direction only.
    """

    def __init__(self, server: RpcServer) -> None:
        super().__init__()
        self._server = server
        self._unconsumed_bytes = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._backlog = Backlog(self, self.transport.get_write_buffer_size)
        context = copy_context()
        context.run(client_address.set, self.peer_host)
        self._calls = _CallQueue(
            self._server,
            self,
            self._backlog,
            context,
            send=self._write,
            extend_window=self._extend_window,
            close_stream=self._close_stream,
        )

    def data_received(self, data: bytes) -> None:
        self._unconsumed_bytes += len(data)
        self._calls.receive_data(data)
        if self._unconsumed_bytes >= yamux.INITIAL_WINDOW:
            self.transport.pause_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self._backlog.close()
        self._calls.cancel()
        # The queue refers to this connection.
        del self._calls
        super().connection_lost(exc)

    def resume_writing(self) -> None:
        super().resume_writing()
        self._calls.drained.set()
        self._backlog.on_progress()

    def _write(self, data: bytes) -> None:
        self.transport.write(data)
        if self.congested:
            self._backlog.on_progress()
        else:
            self._calls.drained.set()

    def _extend_window(self, count: int) -> None:
        self._unconsumed_bytes -= count
        if self._unconsumed_bytes < yamux.INITIAL_WINDOW and not self.transport.is_closing():
            self.transport.resume_reading()

    def _close_stream(self) -> None:
        self.transport.close()
