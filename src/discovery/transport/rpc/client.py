"""RPC client: a pool with one multiplexed connection for each server.

A stream of the connection carries one call at a time. After a successful call, the stream is idle and can carry the next call.
After an error, the stream is closed, as in Consul's pool.

Concurrent callers share one attempt to connect to a server. The attempt continues even if all its callers have timed out, because
the next caller may need the connection. But an attempt without callers is cancelled once another server has accepted a
connection, because a handshake is expensive for a busy server.
"""

import asyncio
import itertools
import logging
import math
import ssl
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from typing import Any, Final, cast

import msgspec

from discovery.base.error_kinds import ErrorKind
from discovery.base.error_texts import is_from_consul, read_kind
from discovery.base.errors import LowMemory, RequestFailed, is_client_status
from discovery.model.blocking_waits import is_blocking
from discovery.model.rpc.methods import (
    CATALOG_LIST_SERVICES,
    INTERNAL_SERVICE_DUMP,
    OPERATOR_TRANSFER_LEADER,
    PEER_READS,
    PREPARED_QUERY_APPLY,
    Method,
)
from discovery.model.rpc.requests import DCSpecificRequest, IndexedServices, PreparedQueryRequest, QueryMeta, QueryOptions
from discovery.tasks import BackgroundTasks, cancel_task, load_module, start_task
from discovery.tasks.filtering import filter_services, request_all_instances
from discovery.tasks.response_memory import LARGE_BYTES, LimitReached, Share, response_share
from discovery.telemetry import fields
from discovery.transport.connection_types import RPC_MULTIPLEXED
from discovery.transport.dialer import Dialer
from discovery.transport.network_errors import describe_network_error
from discovery.transport.tls_handshake import describe_tls_error
from discovery.wire import consul_forms, go_msgpack, msgpack_rpc, protobuf, yamux

from . import consul_servers
from .backlog import caller_backlog
from .long_messages import decode_message
from .multiplex import KEEP_ALIVE_SECONDS, MultiplexedConnection

log = logging.getLogger(__name__)

MAX_REPLY_BYTES: Final = 256 << 20
"""Maximum size of one reply, which may contain the whole catalog or all keys."""

_LARGE_WRITE_BYTES: Final = 96 << 10
"""Size above that of any batch, so that the small writes in a batch are never rejected for lack of memory to send them."""
_SHORT_REPLY_BYTES: Final = 4096
"""Size up to which a forwarded reply is not counted in the memory limits, to keep ordinary calls fast."""
_OWN_METHOD: Final = "Internal.Batch"
"""Method that all our releases have and Consul does not have, so that a call shows whether a server is Consul.

Our servers reject an empty request for it without asking the leader.
"""
_NAMING_PEERS: Final = PEER_READS | {PREPARED_QUERY_APPLY}
_TRANSLATED: Final = frozenset({*consul_servers.CALLS, OPERATOR_TRANSFER_LEADER})
_MAX_IDLE_STREAMS: Final = 32
_EXPIRY_SECONDS: Final = 0.05
"""Minimum time between two searches for late calls. A connection can have thousands of calls with different deadlines."""
_REFUSAL_HINT: Final = " (the server never replied; see its log, and if it requires TLS, check verify_outgoing and cert_file)"
_CAUSE_SECONDS: Final = 0.1
_MAX_IDLE_SECONDS: Final = 120.0
"""Time without a call after which a connection is closed."""


class RpcError(Exception):
    """Error that a server returned for a call.

    `status` is the error's HTTP status if `is_client_status` accepts it, and otherwise 0. `sent_kind` is the name of the
    `ErrorKind` in the reply. It is empty in replies of Consul.
    """

    def __init__(self, text: str, status: int = 0, sent_kind: str = "") -> None:
        super().__init__(text)
        self.status = status if is_client_status(status) else 0
        self.text = text
        self.sent_kind = sent_kind
        self.kind = read_kind(sent_kind, text, status)

    def copy(self) -> RpcError:
        """Return a copy of the error without the traceback.

        A stored error with a traceback would form a reference cycle with the object that stores it.
        """
        return RpcError(self.text, self.status, self.sent_kind)


