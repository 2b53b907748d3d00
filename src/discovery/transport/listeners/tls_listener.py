"""Listener with TLS. Each new connection uses the current certificate, which a reload can replace."""

import asyncio
import logging
import math
import re
import socket
import ssl
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from discovery.base.backoff import Backoff
from discovery.tasks import OrderedSet, charge, get_scheduler, keep_running, runtime, start_task
from discovery.tasks.request_budget import Owner, Reservation
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.tls_contexts import create_context
from discovery.transport.tls_handshake import HandshakeRefused, accept_tls

_log = RateLimitedLog(logging.getLogger(__name__))

_PLAIN_BYTES: Final = 4000
_TLS_BYTES: Final = 60_000
_PAUSE_AFTER_ERROR: Final = 0.1
"""Time in seconds until the next attempt after an error, for example when no file descriptor is free."""
_HANDSHAKE: Final = 0x16
"""First byte of each TLS connection."""
_PLAIN_HTTP: Final = b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n"
"""Consul's response to plain HTTP on the HTTPS port."""
_MAX_DISCARDED_BYTES: Final = 64 * 1024
_WITHOUT_CERTIFICATE: Final = create_context(ssl.SSLContext, is_server=True)
"""Context that fails each handshake with an alert."""
_RECORD_HEAD_BYTES: Final = 5
_MAX_RECORD_BYTES: Final = _RECORD_HEAD_BYTES + 2**14


def measure_connection(transport: asyncio.BaseTransport) -> int:
    """Return the approximate bytes of an idle connection."""
    return _PLAIN_BYTES if transport.get_extra_info("ssl_object") is None else _TLS_BYTES


class NamedService(NamedTuple):
    """Second service on a TLS port, for the clients whose first TLS record contains a server name (SNI) that matches `name`.

    The listener chooses the TLS context and the protocol together, before the handshake. So a client that gets this context
    never reaches the port's usual protocol. OpenSSL's callback for server names would not do: it keeps the first context's rule
    for client certificates and its sessions, which a client could then resume under the other name.

    `get_context` may raise `HandshakeRefused`.
    """

    name: re.Pattern[bytes]
    get_context: Callable[[], Awaitable[ssl.SSLContext]]
    factory: Callable[[], asyncio.BaseProtocol]


class TlsListener:
    """Accepts connections on `listening` and passes them to protocols created by `factory`.

    `context` returns the current TLS context, or None if there is no certificate. Then every connection fails. `timeout` is the
    time in seconds that a client has for the handshake. `name` names the port in the log. Unfinished handshakes count in
    the budget for requests.
    """

    def __init__(
        self,
        listening: socket.socket,
        factory: Callable[[], asyncio.BaseProtocol],
        context: Callable[[], ssl.SSLContext | None],
        timeout: float,
        name: str,
        named: NamedService | None = None,
    ) -> None:
        listening.setblocking(False)
        self.sockets: Sequence[socket.socket] = (listening,)
        self._factory = factory
        self._context = context
        self._timeout = timeout
        self._name = name
        self._named = named
        self._tasks: OrderedSet[asyncio.Task[None]] = OrderedSet()
        self._spawn(keep_running(self._accept, listening))

    def close(self) -> None:
        """Stop listening, and close connections whose handshake has not finished. The others stay open."""
        for task in list(self._tasks):
            task.cancel()
        for listening in self.sockets:
            listening.close()
        self.sockets = ()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = start_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _accept(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                connection, address = await loop.sock_accept(listening)
            except OSError as error:
                _log.warning("connections cannot be accepted, trying again", port=self._name, error=error)
                await asyncio.sleep(_PAUSE_AFTER_ERROR)
                continue
            host = address[0] if isinstance(address, tuple) else ""
            self._spawn(self._handle(connection, host))
            # A new connection is counted only when its task starts.
            await asyncio.sleep(0)

    async def _handle(self, connection: socket.socket, host: str) -> None:
        client = host or "socket file"
        established = False
        reservation = Reservation(descriptors=1)
        try:
            reservation.hold(Owner(host, "TLS handshakes"), _PLAIN_BYTES, lambda _: _shut_down(connection))
            started = runtime.monotonic()
            async with asyncio.timeout(self._timeout):
                first = await _peek_first_byte(connection)
            # The wait for the scheduler does not count, because it is not the client's fault.
            seconds = self._timeout - (runtime.monotonic() - started)
            if first == _HANDSHAKE:
                # The clients of a failed server arrive together, and each handshake takes about a millisecond.
                await charge(host, "TLS handshake", get_scheduler().wait())
                reservation.resize(_TLS_BYTES)
                async with asyncio.timeout(seconds):
                    await self._start_tls(connection, client)
                established = True
            elif first is not None:
                _log.warning("rejected connection without TLS", port=self._name, client=client)
                connection.recv(_MAX_DISCARDED_BYTES)
                connection.send(_PLAIN_HTTP)
        except HandshakeRefused as refusal:
            _log.warning("rejected TLS connection", port=self._name, client=client, reason=refusal, setting=refusal.setting)
        except OSError as error:
            _log.warning("TLS handshake failed", port=self._name, client=client, error=error)
        finally:
            reservation.release()
            if not established:
                connection.close()

    async def _start_tls(self, connection: socket.socket, client: str) -> None:
        if (named := self._named) and named.name.search(await _peek_first_record(connection)):
            await accept_tls(connection, named.factory, await named.get_context())
            return
        context = self._context()
        try:
            await accept_tls(connection, self._factory, context or _WITHOUT_CERTIFICATE)
        except HandshakeRefused:
            if context is None:
                # OpenSSL would blame the cipher suites.
                raise HandshakeRefused("this agent has no certificate; set cert_file and key_file", "cert_file") from None
            raise


def _shut_down(connection: socket.socket) -> None:
    """Wake up the task that owns a socket. This fails only if the client has just disconnected."""
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


async def _peek_first_record(connection: socket.socket) -> bytes:
    """Return the first TLS record without consuming it. Its first byte must have arrived. The caller limits the time."""
    backoff = Backoff(first_seconds=0.01, max_seconds=math.inf)
    while True:
        data = connection.recv(_MAX_RECORD_BYTES, socket.MSG_PEEK)
        size = min(_RECORD_HEAD_BYTES + int.from_bytes(data[3:_RECORD_HEAD_BYTES]), _MAX_RECORD_BYTES)
        if len(data) >= size:
            return data[:size]
        # The socket stays readable, so the event loop cannot report further data.
        await asyncio.sleep(backoff.advance())


async def _peek_first_byte(connection: socket.socket) -> int | None:
    """Return the first byte without consuming it, or None if the client has closed the connection."""
    loop = asyncio.get_running_loop()
    connection.setblocking(False)
    arrived = asyncio.Event()
    loop.add_reader(connection, arrived.set)
    try:
        await arrived.wait()
    finally:
        loop.remove_reader(connection)
    data = connection.recv(1, socket.MSG_PEEK)
    return data[0] if data else None
