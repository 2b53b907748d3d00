"""Connections that transfer Raft messages between our servers.

Each server opens one connection to each peer to send messages, and receives messages on the connections that the peers open. The
first frame of a connection is a `Hello`, and each further frame is one encoded message. Raft tolerates lost messages but not long
delays, so frames that cannot be sent soon are dropped, and the peer is reported as unreachable. Snapshots use separate
connections (see `snapshots`), so that they do not delay heartbeats.

The owner of `RaftPeers` decides which peers and messages it accepts. Everything else closes the connection.
"""

import asyncio
import logging
import random
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from typing import Final

import msgspec

from discovery.base.backoff import Backoff
from discovery.base.identifiers import Address, ServerId, split_child_address
from discovery.base.release import UPGRADE_ADVICE
from discovery.tasks import OrderedSet, keep_running, start_task
from discovery.telemetry import fields
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport.connection import Connection
from discovery.transport.connection_types import RAFT
from discovery.transport.dialer import Dialer
from discovery.transport.network_errors import describe_network_error

from .frames import MAX_FRAME_BYTES, FrameConnection
from .hello import FORMAT, Hello, PeerRefused
from .snapshots import InboundSnapshot, OutboundSnapshot, ReceiveSnapshot

log = logging.getLogger(__name__)

_MAX_HELLO_BYTES: Final = 4096
_STABLE_SECONDS: Final = 5.0
"""Minimum age at which a connection counts as stable.

The pause before reconnecting grows with each failure in a row. The loss of a stable connection resets this backoff.
"""


CheckHello = Callable[[Hello, str], None]
"""Function that checks a peer's `Hello` and the host that it comes from. It raises `PeerRefused`."""

OnMessages = Callable[[ServerId, list[bytes]], None]
"""Function that gets a peer's server ID and the messages from one read of its socket. It raises `PeerRefused`."""


