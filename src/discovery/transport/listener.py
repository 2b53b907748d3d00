"""TCP listener of the server port, which accepts all types of connections between agents.

The first byte of a connection, its *type byte*, selects the protocol (see `connection_types`). The listener reads this byte
directly from the socket, before it creates the transport, so that the TLS handshake or the protocol receives all later bytes.
Inside TLS, another type byte follows.

The problem: when a server fails, thousands of client agents connect to the remaining servers, and each TLS handshake occupies the
event loop for 1 to 4 ms. At the same moment, these servers need new Raft connections to each other, and must keep replying to the
agents that are already connected. Without replies, those agents would connect again and add more handshakes.

The rule: the listener accepts every connection without delay, but may delay its *handshake*, which is the setup of TLS, if any,
and of the protocol. The handshake of another server starts at once. The listener recognizes a server by its IP address, which is
known from the Raft configuration or from gossip (`is_server`). All other handshakes wait in one queue. The `WorkScheduler`, which
divides the time of the event loop among clients, gives this whole queue only the share of a single client.

1. The leader fails, and 2,000 of its agents connect to server B with TLS. B accepts them all, and queues their handshakes.
2. Server C connects to B for the election. C's IP address is in B's Raft configuration, so this handshake skips the queue.
3. B starts the queued handshakes a few at a time. In between, it replies to the agents that are connected.
4. B rejects a TLS connection that has waited for `MAX_QUEUE_SECONDS`, because its agent is about to time out. The agent retries.

The queue has no maximum length. Only the connections of each IP address (`max_per_client`) and the waiting time of TLS
connections (step 4) are limited. A connection without TLS stays in the queue until its turn comes.

It would be simpler to accept connections slowly, and let the rest wait in the kernel's listen backlog. But the listener learns
the address of a peer only by accepting its connection, so C would wait behind the 2,000 agents.
"""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from discovery.base.identifiers import is_ipv6_wildcard, join_host_port, remove_mapped_prefix
from discovery.tasks import BackgroundTasks, OrderedSet, cancel_task, client_address, get_scheduler, keep_running
from discovery.tasks.accepting import accept_connections, attach
from discovery.tasks.socket_state import is_closed_by_peer
from discovery.telemetry.rate_limited_log import RateLimitedLog

from .connection import Connection
from .connection_types import CHILD_PROCESS, RAFT, TLS, TLS_INSECURE, UNSUPPORTED
from .dialer import DIAL_TIMEOUT_SECONDS, configure_socket
from .tls import Tls
from .tls_handshake import HandshakeRefused, TlsFailure, accept_tls

log = logging.getLogger(__name__)

_BACKLOG: Final = 4096
HANDSHAKES_AT_ONCE: Final = 4
"""Maximum number of handshakes that wait for the `WorkScheduler` at the same time.

The scheduler alone would start too many handshakes at once. It measures only the start of a handshake, which is cheap, and not
the 1 to 4 ms that TLS takes in later event loop iterations.
"""
_MAX_TURN_SECONDS: Final = 0.1
"""Maximum time for which a handshake waits for the `WorkScheduler`.

Without this limit, thousands of busy clients would leave almost no time for handshakes.
"""
MAX_UNFINISHED: Final = 64
"""Maximum number of IP addresses with an unfinished TLS handshake.

The next TLS messages of all these clients may arrive together, and the event loop then processes them without a pause.
"""
MAX_QUEUE_SECONDS: Final = DIAL_TIMEOUT_SECONDS - 2
"""Maximum time for which a TLS connection waits for the start of its handshake.

With a longer wait, each handshake would start just before its agent times out, and the work would be wasted.
"""
_NEW_CONNECTIONS: Final = "new connections"
"""Name under which the `WorkScheduler` counts all queued handshakes together as one client."""
"""Pause after a failure to accept, which usually means that the process has too many open files."""
_LOGGED_AT_ONCE: Final = 5
"""Maximum number of refused connections that are logged in a burst. It is more than 1 because their reasons may differ."""

_MIN_SILENCE_SECONDS: Final = 1.0
"""Minimum age at which a connection without a complete message may be closed, so that a new connection can be accepted.

The listener does this only if both connections come from the same client, and that client is at its connection limit.
"""

CreateConnection = Callable[[], Connection]
Protocols = Mapping[int, CreateConnection]
"""Functions that create the protocol of a new connection, by type byte."""
ChildProcesses = dict[int, Callable[[socket.socket, str], None]]
"""Function for each child process, by process number, that passes a connection to that process.

The arguments are the socket and the client's IP address. The functions raise `OSError`.
"""


