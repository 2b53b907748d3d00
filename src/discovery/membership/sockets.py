"""Sockets of a gossip pool: UDP for packets and TCP for streams, on the same address and port."""

import asyncio
import errno
import ipaddress
import logging
import os
import socket
from collections.abc import Callable, Iterator
from typing import Final, cast

from discovery.base.identifiers import is_ipv6_wildcard, join_host_port, remove_mapped_prefix
from discovery.base.limits import ClientQuota
from discovery.gossip.members import Address
from discovery.gossip.packets import Packet
from discovery.gossip.swim import InboundStream, OutboundStream
from discovery.tasks import OrderedSet, runtime
from discovery.tasks.socket_state import is_closed_by_peer
from discovery.telemetry import Metrics, fields
from discovery.telemetry.logs import describe_error
from discovery.telemetry.rate_limited_log import RateLimitedLog

from .allowed_networks import AllowedNetworks
from .stream_worker import StreamWorker

log = logging.getLogger(__name__)

_limited_log = RateLimitedLog(log)

_MAX_DATAGRAM_BYTES: Final = 65_536
_RECEIVE_BUFFER_BYTES: Final = 2 << 20
_MIN_RECEIVE_BUFFER_BYTES: Final = 64 << 10
_BACKLOG: Final = 1024
_MAX_BUFFERED_BYTES: Final = 64 << 20
"""Maximum total size of the received data of all accepted streams."""
_BIND_ATTEMPTS: Final = 20
"""Maximum number of attempts to find a port that is free for both UDP and TCP."""
_IPV4_MAPPED_PREFIX: Final = "::ffff:"
"""Prefix of an IPv4 address on an IPv6 socket."""


def bind_sockets(address: str, port: int) -> tuple[socket.socket, socket.socket]:
    """Return a UDP socket and a listening TCP socket on the same port. Port 0 selects a free one. Raises `OSError`."""
    for attempts_left in reversed(range(_BIND_ATTEMPTS)):
        udp = _create_udp_socket(address, port)
        bound: int = udp.getsockname()[1]
        try:
            return udp, _create_tcp_socket(address, bound)
        except OSError as error:
            udp.close()
            # The kernel chose a port that is only free for UDP.
            if port or error.errno != errno.EADDRINUSE or not attempts_left:
                raise
    raise AssertionError("the last attempt to bind neither succeeded nor failed")


def _address_family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def _create_udp_socket(address: str, port: int) -> socket.socket:
    udp = socket.socket(_address_family(address), socket.SOCK_DGRAM)
    try:
        udp.setblocking(False)
        if is_ipv6_wildcard(address):
            udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        udp.bind((address, port))
        _enlarge_receive_buffer(udp)
    except OSError:
        udp.close()
        raise
    return udp


def _enlarge_receive_buffer(udp: socket.socket) -> None:
    size = _RECEIVE_BUFFER_BYTES
    while size >= _MIN_RECEIVE_BUFFER_BYTES:
        try:
            udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, size)
            return
        except OSError:
            size //= 2
    log.warning("cannot set the receive buffer size of the gossip socket", extra=fields(bytes=_MIN_RECEIVE_BUFFER_BYTES))


def _create_tcp_socket(address: str, port: int) -> socket.socket:
    tcp = socket.create_server(
        (address, port), family=_address_family(address), backlog=_BACKLOG, dualstack_ipv6=is_ipv6_wildcard(address)
    )
    tcp.setblocking(False)
    return tcp