class RaftPeers:
    """Connections to all peers, by address.

    `complete_hello` adds to the `Hello` for a peer, given its address. `report_unreachable` is called with the address of a
    peer when a message to it is dropped, and `report_disconnected` with the ID of a peer when its connection to this server is
    closed. `hello_timeout` is the time in seconds in which a peer must send its `Hello`. `max_back_off` is the longest pause
    between two attempts to connect, in seconds. It should be well below the election timeout. `max_buffer` limits the bytes that
    wait for one peer.
    """

    def __init__(
        self,
        server_id: ServerId,
        on_messages: OnMessages,
        *,
        check_hello: CheckHello,
        complete_hello: Callable[[Hello, Address], Hello] = lambda hello, address: hello,
        report_unreachable: Callable[[Address], None],
        report_disconnected: Callable[[ServerId], None] = lambda server_id: None,
        receive_snapshot: ReceiveSnapshot,
        rng: random.Random,
        cluster: str = "",
        dialer: Dialer,
        dial_timeout: float = 1.0,
        hello_timeout: float = 5.0,
        max_back_off: float = 0.25,
        max_buffer: int = MAX_FRAME_BYTES,
    ) -> None:
        self._server_id = server_id
        self._on_messages = on_messages
        self._check_hello = check_hello
        self._complete_hello = complete_hello
        self._report_unreachable = report_unreachable
        self._report_disconnected = report_disconnected
        self._receive_snapshot = receive_snapshot
        self._rng = rng
        self._cluster = cluster
        self._dialer = dialer
        self._dial_timeout = dial_timeout
        self._hello_timeout = hello_timeout
        self._refusals = RateLimitedLog(log)
        self._max_back_off = max_back_off
        self._max_buffer = max_buffer
        self._peers: dict[str, _Peer] = {}
        self._inbound: OrderedSet[Connection] = OrderedSet()
        self._closed = False

    def accept(self) -> Connection:
        """Return the protocol for a new connection of type `RAFT`."""
        return InboundConnection({"": self}.get, self._refusals, self._hello_timeout)

    def connect(self, address: Address) -> None:
        """Begin to connect to a peer, unless there is a connection or the last attempt has just failed."""
        peer = self._peers.get(address)
        if peer is None:
            peer = self._peers[address] = _Peer(address, Backoff(first_seconds=0.05, max_seconds=self._max_back_off))
        loop = asyncio.get_running_loop()
        if peer.connection is None and peer.dial is None and loop.time() >= peer.retry_at and not self._closed:
            peer.dial = start_task(keep_running(self._dial, peer))

    def send(self, address: Address, frame: bytes) -> None:
        """Send an encoded message without waiting. If that is not possible soon, drop it and report the peer as unreachable.

        Raises `AssertionError` if it has more than `MAX_FRAME_BYTES`.
        """
        if len(frame) > MAX_FRAME_BYTES:
            raise AssertionError(f"Raft message has {len(frame)} bytes, the limit is {MAX_FRAME_BYTES}")
        if self._closed:
            return
        peer = self._peers.get(address)
        if peer is None or peer.connection is None:
            self.connect(address)
            peer = self._peers[address]
            if peer.dial is None:
                self._report_unreachable(address)
                return
        unsent = peer.unsent_bytes
        if unsent and unsent + len(frame) > self._max_buffer:
            self._report_unreachable(address)
            return
        peer.add(frame)

    async def send_snapshot(
        self, address: Address, meta: bytes, chunks: AsyncIterator[bytes] | Iterator[bytes], *, timeout: float = 60.0
    ) -> None:
        """Send a snapshot, and return when the peer has installed it.

        `timeout` is in seconds and applies to each step. The last step includes the installation. Raises `SnapshotRefused` with
        the reason of the peer, and `OSError` if the connection fails.
        """
        connection = await self._dialer.dial(address, RAFT, OutboundSnapshot(timeout))
        try:
            connection.send_frames([self._encode_hello(address, snapshot=True)])
            await connection.send(meta, chunks)
        finally:
            connection.transport.abort()

    async def send_hello(self, address: Address) -> None:
        """Open a connection only to send the `Hello`, and close it. Raises `OSError`."""
        connection = await self._dialer.dial(address, RAFT, _OutboundConnection(), timeout=self._dial_timeout)
        connection.send_frames([self._encode_hello(address, snapshot=False)])
        connection.transport.close()

    def disconnect(self, address: Address) -> None:
        """Close the connection to a removed peer."""
        peer = self._peers.pop(address, None)
        if peer is not None:
            peer.close()

    async def close(self) -> None:
        """Close the connections to and from all peers."""
        self._closed = True
        for connection in list(self._inbound):
            connection.transport.abort()
        peers = list(self._peers.values())
        self._peers.clear()
        dials = [peer.dial for peer in peers if peer.dial is not None]
        for peer in peers:
            peer.close()
        await asyncio.gather(*dials, return_exceptions=True)

    def _on_peer_disconnected(self, server_id: ServerId) -> None:
        if not self._closed:
            self._report_disconnected(server_id)

    def _encode_hello(self, address: Address, *, snapshot: bool) -> bytes:
        hello = Hello(FORMAT, self._cluster, self._server_id, snapshot, receiver=split_child_address(address)[2])
        return msgspec.msgpack.encode(self._complete_hello(hello, address))

    def admit(self, connection: FrameConnection, hello: Hello) -> Callable[[list[bytes]], None]:
        """Check the `Hello` of a connection, and return the function for the frames that follow. Raises `PeerRefused`."""
        if hello.format != FORMAT:
            raise PeerRefused(f"the peer uses message format {hello.format}, expected {FORMAT}")
        if hello.cluster != self._cluster:
            raise PeerRefused(f"the peer belongs to cluster {hello.cluster!r:.60}, expected {self._cluster!r}", "datacenter")
        self._check_hello(hello, connection.peer_host)
        self._inbound.add(connection)
        connection.close_callbacks.append(lambda: self._inbound.discard(connection))
        if hello.snapshot:
            snapshot = InboundSnapshot(connection, hello.server_id, self._receive_snapshot)
            connection.close_callbacks.append(snapshot.on_connection_lost)
            return snapshot.handle_frames
        connection.close_callbacks.append(lambda: self._on_peer_disconnected(hello.server_id))
        return partial(self._on_messages, hello.server_id)

    async def _dial(self, peer: _Peer) -> None:
        connection = _OutboundConnection()
        try:
            await self._dialer.dial(peer.address, RAFT, connection, timeout=self._dial_timeout)
        except OSError as error:
            peer.dial = None
            self._on_failure(peer, describe_network_error(error) or "timed out")
            return
        peer.dial = None
        peer.connection = connection
        peer.connected_at = asyncio.get_running_loop().time()
        connection.send_frames([self._encode_hello(peer.address, snapshot=False)])
        connection.close_callbacks.append(lambda: self._on_failure(peer, "connection lost"))
        peer.flush()

    def _on_failure(self, peer: _Peer, reason: str) -> None:
        """Drop the pending messages, and delay the next attempt to connect. The delay doubles with each failure."""
        now = asyncio.get_running_loop().time()
        if peer.connection is not None and now - peer.connected_at > _STABLE_SECONDS:
            peer.backoff.reset()
        peer.retry_at = now + peer.backoff.advance(jitter=self._rng)
        peer.reset()
        if self._peers.get(peer.address) is peer:
            if peer.backoff.count == 1:
                log.warning("no connection to Raft peer, will retry", extra=fields(peer=peer.address, reason=reason))
            self._report_unreachable(peer.address)


