"""Outgoing connections to the server port of other agents, with TLS if it is configured."""

import asyncio
import math
import random
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from discovery.base.backoff import Backoff
from discovery.base.bounded_map import BoundedMap
from discovery.base.identifiers import Address, join_host_port, split_child_address, split_host_port
from discovery.tasks import runtime

from .connection import WRITE_TIMEOUT_SECONDS, Connection, log_tls_failure
from .connection_types import CHILD_PROCESS, TLS, TLS_INSECURE
from .tls import Tls
from .tls_handshake import connect_tls, describe_tls_error

_KEEPALIVE_IDLE_SECONDS: Final = 45
"""Longer than the interval of yamux pings, so that RPC connections need no further packets."""
DIAL_TIMEOUT_SECONDS: Final = 10.0
_MAX_MEASURED_SERVERS: Final = 16
_REJECTION_SECONDS: Final = (4.0, 8.0)


class TlsHandshakeFailed(OSError):
    """Failed TLS handshake. The text names the peer, the reason and the configuration option that is responsible."""


class Dialer:
    """Opener of connections to the servers of one datacenter. `datacenter` is None for the local datacenter.

    `bind_address` is the source address. If it is empty, the system chooses one. `timeout` is in seconds and includes the TLS
    handshake. An address may name a child process of a server (`join_child_address`). `choose_cluster_id` returns the cluster ID
    that RPC calls send to an address, or an empty text.

    With `back_off`, the dialer pauses before it connects again to a server whose TLS handshake has failed after a long wait.
    After a rejected certificate, it repeats that error for a few seconds, unless its own certificates change. Servers do not use
    `back_off`, because their handshakes skip the queue of the `Listener`.
    """

    def __init__(
        self,
        tls: Tls | None,
        *,
        bind_address: str = "",
        timeout: float = DIAL_TIMEOUT_SECONDS,
        datacenter: str | None = None,
        choose_cluster_id: Callable[[str], str] = lambda _address: "",
        back_off: random.Random | None = None,
    ) -> None:
        self.choose_cluster_id = choose_cluster_id
        self._tls = tls
        self._bind_address = bind_address
        self._timeout = timeout
        self._datacenter = datacenter
        self._fastest_seconds: BoundedMap[str, float] = BoundedMap(_MAX_MEASURED_SERVERS)
        self.connection_count = 0
        """Number of connections that were opened so far."""
        self.handshakes: list[str] = []
        """Addresses that have accepted a TCP connection whose TLS handshake is in progress."""
        self._back_off = back_off
        self._rejections: BoundedMap[str, tuple[float, object, str]] = BoundedMap(_MAX_MEASURED_SERVERS)
        """For each address: the time until which its error is repeated, the TLS context that has failed, and the error."""
        self._busy: BoundedMap[str, tuple[float, Backoff]] = BoundedMap(_MAX_MEASURED_SERVERS)
        """For each busy server, by address: the time at which the latest pause ends, and the backoff for the next one."""

    @property
    def connect_seconds(self) -> float:
        """Time needed to connect to the most distant server, which is at least one round trip.

        The dialer remembers its fastest connection time for each server. This is the largest of those times, or 0 before the
        first connection.
        """
        return max(self._fastest_seconds.values(), default=0.0)

    def for_datacenter(self, datacenter: str) -> Dialer:
        """Return a dialer for the servers of another datacenter. It expects that datacenter's name in their certificates.

        The new dialer ignores `bind_address`, because the route to another datacenter may use a different network interface.
        """
        return Dialer(self._tls, timeout=self._timeout, datacenter=datacenter)

    async def dial[ConnectionT: Connection](
        self, address: str, type_byte: int, connection: ConnectionT, *, timeout: float | None = None
    ) -> ConnectionT:
        """Connect to `ip:port`, with `connection` as the protocol, and send the type byte. Raises `OSError`."""
        until, context, text = self._rejections.get(address) or (0.0, None, "")
        if text and self._tls and context is self._tls.outgoing and runtime.monotonic() < until:
            raise TlsHandshakeFailed(text)
        await self._pause_if_busy(address)
        started = runtime.monotonic()
        await self._open(address, TLS, connection, self._timeout if timeout is None else timeout)
        self.connection_count += 1
        self._fastest_seconds.put(address, min(runtime.monotonic() - started, self._fastest_seconds.get(address, math.inf)))
        connection.transport.write(bytes([type_byte]))
        return connection

    async def dial_without_certificate[ConnectionT: Connection](self, address: str, connection: ConnectionT) -> ConnectionT:
        """Open a connection for the RPC methods that a server offers to clients without a certificate. Raises `OSError`."""
        await self._pause_if_busy(address)
        return await self._open(address, TLS_INSECURE, connection, self._timeout)

    def record_rejection(self, address: str, text: str) -> None:
        """Record that one side of a connection has rejected the other's certificate, as all agents may after a change of CA."""
        if self._back_off is not None and self._tls is not None:
            until = runtime.monotonic() + self._back_off.uniform(*_REJECTION_SECONDS)
            self._rejections.put(address, (until, self._tls.outgoing, text))

    async def _pause_if_busy(self, address: str) -> None:
        if busy := self._busy.get(address):
            await asyncio.sleep(busy[0] - runtime.monotonic())

    def _record_busy(self, address: str) -> None:
        if self._back_off is not None:
            busy = self._busy.get(address)
            backoff = busy[1] if busy else Backoff(first_seconds=2.0, max_seconds=8.0)
            self._busy.put(address, (runtime.monotonic() + backoff.advance(jitter=self._back_off), backoff))

    async def _open[ConnectionT: Connection](
        self, address: str, tls_type: int, connection: ConnectionT, timeout: float
    ) -> ConnectionT:
        """Connect, and complete the TLS handshake if TLS is configured. `tls_type` is the type byte before the handshake."""
        loop = asyncio.get_running_loop()
        context, name = (self._tls.outgoing, self._tls.expected_name(address, self._datacenter)) if self._tls else (None, "")
        async with asyncio.timeout(timeout):
            sock = await self._connect(address)
            connected_at = runtime.monotonic()
            self.handshakes.append(address)
            try:
                if context is None:
                    await loop.create_connection(lambda: connection, sock=sock)
                else:
                    await loop.sock_sendall(sock, bytes([tls_type]))
                    await connect_tls(sock, connection, context, name)
            except ssl.SSLError as error:
                sock.close()
                failure = describe_tls_error(error, verified_by="verify_outgoing", expected_name=name)
                log_tls_failure(address, failure)
                self.record_rejection(address, failure.describe(address))
                raise TlsHandshakeFailed(failure.describe(address)) from None
            except BaseException:
                sock.close()
                if runtime.monotonic() - connected_at > timeout / 2:
                    self._record_busy(address)
                raise
            finally:
                self.handshakes.remove(address)
        self._busy.pop(address)
        return connection

    async def is_port_closed(self, address: str, *, timeout: float) -> bool:
        """Return whether the host refuses connections to `ip:port`. False if it does not respond within `timeout` seconds."""
        try:
            async with asyncio.timeout(timeout):
                (await self._connect(address)).close()
        except ConnectionRefusedError:
            return True
        except OSError:
            pass
        return False

    async def find_open_addresses(self, address: str, *, timeout: float) -> list[Address]:
        """Return each `ip:port` of `host:port` that accepts a connection within `timeout` seconds."""
        accepting: list[Address] = []

        async def attempt(target: Address) -> None:
            with suppress(OSError):
                (await self._connect(target)).close()
                accepting.append(target)

        with suppress(OSError, ValueError):
            host, port = split_host_port(address)
            async with asyncio.timeout(timeout):
                found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
                await asyncio.gather(*(attempt(join_host_port(str(each[4][0]), port)) for each in found))
        return accepting

    async def _connect(self, address: str) -> socket.socket:
        loop = asyncio.get_running_loop()
        server, process, _ = split_child_address(address)
        try:
            host, port = split_host_port(server)
        except ValueError as error:
            raise OSError(error) from None
        family, kind, protocol, _, target = (await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM))[0]
        sock = socket.socket(family, kind, protocol)
        try:
            configure_socket(sock)
            if self._bind_address:
                sock.bind((self._bind_address, 0))
            await loop.sock_connect(sock, target)
            if process is not None:
                await _select_process(sock, process)
        except BaseException:
            sock.close()
            raise
        return sock


async def _select_process(sock: socket.socket, process: int) -> None:
    """Ask the server to pass the connection to one of its child processes, and wait until that process confirms.

    Raises `ConnectionRefusedError` if the process is not running.
    """
    loop = asyncio.get_running_loop()
    reply = b""
    with suppress(ConnectionResetError, BrokenPipeError):
        await loop.sock_sendall(sock, bytes([CHILD_PROCESS, process]))
        reply = await loop.sock_recv(sock, 1)
    if reply != bytes([CHILD_PROCESS]):
        raise ConnectionRefusedError(f"child process {process} of the server does not accept connections")


def configure_socket(sock: socket.socket) -> None:
    """Set the options of a TCP connection of the server port."""
    sock.setblocking(False)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if hasattr(socket, "TCP_KEEPIDLE"):
        # By default, an idle connection survives a new firewall rule for two hours, and makes the port look reachable.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_IDLE_SECONDS)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, int(WRITE_TIMEOUT_SECONDS))
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        # Without this option, the kernel retransmits to an unreachable host for about 15 minutes before the connection fails.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(WRITE_TIMEOUT_SECONDS * 1000))