class UdpSocket:
    """Non-blocking UDP socket. Packets that do not fit into the send buffer of the system are dropped.

    With `allowed`, packets from other networks are dropped without reading them.
    """

    def __init__(self, udp: socket.socket, metrics: Metrics, allowed: AllowedNetworks | None) -> None:
        self._udp = udp
        self._allowed = allowed
        self._is_ipv6 = udp.family is socket.AF_INET6
        self._received_bytes = metrics.memberlist_udp_received
        self._sent_bytes = metrics.memberlist_udp_sent
        self.dropped = 0

    def fileno(self) -> int:
        return self._udp.fileno()

    def receive(self, deadline: float) -> Iterator[tuple[bytes, Address]]:
        """Yield received packets with their source addresses, until there are none left or `deadline` is reached."""
        while runtime.monotonic() < deadline:
            try:
                data, source = self._udp.recvfrom(_MAX_DATAGRAM_BYTES)
            except BlockingIOError, InterruptedError:
                return
            except OSError as error:
                # This error was caused by an earlier packet that we sent. More packets may be waiting.
                log.debug("receiving gossip failed", extra=fields(error=error))
                continue
            host = remove_mapped_prefix(source[0])
            if self._allowed is not None and not self._allowed.admit(host):
                continue
            self._received_bytes.inc(len(data))
            yield data, (host, source[1])

    def send(self, packet: Packet) -> bool:
        """Send a packet. Return False if its destination is not reachable."""
        host, port = packet.destination
        if self._is_ipv6 and ":" not in host:
            host = _IPV4_MAPPED_PREFIX + host
        try:
            self._sent_bytes.inc(self._udp.sendto(packet.data, (host, port)))
        except BlockingIOError, InterruptedError:
            self.dropped += 1
        except OSError as error:
            self.dropped += 1
            log.debug(
                "sending gossip failed", extra=fields(address=packet.destination[0], port=packet.destination[1], error=error)
            )
            return False
        return True

    def close(self) -> None:
        self._udp.close()


class InboundConnection(asyncio.Protocol):
    """Accepted TCP connection. `on_received` is called after the protocol core has processed a message or the end of a stream.

    `quota` limits the open connections. With `allowed`, streams from other networks are closed without reading them.
    """

    def __init__(
        self,
        accept_stream: Callable[[Address], InboundStream],
        on_received: Callable[[], None],
        connections: OrderedSet[InboundConnection],
        worker: StreamWorker,
        *,
        quota: ClientQuota,
        timeout: float,
        metrics: Metrics,
        allowed: AllowedNetworks | None,
    ) -> None:
        self._accept_stream = accept_stream
        self._allowed = allowed
        self._on_received = on_received
        self._connections = connections
        self._worker = worker
        self._quota = quota
        self._timeout = timeout
        self._metrics = metrics
        self._transport: asyncio.Transport | None = None
        self._stream: InboundStream | None = None
        self._timeout_handle: asyncio.TimerHandle | None = None
        self._is_working = False
        self.host = ""
        self.received_bytes = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Cast instead of checking the type: the transports of uvloop have a different one.
        self._transport = transport = cast(asyncio.Transport, transport)
        host, port = (transport.get_extra_info("peername") or ("unknown", 0))[:2]
        self.host = remove_mapped_prefix(host)
        if self._allowed is not None and not self._allowed.admit(self.host):
            transport.abort()
            return
        if not self._quota.acquire(self.host):
            self._refuse("too many streams are open", open=len(self._connections), limit_for_one_address=self._quota.client_limit)
            return
        self._metrics.memberlist_tcp_accept.inc()
        self._connections.add(self)
        self._stream = self._accept_stream((self.host, port))
        self._timeout_handle = asyncio.get_running_loop().call_later(self._timeout, transport.abort)

    def data_received(self, data: bytes) -> None:
        if self._stream is None or self._transport is None or self._is_working:
            return
        if is_closed_by_peer(self._transport.get_extra_info("socket")):
            # A node that is behind would otherwise work only for peers that have given up, and that all try again.
            self._stream.drop(runtime.monotonic())
            self._transport.abort()
            self._on_received()
            return
        self.received_bytes += len(data)
        if sum(connection.received_bytes for connection in self._connections) > _MAX_BUFFERED_BYTES:
            self._refuse("the open streams need too much memory", limit_bytes=_MAX_BUFFERED_BYTES)
            return
        self._process(data)

    def _process(self, data: bytes) -> None:
        if self._stream is None or self._stream.is_finished or self._transport is None:
            return
        response = self._stream.receive(data, runtime.monotonic())
        if response:
            self._metrics.memberlist_tcp_sent.inc(len(response))
            self._transport.write(response)
        if self._stream.is_finished:
            self._transport.close()
            self._on_received()
        elif self._stream.parser.has_work:
            self._is_working = self._worker.submit(self._stream.parser, self.host, self._on_work_done)
            if not self._is_working:
                self._refuse("other large streams are being processed")

    def _on_work_done(self) -> None:
        self._is_working = False
        self._process(b"")

    def _refuse(self, reason: str, **values: object) -> None:
        _limited_log.warning("rejected gossip stream", peer=self.host, reason=reason, **values)
        if self._transport is not None:
            self._transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._connections.discard(self)
        if self._stream is not None:
            self._quota.release(self.host)
        if self._timeout_handle is not None:
            self._timeout_handle.cancel()
        if self._stream is not None and not self._stream.is_finished:
            self._stream.on_connection_lost(runtime.monotonic())
            self._on_received()
        if self._stream is not None and not self._is_working:
            self._stream.parser.close()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()