class NoReply(Exception):
    """Failure to get a reply from a server: it is unreachable, the connection was lost, or the call timed out.

    If `sent` is true, the server may have executed the call.
    """

    def __init__(self, address: str, sent: bool, reason: str) -> None:
        super().__init__(f"{address}: {reason}")
        self.address = address
        self.sent = sent
        self.reason = reason

    def copy(self) -> NoReply:
        """Return an equal error without a traceback."""
        return NoReply(self.address, self.sent, self.reason)


class _Dial:
    """Attempt to connect to a server."""

    def __init__(self, task: asyncio.Task[ServerConnection]) -> None:
        self.task = task
        self.callers = 0
        self.is_overtaken = False
        """Whether a connection to another server has been opened since this attempt began.

        If so, this attempt is cancelled as soon as no caller waits for it.
        """
        self.abort_reason = ""
        """Why `RpcPool.disconnect` has ended the attempt."""


class RpcPool:
    """Connections to servers, by address. `keep_alive` is the time between pings in seconds."""

    def __init__(self, dialer: Dialer, *, keep_alive: float = KEEP_ALIVE_SECONDS) -> None:
        self._dialer = dialer
        self._keep_alive = keep_alive
        self._connections: dict[str, ServerConnection] = {}
        self._dials: dict[str, _Dial] = {}
        """Attempts to connect, by address."""
        self._large_queries: Counter[tuple[str, bytes]] = Counter()
        """Number of calls that wait for memory for a large reply, by method and encoded request.

        An identical new call waits for memory before it is sent. Otherwise the server would execute it, only to have it cancelled
        and repeated.
        """
        self._sequence_numbers = itertools.count(1)
        self._closed = False
        self.writes: Counter[str] = Counter()
        """Number of writes and batches in progress, by address."""
        self._write_bytes = 0
        self.admit_large_write: Callable[[int], None] = lambda in_flight_bytes: None
        """Function that raises `LowMemory` if no large write fits next to the writes that wait for their replies."""
        self.on_write: Callable[[str], None] = lambda address: None
        """Function that is called with the server's address whenever a write or a batch begins (see `silent_servers`)."""
        self.tasks = BackgroundTasks()
        """Tasks that end with the pool."""

    @property
    def connect_seconds(self) -> float:
        return self._dialer.connect_seconds

    async def call[Request: msgspec.Struct, Reply](
        self, address: str, method: Method[Request, Reply], request: Request, timeout: float | None = None
    ) -> Reply:
        """Call a method of the server at `ip:port`, and return the decoded reply.

        Raises `RpcError` if the server returns an error, and `NoReply` if there is no reply within `timeout` seconds. If the call
        times out or is cancelled, the server cancels it too.
        """
        is_filtered = method == CATALOG_LIST_SERVICES and cast(DCSpecificRequest, request).filter
        if is_filtered and await self._ask_if_consul(address, timeout):
            return cast(Reply, await self._filter_consul_services(address, cast(DCSpecificRequest, request), timeout))
        asks_consul = method in _NAMING_PEERS and _names_peer(request) and await self._check_peering(address, request, timeout)
        if asks_consul and method == INTERNAL_SERVICE_DUMP and isinstance(request, QueryOptions):
            dump = await self._query(address, consul_servers.IMPORTED_DUMP, request, timeout)
            reply = cast(Reply, msgspec.structs.replace(dump, nodes=dump.imported_nodes or [], imported_nodes=None))
        elif isinstance(request, QueryOptions) and not method.write:
            reply = await self._query(address, method, request, timeout)
        else:
            reply = await self.call_encoded(address, method, go_msgpack.encode_unsorted(request), timeout)
        if not isinstance(reply, QueryMeta) or reply.consistency_level:
            return reply
        # Consul's servers leave this field to the agent that sent the request. The higher levels need a leader, but the empty
        # reply to a token without permission has no metadata at all.
        if isinstance(request, QueryOptions) and (request.allow_stale or reply.known_leader or not reply.index):
            msgspec.structs.force_setattr(reply, "consistency_level", request.name_consistency())
        return reply

    async def _filter_consul_services(self, address: str, request: DCSpecificRequest, timeout: float | None) -> IndexedServices:
        """List the services that match the request's filter. Consul 1.8 would ignore it, so fetch all instances."""
        return await filter_services(request, await self.call(address, *request_all_instances(request), timeout))

    async def _ask_if_consul(self, address: str, timeout: float | None) -> bool:
        """Return whether the server is Consul. Raises `NoReply` after `timeout` seconds."""
        try:
            async with asyncio.timeout(timeout):
                return await self.is_consul(address)
        except TimeoutError as error:
            raise NoReply(address, sent=False, reason=f"no reply within {timeout:g} s") from error

    async def _check_peering(self, address: str, request: Any, timeout: float | None) -> bool:
        """Return whether the server is Consul. Raises `NoReply`, and `RpcError` if it would ignore the request's cluster peer.

        Our servers need no test, because they all support peering.
        """
        if not await self._ask_if_consul(address, timeout):
            return False
        test = QueryOptions(datacenter=request.datacenter, token=request.token, allow_stale=True)
        try:
            async with asyncio.timeout(timeout):
                await self.call(address, consul_servers.PEERING_TEST, test)
        except TimeoutError as error:
            raise NoReply(address, sent=False, reason=f"no reply within {timeout:g} s") from error
        except RpcError as error:
            if error.kind is ErrorKind.UNKNOWN_METHOD:
                raise RpcError("the request names a cluster peer, but Consul's servers have peering only since 1.13") from None
            # Only a server that knows the method checks its permission.
            if error.kind is not ErrorKind.PERMISSION_DENIED:
                raise
        return True

    async def _query[Reply](
        self, address: str, method: Method[Any, Reply], request: QueryOptions, timeout: float | None
    ) -> Reply:
        """Send a read. If the agent has no memory for its large reply, cancel the call, and repeat it when there is memory.

        If this agent only stopped reading the stream, the reply would fill the server's buffer for this connection, and delay all
        other replies.
        """
        share = response_share.get()
        body = go_msgpack.encode_unsorted(request)
        if is_blocking(request):
            share.release()
        elif self._large_queries and (method, body) in self._large_queries:
            await self._wait_for_memory(share, (method, body))
        while True:
            try:
                return await self.call_encoded(address, method, body, timeout, share)
            except LimitReached:
                pass
            await self._wait_for_memory(share, (method, body))
            if is_blocking(request):
                # The wait is over, even if the data has not changed.
                body = go_msgpack.encode(msgspec.structs.replace(request, max_query_time=1))

    async def _wait_for_memory(self, share: Share, query: tuple[str, bytes]) -> None:
        self._large_queries[query] += 1
        try:
            await share.acquire()
        finally:
            self._large_queries[query] -= 1
            if not self._large_queries[query]:
                del self._large_queries[query]

    async def call_encoded[Request: msgspec.Struct, Reply](
        self, address: str, method: Method[Request, Reply], body: bytes, timeout: float | None, share: Share | None = None
    ) -> Reply:
        """Call a method like `call`, but with a request that is already encoded. Raises `RpcError` and `NoReply`.

        `share` is the call's part of the agent's memory for responses. Raises `LimitReached` if it gets no memory for a large
        reply.
        """
        connection = self._connections.get(address)
        if method.write:
            if len(body) > _LARGE_WRITE_BYTES:
                try:
                    self.admit_large_write(self._write_bytes)
                except LowMemory as error:
                    raise RpcError(error.text, error.status, error.kind) from None
            self._write_bytes += len(body)
            self.writes[address] += 1
            self.on_write(address)
        deadline = math.inf if timeout is None else asyncio.get_running_loop().time() + timeout
        try:
            if connection is None or (method in _TRANSLATED and connection.is_consul is not False):
                async with asyncio.timeout(timeout):
                    connection = connection or await self._connect(address)
                    if method in _TRANSLATED and await self._is_consul(connection):
                        if method == OPERATOR_TRANSFER_LEADER:
                            return await self._transfer_consul_leader(address, method, body)
                        return await self._call_consul(connection, method, body)
            reply = await connection.call(next(self._sequence_numbers), method, body, share, deadline)
        except TimeoutError as error:
            sent = connection is not None
            raise NoReply(address, sent, f"no reply within {timeout:g} s") from error
        finally:
            if method.write:
                self._write_bytes -= len(body)
                self.writes[address] -= 1
                if not self.writes[address]:
                    del self.writes[address]
        if len(reply) > _SHORT_REPLY_BYTES and (backlog := caller_backlog.get()) is not None:
            backlog.count_forwarded(len(reply))
        try:
            return await decode_message(reply, method.reply_type)
        except go_msgpack.DecodeError as error:
            raise RpcError(f"codec.decoder: {error}") from error

    async def is_consul(self, address: str) -> bool:
        """Return whether the server at `ip:port` is Consul. Raises `NoReply`."""
        return await self._is_consul(await self.get_connection(address))

    async def get_connection(self, address: str) -> ServerConnection:
        """Return the connection to the server at `ip:port`, and open it if necessary. Raises `NoReply`."""
        return self._connections.get(address) or await self._connect(address)

    def count_received_bytes(self, address: str) -> int:
        """Return the number of bytes received on the connection to a server, or -1 if there is no connection."""
        connection = self._connections.get(address)
        return -1 if connection is None else connection.received_bytes

    def count_silent_seconds(self, address: str) -> float:
        """Return the time since a server last sent data, or infinity if no open connection has received any."""
        connection = self._connections.get(address)
        return math.inf if connection is None else asyncio.get_running_loop().time() - connection.received_at

    def ping(self, address: str) -> None:
        """Make a connected server send some data, unless it is silent.

        This uses a yamux ping. A call would wait behind the requests of a busy server, and cost it several times as much.
        """
        if connection := self._connections.get(address):
            connection.ping()

    def is_handshaking(self, address: str) -> bool:
        """Return whether a server's machine has accepted a connection that still waits for the TLS handshake."""
        return address in self._dialer.handshakes

    def cancel_unused_dials(self) -> None:
        """Cancel the attempts to connect for which no caller waits any more, now or when their last caller gives up."""
        for dial in self._dials.values():
            dial.is_overtaken = True
        self._cancel_needless_dials()

    async def _is_consul(self, connection: ServerConnection) -> bool:
        """Return whether the server is Consul.

        Each new connection is tested again, because a different application may have taken over the address.
        """
        async with connection.identifying:
            if connection.is_consul is None:
                try:
                    await connection.call(next(self._sequence_numbers), _OWN_METHOD, msgpack_rpc.EMPTY_BODY)
                    connection.is_consul = False
                except RpcError as error:
                    connection.is_consul = is_from_consul(error.text, _OWN_METHOD)
                except NoReply as error:
                    raise NoReply(error.address, sent=False, reason=error.reason) from None
            return connection.is_consul

    async def _call_consul[Request: msgspec.Struct, Reply](
        self, connection: ServerConnection, method: Method[Request, Reply], body: bytes
    ) -> Reply:
        async def send(name: str, request: object) -> bytes | memoryview:
            return await connection.call(next(self._sequence_numbers), name, go_msgpack.encode(request))

        request = msgspec.msgpack.decode(body)
        try:
            try:
                reply = await consul_servers.CALLS[method](send, request)
            except RpcError as error:
                if error.kind is not ErrorKind.UNKNOWN_ENTRY_KIND or method not in consul_servers.ENTRY_READS:
                    raise
                reply = await consul_servers.read_unknown_kind(request)
            return await asyncio.to_thread(consul_forms.to_record, reply, method.reply_type)
        except go_msgpack.DecodeError as error:
            raise RpcError(f"codec.decoder: {error}") from error
        except RequestFailed as error:
            raise RpcError(error.text, error.status, error.kind) from None

    async def _transfer_consul_leader[Request: msgspec.Struct, Reply](
        self, address: str, method: Method[Request, Reply], body: bytes
    ) -> Reply:
        """Transfer the leadership of a Consul cluster, with a gRPC call to one of its servers.

        This affects that server's own datacenter, because Consul's request cannot name a datacenter.
        """
        request = go_msgpack.decode(body, OPERATOR_TRANSFER_LEADER.request_type)
        await load_module("discovery.transport.grpc.client")
        from discovery.transport.grpc.client import call_once

        await load_module("discovery.wire.consul_messages")
        from discovery.wire import consul_messages as m

        message = m.TransferLeaderRequest(id=request.id).SerializeToString()
        reply = await call_once(self._dialer, address, consul_forms.TRANSFER_LEADER_PATH, request.token, message)
        try:
            response = protobuf.decode(m.TransferLeaderResponse, reply)
            return consul_forms.to_record({"Success": response.success}, method.reply_type)
        except protobuf.InvalidMessage as error:
            raise RpcError(f"invalid reply: {error}") from error

    def disconnect(self, address: str, reason: str = "") -> None:
        """Close the connection to a server that has failed, so that its calls fail at once.

        With a `reason`, the errors have that text, and the calls that still wait for the connection fail too.
        """
        connection = self._connections.pop(address, None)
        if connection is not None:
            connection.abort_reason = reason
            connection.transport.abort()
        if reason and (dial := self._dials.pop(address, None)):
            dial.abort_reason = reason
            cancel_task(dial.task)

    async def close(self) -> None:
        """Close all connections. Calls in progress fail."""
        self._closed = True
        dials = [dial.task for dial in self._dials.values()]
        for dial in dials:
            dial.cancel()
        await asyncio.gather(*dials, return_exceptions=True)
        connections = list(self._connections.values())
        self._connections.clear()
        for connection in connections:
            connection.close()
            connection.transport.abort()
        await asyncio.gather(*(connection.closed.wait() for connection in connections))
        await self.tasks.cancel_all()

    async def _connect(self, address: str) -> ServerConnection:
        """Return a new connection. Share the attempt if another caller is connecting to this server."""
        if self._closed:
            raise NoReply(address, sent=False, reason="the pool is closed")
        dial = self._dials.get(address)
        if dial is None:
            dial = self._dials[address] = _Dial(start_task(self._dial(address), expected=(OSError,), name=address))
            dial.task.add_done_callback(self._on_dial_done)
        dial.callers += 1
        try:
            return await asyncio.shield(dial.task)
        except OSError as error:
            raise NoReply(address, sent=False, reason=describe_network_error(error) or "dial timed out") from error
        except asyncio.CancelledError:
            if self._closed:
                raise NoReply(address, sent=False, reason="the pool is closed") from None
            if dial.abort_reason and (caller := asyncio.current_task()) and not caller.cancelling():
                raise NoReply(address, sent=False, reason=dial.abort_reason) from None
            raise
        finally:
            dial.callers -= 1
            self._cancel_needless_dials()

    def _on_dial_done(self, task: asyncio.Task[ServerConnection]) -> None:
        if (dial := self._dials.get(task.get_name())) and dial.task is task:
            del self._dials[task.get_name()]
        if not task.cancelled() and task.exception() is None:
            self.cancel_unused_dials()

    def _cancel_needless_dials(self) -> None:
        for address, dial in list(self._dials.items()):
            if dial.is_overtaken and not dial.callers:
                # The next caller must not wait for the cancelled task.
                del self._dials[address]
                cancel_task(dial.task)

    async def _dial(self, address: str) -> ServerConnection:
        connection = ServerConnection(address, self._keep_alive, self._remove, self._dialer.choose_cluster_id)
        connection.on_rejected = self._dialer.record_rejection
        await self._dialer.dial(address, RPC_MULTIPLEXED, connection)
        self._connections[address] = connection
        if connection.closing:
            self._remove(connection)
        return connection

    def _remove(self, connection: ServerConnection) -> None:
        """Stop using a connection that is closed or accepts no more streams. The next call opens a new one."""
        if self._connections.get(connection.address) is connection:
            del self._connections[connection.address]