class _Peer:
    """Connection to one peer, and the frames that wait to be sent on it.

    `retry_at` is the earliest time for the next attempt to connect, on the clock of the event loop.
    """

    __slots__ = ("_pending", "_pending_bytes", "address", "backoff", "connected_at", "connection", "dial", "retry_at")

    def __init__(self, address: Address, backoff: Backoff) -> None:
        self.address = address
        self.connection: _OutboundConnection | None = None
        self.dial: asyncio.Task[None] | None = None
        self.connected_at = 0.0
        self.retry_at = 0.0
        self.backoff = backoff
        self._pending: list[bytes] = []
        self._pending_bytes = 0

    @property
    def unsent_bytes(self) -> int:
        """Number of bytes that the operating system has not accepted yet."""
        unsent = self.connection.transport.get_write_buffer_size() if self.connection is not None else 0
        return self._pending_bytes + unsent

    def add(self, frame: bytes) -> None:
        """Send a frame, or queue it until the connection is open."""
        self._pending.append(frame)
        self._pending_bytes += len(frame)
        if self.connection is not None:
            self.flush()

    def flush(self) -> None:
        """Write all pending frames together."""
        if self.connection is not None and self._pending and not self.connection.closing:
            self.connection.send_frames(self._pending)
            self._pending = []
            self._pending_bytes = 0

    def reset(self) -> None:
        """Discard the closed connection and the pending frames."""
        self.connection = None
        self._pending = []
        self._pending_bytes = 0

    def close(self) -> None:
        """Close the connection, or cancel the attempt to connect."""
        if self.dial is not None:
            self.dial.cancel()
        if self.connection is not None:
            self.connection.transport.abort()


class _OutboundConnection(FrameConnection):
    """Connection to a peer. The peer sends nothing on it."""

    def frames_received(self, frames: list[bytes]) -> None:
        log.warning("closing connection, the Raft peer sent data on a one-way connection", extra=fields(peer=self.peer))
        self.transport.abort()


class InboundConnection(FrameConnection):
    """Connection from a peer, which sends a `Hello`, and then messages or one snapshot.

    `find_receiver` returns the connections of the Raft node that the `Hello` names, or None if this process has no such node.
    """

    def __init__(self, find_receiver: Callable[[str], RaftPeers | None], refusals: RateLimitedLog, hello_timeout: float) -> None:
        super().__init__(_MAX_HELLO_BYTES)
        self._find_receiver = find_receiver
        self._refusals = refusals
        self._hello_timer = asyncio.get_running_loop().call_later(hello_timeout, self._on_hello_timeout, hello_timeout)
        self._handle_frames: Callable[[list[bytes]], None] | None = None
        """Function that handles the frames after the `Hello`, as messages or as a snapshot. None before the `Hello`."""

    def connection_lost(self, exc: Exception | None) -> None:
        self._hello_timer.cancel()
        super().connection_lost(exc)

    def frames_received(self, frames: list[bytes]) -> None:
        try:
            if self._handle_frames is None:
                self._handle_frames = self._start(frames.pop(0))
            if frames:
                self._handle_frames(frames)
        except PeerRefused as refusal:
            self._refuse(refusal)

    def _start(self, frame: bytes) -> Callable[[list[bytes]], None]:
        """Return the function for the frames that follow the `Hello`. Raises `PeerRefused`."""
        try:
            hello = msgspec.msgpack.decode(frame, type=Hello)
        except (ValueError, RecursionError) as error:
            raise PeerRefused(f"invalid hello: {error}") from None
        if hello.receiver is None:
            raise PeerRefused(f"the release of server {hello.server_id!r:.60} is too old: {UPGRADE_ADVICE}")
        receiver = self._find_receiver(hello.receiver)
        if receiver is None:
            raise PeerRefused(f"the Raft node {hello.receiver!r:.60} does not run in this process")
        handle_frames = receiver.admit(self, hello)
        self._hello_timer.cancel()
        return handle_frames

    def _on_hello_timeout(self, seconds: float) -> None:
        self._refuse(PeerRefused(f"no hello within {seconds:g} s", "limits.rpc_handshake_timeout"))

    def _refuse(self, refusal: PeerRefused) -> None:
        setting = {"setting": refusal.setting} if refusal.setting else {}
        self._refusals.warning("rejected Raft connection", peer=self.peer, reason=str(refusal), **setting, **refusal.values)
        self._handle_frames = lambda frames: None
        self.transport.abort()