class _OutboundConnection(asyncio.Protocol):
    """TCP connection of an outbound stream. `done` is set when the stream has ended."""

    def __init__(self, stream: OutboundStream, worker: StreamWorker) -> None:
        self._stream = stream
        self._worker = worker
        self._is_working = False
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def data_received(self, data: bytes) -> None:
        if self._is_working:
            return
        self._stream.receive(data, runtime.monotonic())
        if not self._stream.is_finished and self._stream.parser.has_work:
            self._is_working = self._worker.submit(self._stream.parser, self._stream.destination[0], self._on_work_done)
            if not self._is_working:
                self._stream.fail("other large streams are being processed")
        if self._stream.is_finished:
            self._finish()

    def _on_work_done(self) -> None:
        self._is_working = False
        self.data_received(b"")

    def connection_lost(self, exc: Exception | None) -> None:
        if self._is_working:
            # The response is complete. The peer closes the connection after it.
            return
        if not self._stream.is_finished:
            self._stream.fail(str(exc) if exc else "the remote node closed the connection without a response")
        self._stream.parser.close()
        self._finish()

    def _finish(self) -> None:
        if not self.done.done():
            self.done.set_result(None)


async def run_stream(
    stream: OutboundStream, bind_address: str, worker: StreamWorker, metrics: Metrics, allowed: AllowedNetworks | None
) -> None:
    """Run an outbound stream until it ends. Network errors are not raised but stored in its `error`."""
    host, port = stream.destination
    if allowed is not None and not allowed.contains(host):
        stream.fail(f"{host} is not in the allowed CIDRs")
        return
    started_at = runtime.monotonic()
    address = join_host_port(host, port)
    try:
        async with asyncio.timeout(stream.timeout):
            await _connect(stream, _select_source(bind_address, host), worker, metrics)
    except TimeoutError:
        stream.fail(f"dial tcp {address}: i/o timeout")
    except OSError as error:
        reason = os.strerror(error.errno).lower() if error.errno else describe_error(error)
        stream.fail(f"dial tcp {address}: connect: {reason}")
    if stream.is_push_pull:
        metrics.memberlist_push_pull_node.observe(runtime.monotonic() - started_at)


def _select_source(bind_address: str, host: str) -> Address | None:
    """Return the source address for a stream to `host`, or None to let the kernel choose.

    Streams use the same source address as the UDP packets. The kernel might choose another address of the machine, which is not
    in the peer's allowed CIDRs.
    """
    try:
        own = ipaddress.ip_address(bind_address)
        peer = ipaddress.ip_address(host)
    except ValueError:
        return None
    is_usable = not own.is_unspecified and own.version == peer.version and own.is_loopback == peer.is_loopback
    return (bind_address, 0) if is_usable else None


async def _connect(stream: OutboundStream, source: Address | None, worker: StreamWorker, metrics: Metrics) -> None:
    loop = asyncio.get_running_loop()
    host, port = stream.destination
    transport, connection = await loop.create_connection(
        lambda: _OutboundConnection(stream, worker), host, port, local_addr=source
    )
    try:
        metrics.memberlist_tcp_connect.inc()
        metrics.memberlist_tcp_sent.inc(len(stream.request))
        transport.write(stream.request)
        await connection.done
    finally:
        transport.abort()