class _Slot:
    """One connection, as counted in its client's connection limit. `connection` is None during the handshake."""

    __slots__ = ("accepted_at", "connection", "handshake")

    def __init__(self, accepted_at: float) -> None:
        self.accepted_at = accepted_at
        self.connection: Connection | None = None
        self.handshake: asyncio.Task[None] | None = None

    @property
    def is_silent(self) -> bool:
        """Whether the connection is still waiting for the client's first complete message."""
        return self.connection is None or (self.connection.sends_first_message and not self.connection.confirmed)

    def close(self) -> None:
        if self.connection is not None:
            self.connection.transport.abort()
        else:
            cancel_task(self.handshake)


class Listener:
    """Listener that accepts connections, and creates the protocol that the type byte of each selects.

    - `handshake_timeout` is the maximum time in seconds for the type byte and the TLS handshake. `first_message_timeout` is the
      maximum time for the first message after that.
    - `max_per_client` limits the connections from one IP address, unless it is 0. A client at its limit can still connect if one
      of its connections has not delivered a message yet. The listener then closes that connection.
    - `accept_uncertified` creates the protocol for clients that have no certificate yet. It is None if this server issues no
      certificates.
    - `is_server` returns whether an IP address is a server's. The handshakes of a server skip the queue, and a server may have
      `extra_per_server` more connections.
    - A connection that is passed to one of `child_processes` no longer counts in this listener's limits.
    - `check_type` gets the type byte of each supported connection, and may raise `HandshakeRefused`.
    """

    def __init__(
        self,
        protocols: Protocols,
        tls: Tls | None,
        *,
        handshake_timeout: float = 5.0,
        first_message_timeout: float = 30.0,
        max_per_client: int = 100,
        accept_uncertified: CreateConnection | None = None,
        is_server: Callable[[str], bool] = lambda _host: False,
        extra_per_server: int = 0,
        child_processes: ChildProcesses | None = None,
        check_type: Callable[[int], None],
    ) -> None:
        self._check_type = check_type
        self._protocols = protocols
        self._tls = tls
        self._handshake_timeout = handshake_timeout
        self._first_message_timeout = first_message_timeout
        self.max_per_client = max_per_client
        self._accept_uncertified = accept_uncertified
        self._is_server = is_server
        self._extra_per_server = extra_per_server
        self._child_processes = {} if child_processes is None else child_processes
        self._starting = asyncio.Semaphore(HANDSHAKES_AT_ONCE)
        self._unfinished = asyncio.Semaphore(MAX_UNFINISHED)
        self._unfinished_clients: set[str] = set()
        self._limited_log = RateLimitedLog(log, burst=_LOGGED_AT_ONCE)
        self._slots: dict[str, dict[_Slot, None]] = {}
        """Connections by IP address, oldest first."""
        self._connections: OrderedSet[Connection] = OrderedSet()
        self._tasks = BackgroundTasks()
        self._socket: socket.socket | None = None

    async def start(self, host: str, port: int) -> tuple[str, int]:
        """Start to listen, and return the bound address. Raises `OSError`."""
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._socket = socket.create_server((host, port), family=family, backlog=_BACKLOG, dualstack_ipv6=is_ipv6_wildcard(host))
        self._socket.setblocking(False)
        bound: tuple[str, int] = self._socket.getsockname()[:2]
        self._tasks.spawn(keep_running(accept_connections, self._socket, self._admit))
        return bound

    def has_clients(self) -> bool:
        """Return whether a message has arrived on any open connection."""
        return any(not slot.is_silent for slots in self._slots.values() for slot in slots)

    async def stop_listening(self) -> None:
        """Refuse new connections. Established ones stay open."""
        await self._tasks.cancel_all()
        if self._socket is not None:
            self._socket.close()

    async def close(self) -> None:
        """Stop listening and abort all connections."""
        await self.stop_listening()
        connections = list(self._connections)
        for connection in connections:
            connection.transport.abort()
        await asyncio.gather(*(connection.closed.wait() for connection in connections))

    def take_over(self, sock: socket.socket) -> None:
        """Start to serve a connection that the server's main process has passed to this child process."""
        try:
            address = sock.getpeername()
            sock.send(bytes([CHILD_PROCESS]))
        except OSError:
            # The client has closed the connection meanwhile.
            sock.close()
        else:
            self._admit(sock, address)

    def _admit(self, sock: socket.socket, address: tuple[str, int]) -> None:
        """Start the handshake of a new connection, unless its client has too many connections."""
        client = remove_mapped_prefix(address[0])
        peer = join_host_port(client, address[1])
        slots = self._slots.setdefault(client, {})
        limit = self.max_per_client + (self._extra_per_server if self._extra_per_server and self._is_server(client) else 0)
        if self.max_per_client > 0 and len(slots) >= limit and not self._close_silent_connection(client, slots):
            reason = f"the client has {limit} connections, which is the limit"
            self._limited_log.warning("rejected connection", peer=peer, reason=reason, setting="limits.rpc_max_conns_per_client")
            sock.close()
            return
        slot = _Slot(asyncio.get_running_loop().time())
        slots[slot] = None
        slot.handshake = self._tasks.spawn(self._start_connection(sock, client, peer, slot))

    def _close_silent_connection(self, client: str, slots: dict[_Slot, None]) -> bool:
        """Close the client's oldest connection that has not delivered a message yet.

        Return False if the client has no such connection that is at least `_MIN_SILENCE_SECONDS` old.
        """
        latest = asyncio.get_running_loop().time() - _MIN_SILENCE_SECONDS
        slot = next((slot for slot in slots if slot.accepted_at <= latest and slot.is_silent), None)
        if slot is None:
            return False
        self._limited_log.warning(
            "closing silent connection, its client opened another one at its limit",
            client=client,
            limit=self.max_per_client,
            setting="limits.rpc_max_conns_per_client",
        )
        del slots[slot]
        slot.close()
        return True

    async def _start_connection(self, sock: socket.socket, client: str, peer: str, slot: _Slot) -> None:
        """Complete the handshake of a new connection, or reject it."""
        connection: Connection | None = None
        try:
            async with asyncio.timeout(self._handshake_timeout) as timeout:
                connection = await self._complete_handshake(sock, client, timeout)
        except HandshakeRefused as refusal:
            setting = {"setting": refusal.setting} if refusal.setting else {}
            self._limited_log.warning("rejected connection", peer=peer, reason=refusal, **setting)
        except TimeoutError:
            self._limited_log.info(
                "closing connection, the handshake takes too long",
                peer=peer,
                timeout_seconds=self._handshake_timeout,
                setting="limits.rpc_handshake_timeout",
            )
        except OSError as error:
            self._limited_log.info("connection failed during the handshake", peer=peer, error=error)
        finally:
            if connection is None or connection.closed.is_set():
                self._release(client, slot)
            else:
                slot.connection = connection
                self._connections.add(connection)
                connection.close_callbacks.append(partial(self._on_closed, connection, client, slot))
                connection.await_first_message(self._first_message_timeout)

    async def _wait_for_unfinished(self, client: str) -> None:
        """Wait until fewer than `MAX_UNFINISHED` IP addresses have an unfinished TLS handshake.

        Each address counts only once, so that one slow client with many connections cannot delay all other clients.
        """
        if client in self._unfinished_clients:
            return
        handshake = asyncio.current_task()
        assert handshake is not None
        self._unfinished_clients.add(client)
        handshake.add_done_callback(lambda _: self._unfinished_clients.discard(client))
        await self._unfinished.acquire()
        handshake.add_done_callback(lambda _: self._unfinished.release())

    async def _wait_for_turn(self, sock: socket.socket, client: str, timeout: asyncio.Timeout, *, is_tls: bool) -> None:
        """Wait in the queue of handshakes until this connection may start its handshake.

        Raises `HandshakeRefused` if a TLS connection waits too long, and `OSError`. A client without TLS has sent its calls
        already, so it is never rejected here.
        """
        if is_tls:
            # The work starts with the client's first TLS message. Those of many waiting clients may arrive together.
            await _wait_until_readable(sock)
        if timeout.expired():
            raise TimeoutError
        timeout.reschedule(None)
        previous = client_address.set(_NEW_CONNECTIONS)
        try:
            async with asyncio.timeout(MAX_QUEUE_SECONDS if is_tls else None):
                if is_tls:
                    await self._wait_for_unfinished(client)
                async with self._starting:
                    if not (is_tls and is_closed_by_peer(sock)):
                        with suppress(TimeoutError):
                            async with asyncio.timeout(_MAX_TURN_SECONDS):
                                await get_scheduler().wait()
        except TimeoutError:
            reason = f"this server is too busy to start the TLS handshake within {MAX_QUEUE_SECONDS:g} s, the client will retry"
            raise HandshakeRefused(reason) from None
        finally:
            client_address.reset(previous)
        if is_tls and is_closed_by_peer(sock):
            raise ConnectionResetError("closed by the client before the TLS handshake")
        timeout.reschedule(asyncio.get_running_loop().time() + self._handshake_timeout)

    async def _complete_handshake(self, sock: socket.socket, client: str, timeout: asyncio.Timeout) -> Connection | None:
        """Read the type byte, complete the handshake, and return the connection.

        Return None if the connection is for a child process. Raises `HandshakeRefused` and `OSError`.
        """
        loop = asyncio.get_running_loop()
        try:
            configure_socket(sock)
            received = await loop.sock_recv(sock, 1)
            if not received:
                raise ConnectionResetError("closed before the type byte")
            if received[0] == CHILD_PROCESS:
                self._pass_to_child(sock, client, await loop.sock_recv(sock, 1))
                return None
            if not self._is_server(client):
                is_tls = received[0] in (TLS, TLS_INSECURE) and bool(self._tls and self._tls.incoming)
                await self._wait_for_turn(sock, client, timeout, is_tls=is_tls)
            if received[0] == TLS_INSECURE and self._accept_uncertified is not None:
                self._check_type(TLS_INSECURE)
                uncertified = self._tls.incoming_uncertified if self._tls else None
                return await attach(self._accept_uncertified, sock, uncertified or self._get_tls_context())
            create = None if received[0] == TLS else self._select_protocol(received[0], None)
            context = self._get_tls_context() if create is None else None
        except BaseException:
            sock.close()
            raise
        if context is not None:
            return await self._complete_tls_handshake(sock, client, context)
        assert create is not None
        return await attach(create, sock)

    def _pass_to_child(self, sock: socket.socket, client: str, number: bytes) -> None:
        """Pass a connection to the child process with this number.

        If that process is not running, close the connection at once. If the process was a Raft leader, its peers learn from this
        that it has failed.
        """
        with sock:
            if number and number[0] in self._child_processes:
                self._child_processes[number[0]](sock, client)

    async def _complete_tls_handshake(self, sock: socket.socket, client: str, context: ssl.SSLContext) -> Connection:
        assert self._tls is not None
        reader = _TlsTypeReader(self._select_protocol)
        try:
            await accept_tls(sock, lambda: reader, context)
        except BaseException as error:
            if isinstance(error, HandshakeRefused):
                self._tls.record_handshake(client, TlsFailure(str(error), error.setting))
            # A later loss of the connection would be reported as an exception that was never retrieved.
            if not reader.connection.cancel():
                reader.connection.exception()
            raise
        self._tls.record_handshake(client, None)
        try:
            return await reader.connection
        except BaseException:
            reader.transport.abort()
            raise

    def _get_tls_context(self) -> ssl.SSLContext:
        context = self._tls.incoming if self._tls else None
        if context is None:
            raise HandshakeRefused("this server has no TLS certificate", "cert_file")
        return context

    def _select_protocol(self, type_byte: int, tls_session: ssl.SSLObject | None) -> CreateConnection:
        """Return the function that creates the connection. `tls_session` is None outside TLS. Raises `HandshakeRefused`."""
        if tls_session is None and self._tls and self._tls.requires_tls:
            raise HandshakeRefused("connection without TLS, which is required", "verify_incoming or verify_incoming_rpc")
        if tls_session is not None and type_byte == TLS:
            raise HandshakeRefused("TLS inside TLS")
        if tls_session is not None and self._tls and not self._tls.is_agent(tls_session):
            raise HandshakeRefused(
                "certificate of a service, expected that of an agent", "verify_incoming or verify_incoming_rpc"
            )
        if (
            type_byte == RAFT
            and tls_session is not None
            and self._tls
            and (refusal := self._tls.find_server_refusal(tls_session))
        ):
            raise HandshakeRefused(f"Raft connection with a {refusal.reason}", refusal.setting)
        create = self._protocols.get(type_byte)
        if create is None:
            raise HandshakeRefused(f"unsupported connection type {type_byte:#04x} ({UNSUPPORTED.get(type_byte, 'unknown')})")
        self._check_type(type_byte)
        return create

    def _on_closed(self, connection: Connection, client: str, slot: _Slot) -> None:
        self._connections.discard(connection)
        self._release(client, slot)

    def _release(self, client: str, slot: _Slot) -> None:
        slots = self._slots.get(client, {})
        slots.pop(slot, None)
        if not slots:
            self._slots.pop(client, None)


class _TlsTypeReader(Connection):
    """Protocol that reads the type byte inside TLS, and then passes its transport to the connection of that type."""

    def __init__(self, select_protocol: Callable[[int, ssl.SSLObject | None], CreateConnection]) -> None:
        super().__init__()
        self._select_protocol = select_protocol
        self.connection: asyncio.Future[Connection] = asyncio.get_running_loop().create_future()

    def data_received(self, data: bytes) -> None:
        if self.connection.done():
            return
        try:
            connection = self._select_protocol(data[0], self.transport.get_extra_info("ssl_object"))()
        except HandshakeRefused as refusal:
            self.connection.set_exception(refusal)
            return
        self.connection.set_result(connection)
        self.transport.set_protocol(connection)
        connection.connection_made(self.transport)
        if len(data) > 1:
            connection.data_received(data[1:])

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if not self.connection.done():
            self.connection.set_exception(exc or ConnectionResetError("closed before the type byte inside TLS"))


async def _wait_until_readable(sock: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    descriptor = sock.fileno()
    loop.add_reader(descriptor, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(descriptor)