def _names_peer(request: Any) -> bool:
    if isinstance(request, PreparedQueryRequest):
        return request.query is not None and bool(request.query.service.peer)
    return bool(getattr(request, "peer_name", ""))


class _Stream:
    """Yamux stream that carries one call at a time. `reply` is the future for the current call's reply, or None."""

    __slots__ = ("deadline", "parser", "query", "reply", "share")

    def __init__(self) -> None:
        self.parser = msgpack_rpc.MessageParser(MAX_REPLY_BYTES)
        self.reply: asyncio.Future[msgpack_rpc.Message] | None = None
        self.deadline = math.inf
        self.share: Share | None = None
        self.query: tuple[str, bytes] | None = None
        """Method and encoded request of the current call. None if the agent's limit for response memory does not apply to its
        reply.
        """


class ReplyReader[Reply]:
    """Reader of a call that returns a series of replies, such as a subscription.

    The server may send more replies only as the earlier ones are read. `close` ends the call.
    """

    def __init__(self, connection: ServerConnection, stream_id: int, reply_type: type[Reply]) -> None:
        self._connection = connection
        self._stream_id = stream_id
        self._reply_type = reply_type
        self._parser = msgpack_rpc.MessageParser(MAX_REPLY_BYTES)
        self._chunks: deque[bytes] = deque()
        self._messages: deque[msgpack_rpc.Message] = deque()
        self._error: RpcError | NoReply | None = None
        self._wakeup = asyncio.Event()

    def feed(self, data: bytes) -> None:
        self._chunks.append(data)
        self._wakeup.set()

    def wake(self) -> None:
        """Make a waiting `receive` return."""
        self._wakeup.set()

    def fail(self, error: RpcError | NoReply) -> None:
        """Make `receive` raise an error after the replies that have arrived."""
        self._error = self._error or error
        self._wakeup.set()

    async def receive(self) -> Reply | None:
        """Wait for the next reply and return it.

        Return None if `wake` is called before a reply has begun to arrive. Raises `RpcError` and `NoReply`.
        """
        try:
            while not self._messages:
                if self._chunks:
                    self._messages += self._parser.feed(chunk := self._chunks.popleft())
                    self._connection.consume(self._stream_id, len(chunk))
                elif self._error:
                    raise self._error.copy()
                else:
                    self._wakeup.clear()
                    await self._wakeup.wait()
                    if not (self._chunks or self._error or self._parser.partial_bytes):
                        return None
            message = self._messages.popleft()
            header = msgpack_rpc.read_reply_header(message.header)
            if header.error:
                raise RpcError(header.error, header.status, header.kind)
            return go_msgpack.decode(message.body, self._reply_type)
        except (msgpack_rpc.MalformedStream, go_msgpack.DecodeError) as error:
            raise RpcError(f"codec.decoder: {error}") from error

    def close(self) -> None:
        self._connection.close_call(self._stream_id)


class ServerConnection(MultiplexedConnection):
    """Connection of the pool. `on_unusable` is called when no new calls can use it."""

    def __init__(
        self,
        address: str,
        keep_alive: float,
        on_unusable: Callable[[ServerConnection], None],
        choose_cluster_id: Callable[[str], str],
    ) -> None:
        super().__init__(yamux.Session(client=True, max_streams=0, max_window=yamux.LARGE_WINDOW), keep_alive=keep_alive)
        self.address = address
        self.is_consul: bool | None = None
        """Whether the server is Consul, or None as long as no call has needed to know that."""
        self.identifying = asyncio.Lock()
        self.subscription_refusal: RpcError | None = None
        """Error that the server returned because it does not support subscriptions, or None.

        Later subscriptions on this connection fail with this error without calling the server.
        """
        self.received_bytes = 0
        self.received_at = -math.inf
        """Time of the event loop at which data last arrived."""
        self.on_data: Callable[[], None] | None = None
        self._is_pinged = False
        self._clock = asyncio.get_running_loop().time
        self.abort_reason = ""
        """Why this agent has ended the connection."""
        self.on_rejected: Callable[[str, str], None] = lambda address, reason: None
        self._readers: dict[int, ReplyReader[Any]] = {}
        self._on_unusable = on_unusable
        self._choose_cluster_id = choose_cluster_id
        self._refusal_hint = _REFUSAL_HINT
        """Advice that is appended to connection errors while the server has never sent data. Empty afterwards."""
        self._end_reason = ""
        """Why the connection was lost. A server's rejection of the certificate can arrive before the first call."""
        self._streams: dict[int, _Stream] = {}
        self._idle: list[int] = []
        """IDs of the streams without a call."""
        self._last_used = self._clock()
        self._expiry: asyncio.TimerHandle | None = None
        """Timer that ends late calls at `_expires_at`. One for each call would cost more than most calls need otherwise."""
        self._expires_at = math.inf

    async def call(
        self, number: int, method: str, body: bytes, share: Share | None = None, deadline: float = math.inf
    ) -> bytes | memoryview:
        """Send an encoded request, and return the encoded reply. Raises `RpcError`, `NoReply`, and `TimeoutError` at `deadline`.

        `share` is the call's part of the agent's response memory. Raises `LimitReached` if it gets no memory for a large reply.
        """
        if self.closing or not (self._idle or self.session.can_open_stream):
            # A transport that has failed reports the cause a few iterations of the event loop later.
            if self.closing and self._refusal_hint:
                with suppress(TimeoutError):
                    await asyncio.wait_for(self.closed.wait(), _CAUSE_SECONDS)
            raise NoReply(self.address, sent=False, reason=self._end_reason or "connection closed" + self._refusal_hint)
        stream_id = self._idle.pop() if self._idle else self._open_stream()
        stream = self._streams[stream_id]
        stream.reply = asyncio.get_running_loop().create_future()
        stream.deadline = deadline
        if deadline < self._expires_at:
            self._expire_at(deadline)
        stream.share = share
        stream.query = None if share is None else (method, body)
        self._send_request(stream_id, number, method, body)
        try:
            message = await stream.reply
        except asyncio.CancelledError:
            self._reset_stream(stream_id)
            raise
        finally:
            stream.reply = stream.share = stream.query = None
            self._last_used = self._clock()
        return self._handle_reply(stream_id, number, message)

    def _expire_at(self, when: float) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
        self._expires_at = when
        loop = asyncio.get_running_loop()
        self._expiry = loop.call_at(when, self._end_late_calls, context=Context()) if when < math.inf else None

    def _end_late_calls(self) -> None:
        now = max(self._clock(), self._expires_at)
        earliest = math.inf
        for stream_id, stream in list(self._streams.items()):
            if stream.reply is None or stream.reply.done():
                continue
            if stream.deadline <= now:
                stream.reply.set_exception(TimeoutError())
                self._reset_stream(stream_id)
            else:
                earliest = min(earliest, stream.deadline)
        self._expire_at(max(earliest, now + _EXPIRY_SECONDS))

    def open_call[Request: msgspec.Struct, Reply](self, method: Method[Request, Reply], request: Request) -> ReplyReader[Reply]:
        """Send a request that returns a series of replies. The caller must close the returned reader. Raises `NoReply`."""
        if self.closing or not self.session.can_open_stream:
            raise NoReply(self.address, sent=False, reason=self._end_reason or "connection closed" + self._refusal_hint)
        stream_id = self._open_stream()
        reader = self._readers[stream_id] = ReplyReader(self, stream_id, method.reply_type)
        self._send_request(stream_id, 0, method, go_msgpack.encode_unsorted(request))
        return reader

    def ping(self) -> None:
        """Send a yamux ping, unless no data has arrived since the previous one."""
        if not self._is_pinged:
            self._is_pinged = True
            self.session.ping()
            self.schedule_flush()

    def _send_request(self, stream_id: int, number: int, method: str, body: bytes) -> None:
        self.send(stream_id, msgpack_rpc.encode_request(number, method, body, self._choose_cluster_id(self.address)))

    def consume(self, stream_id: int, count: int) -> None:
        """Let the server send `count` more bytes to a `ReplyReader`."""
        self.session.extend_window(stream_id, count)
        if self.session.has_output:
            self.schedule_flush()

    def close_call(self, stream_id: int) -> None:
        """End a call that `open_call` has started."""
        self._readers.pop(stream_id, None)
        self._last_used = asyncio.get_running_loop().time()
        self._reset_stream(stream_id)

    def _open_stream(self) -> int:
        stream_id = self.session.open_stream()
        self._streams[stream_id] = _Stream()
        if not self.session.can_open_stream:
            self._on_unusable(self)
        return stream_id

    def _handle_reply(self, stream_id: int, number: int, message: msgpack_rpc.Message) -> bytes | memoryview:
        try:
            header = msgpack_rpc.read_reply_header(message.header)
        except go_msgpack.DecodeError as error:
            raise self._abort(str(error)) from error
        if header.seq != number:
            raise self._abort(f"expected reply {number}, got {header.seq}")
        if header.error:
            self._end_stream(stream_id)
            raise RpcError(header.error, header.status, header.kind)
        if stream_id in self._streams:
            self._reuse_stream(stream_id)
        return message.body

    def _reuse_stream(self, stream_id: int) -> None:
        """Keep a stream for the next call, unless there are enough idle ones."""
        if len(self._idle) < _MAX_IDLE_STREAMS and self.session.can_open_stream:
            self._idle.append(stream_id)
        else:
            self._end_stream(stream_id)

    def _end_stream(self, stream_id: int) -> None:
        if self._streams.pop(stream_id, None) is not None:
            self.session.end_stream(stream_id)
            self.schedule_flush()
        self._close_if_done()

    def _reset_stream(self, stream_id: int) -> None:
        if self._streams.pop(stream_id, None) is not None:
            self.session.reset_stream(stream_id)
            self.schedule_flush()
        self._close_if_done()

    def _close_if_done(self) -> None:
        """Close the connection after the last call if the server accepts no new streams."""
        if not self.session.can_open_stream and len(self._streams) == len(self._idle):
            self.close()

    # --- Events of the connection ------------------------------------------------------------------------------------

    def stream_data_received(self, stream_id: int, data: bytes) -> None:
        if stream_id in self._readers:
            self._readers[stream_id].feed(data)
            return
        stream = self._streams.get(stream_id)
        if stream is None:
            return
        try:
            messages = stream.parser.feed(data)
        except msgpack_rpc.MalformedStream as error:
            self._abort(str(error))
            return
        if stream.share is not None and stream.parser.partial_bytes >= LARGE_BYTES and not stream.share.try_acquire():
            self._cancel_without_memory(stream.query)
            return
        self.session.extend_window(stream_id, len(data))
        if not messages:
            return
        if len(messages) > 1 or stream.reply is None or stream.reply.done():
            # A call that was cancelled in this event loop iteration has not reset its stream yet.
            if stream.reply is None or not stream.reply.cancelled():
                self._abort("reply without a call")
            return
        stream.reply.set_result(messages[0])

    def _cancel_without_memory(self, query: tuple[str, bytes] | None) -> None:
        """Fail the calls of `query` with `LimitReached` if they cannot get memory for a large reply.

        One reply to this query has turned out to be large. Identical calls are cancelled early, because the server may not have
        started them yet.
        """
        for stream_id, stream in list(self._streams.items()):
            share = stream.share
            reply = stream.reply
            if stream.query == query and share and reply and not (reply.done() or share.try_acquire()):
                stream.parser.clear()
                reply.set_exception(LimitReached())
                self._reset_stream(stream_id)

    def data_received(self, data: bytes) -> None:
        self._refusal_hint = ""
        self._is_pinged = False
        self.received_bytes += len(data)
        self.received_at = self._clock()
        if self.on_data is not None:
            self.on_data()
        super().data_received(data)

    def stream_ended(self, stream_id: int) -> None:
        self.session.end_stream(stream_id)
        self.schedule_flush()
        self._fail_call(stream_id, "stream closed")
        self._close_if_done()

    def stream_reset(self, stream_id: int) -> None:
        self._fail_call(stream_id, "stream reset")
        self._close_if_done()

    def go_away_received(self, reason: int) -> None:
        self._on_unusable(self)
        self._close_if_done()

    def connection_lost(self, exc: Exception | None) -> None:
        self._on_unusable(self)
        reason = self.abort_reason or (describe_network_error(exc) if exc else "EOF") + self._refusal_hint
        sent = True
        if isinstance(exc, ssl.SSLError) and "ALERT" in (exc.reason or ""):
            reason = describe_tls_error(exc, verified_by="verify_outgoing").describe(self.address)
            # In TLS 1.3, the client sends before the server has checked its certificate (RFC 8446, section 4.4.2.4).
            sent = not (self._refusal_hint and any(word in exc.reason for word in ("CERTIFICATE", "UNKNOWN_CA")))
            if not sent:
                self.on_rejected(self.address, reason)
        self._end_reason = reason
        self._expire_at(math.inf)
        for stream_id in list(self._streams):
            self._fail_call(stream_id, reason, sent=sent)
        super().connection_lost(exc)

    def _check_alive(self) -> None:
        idle = asyncio.get_running_loop().time() - self._last_used
        if idle > _MAX_IDLE_SECONDS and len(self._streams) == len(self._idle):
            self.close()
        else:
            super()._check_alive()

    def _fail_call(self, stream_id: int, reason: str, *, sent: bool = True) -> None:
        """Remove a closed stream. If it has a call, the call raises `NoReply`."""
        stream = self._streams.pop(stream_id, None)
        if stream is None:
            return
        if reader := self._readers.pop(stream_id, None):
            reader.fail(NoReply(self.address, sent, reason))
        if stream_id in self._idle:
            self._idle.remove(stream_id)
        if stream.reply is not None and not stream.reply.done():
            stream.reply.set_exception(NoReply(self.address, sent, reason))

    def _abort(self, reason: str) -> NoReply:
        """Close the connection to a server that violated the protocol, and return the error for the caller."""
        log.warning("closing connection, the server violated the RPC protocol", extra=fields(peer=self.address, error=reason))
        self.transport.abort()
        return NoReply(self.address, sent=True, reason=reason)
