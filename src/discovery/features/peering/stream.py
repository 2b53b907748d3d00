"""The session on one stream between the leaders of two clusters. After the dialer's `Open`, it is the same in both roles.

Both sides subscribe to the types of resources, send their exports (`exporter.py`), and acknowledge their imports (`importer.py`).
A session keeps nothing for the next one: that sends everything again, and the importer compares it with its state. So the sides
agree again after any interruption, also after a restore.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol

from discovery.base.errors import DiscoveryError
from discovery.server.context import ServerContext
from discovery.syntax.timestamp import Timestamp
from discovery.tasks import BackgroundTasks, Pauses, runtime
from discovery.tasks.ticks import sleep_until_tick
from discovery.wire.grpc import GrpcError, Status
from discovery.wire.protobuf import InvalidMessage

from . import schema as s
from . import wire
from .exporter import Exporter
from .importer import Importer
from .state import PEERINGS, State
from .status import PeerStatus

HEARTBEAT_SECONDS: Final = 2.0
"""Consul sends a heartbeat every 15 s. Ours are more frequent, so that a dialer soon notices a leader that has vanished.

A session announces this by a heartbeat as its first message. Consul begins with its subscriptions.
"""
DIALER_TIMEOUT_SECONDS: Final = 8.0
CONSUL_DIALER_TIMEOUT_SECONDS: Final = 25.0
"""Times without a byte after which a dialer looks for another leader, if the acceptor is one of ours, and if it is Consul."""
TIMEOUT_SECONDS: Final = 120.0
"""Time after which a stream ends if the peer sends no complete message, or reads none."""
_TERMINATION_SECONDS: Final = 30.0
_MAX_UNREAD_MESSAGES: Final = 1000
_MESSAGES_PER_SESSION: Final = 1000
"""Cost of a new session in the peer's budget. It makes this side read and send all exports."""


class Stream(Protocol):
    """The server's `Call` at the acceptor, or the `ClientCall` at the dialer."""

    def send(self, message: bytes) -> None: ...
    async def drain(self) -> None: ...
    async def receive(self) -> bytes | None: ...
    @property
    def is_writable(self) -> bool: ...


class Session:
    """One stream of a peering. The dialer passes `count_bytes`, which returns the number of bytes that have arrived."""

    def __init__(
        self,
        server: ServerContext,
        peering: s.Peering,
        status: PeerStatus,
        stream: Stream,
        count_bytes: Callable[[], int] | None = None,
    ) -> None:
        self._server = server
        self._peering = peering
        self._status = status
        self._stream = stream
        self._count_bytes = count_bytes
        self._exporter = Exporter(server, peering, status, self._send_response, self._drain)
        self._importer = Importer(server, peering, status, self._send)
        self._patience_seconds = DIALER_TIMEOUT_SECONDS
        self._unread_messages = 0
        self.has_contact = False
        """Whether the peer has sent a message, and so has accepted the stream."""

    async def run(self, remote: s.Remote | None = None) -> None:
        """Exchange data, and return when either side has deleted the peering. Raises `GrpcError` and `DiscoveryError`.

        `remote` is the location that the dialer has reported.
        """
        async with self._status.lock:
            tasks = BackgroundTasks()
            try:
                self._send(wire.Heartbeat())
                for type_url in wire.TYPE_URLS:
                    if self._peering.is_dialer or type_url != wire.SERVER_ADDRESSES:
                        self._send(wire.Request(type_url, peer_id=self._peering.peer_id))
                works = (
                    self._wait_for_deletion(),
                    self._receive_all(remote),
                    self._importer.run(),
                    self._exporter.run(),
                    self._send_heartbeats(),
                )
                running = [tasks.spawn(work, expected=(GrpcError, DiscoveryError)) for work in works]
                await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
                first = next(task for task in running if task.done())
                first.result()
            finally:
                self._status.note_end()
                await tasks.cancel_all()
        if first is running[0]:
            await self._terminate()

    def _send(self, message: wire.StreamMessage) -> None:
        """Send a small message without waiting.

        If reading had to wait for writing, two sides that both send much would wait for each other.
        """
        self._unread_messages = 0 if self._stream.is_writable else self._unread_messages + 1
        if self._unread_messages <= _MAX_UNREAD_MESSAGES or isinstance(message, wire.Terminated):
            self._stream.send(wire.encode(message))

    def _send_response(self, response: wire.Response) -> None:
        self._status.last_send = Timestamp(runtime.time_ns())
        self._stream.send(wire.encode(response))

    async def _drain(self) -> None:
        if not self._stream.is_writable:
            try:
                async with asyncio.timeout(TIMEOUT_SECONDS):
                    await self._stream.drain()
            except TimeoutError:
                raise GrpcError(Status.UNKNOWN, f"the peer has not read the stream for {TIMEOUT_SECONDS:g} s") from None

    async def _send_heartbeats(self) -> None:
        while True:
            await sleep_until_tick(HEARTBEAT_SECONDS)
            self._send(wire.Heartbeat())
            self._exporter.retry_refused()

    async def _wait_for_deletion(self) -> None:
        restores = self._server.reader.watches.restores
        while True:
            exists = await self._server.reader.read(lambda store: self._peering.id in store.feature(State).peerings.rows)
            # A peering that a backup does not have was not deleted, and the peer must keep its data.
            if self._server.reader.watches.restores != restores:
                raise GrpcError(Status.UNAVAILABLE, "a backup was restored")
            if not exists:
                return
            await self._server.reader.wait_for_change([PEERINGS])

    async def _terminate(self) -> None:
        """Tell the peer about the deletion, and give it time to read that before the stream ends."""
        self._send(wire.Terminated())
        pauses = Pauses()
        with suppress(TimeoutError, GrpcError):
            async with asyncio.timeout(_TERMINATION_SECONDS):
                while (data := await self._stream.receive()) is not None:
                    await self._status.charge_reading(1, len(data))
                    await pauses.pause_if_due()

    async def _receive(self) -> bytes:
        deadline = runtime.monotonic() + TIMEOUT_SECONDS
        while True:
            count = self._count_bytes and self._count_bytes()
            seconds = self._patience_seconds if self._count_bytes else TIMEOUT_SECONDS
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    if (data := await self._stream.receive()) is None:
                        raise GrpcError(Status.UNAVAILABLE, "the peer closed the stream")
                    return data
            if count == (self._count_bytes and self._count_bytes()) or runtime.monotonic() >= deadline:
                raise GrpcError(Status.UNKNOWN, f"heartbeat timeout: the peer has sent no message for {seconds:g} s")

    async def _receive_all(self, remote: s.Remote | None) -> None:
        """Process the peer's messages until it sends `Terminated`."""
        status = self._status
        pauses = Pauses()
        message = await self._receive_message()
        if not isinstance(message, wire.Heartbeat):
            self._patience_seconds = CONSUL_DIALER_TIMEOUT_SECONDS
        await status.charge_reading(_MESSAGES_PER_SESSION)
        # Writes of the previous session may still be on their way. They are applied before this one, so that the importer
        # compares with their result.
        await self._server.propose(s.ContactChange(self._peering.id, True, runtime.time_ns(), remote=remote))
        await self._importer.start()
        while True:
            match message:
                case wire.Heartbeat():
                    status.last_heartbeat = status.last_receive
                case wire.Request() if message.type_url in wire.TYPE_URLS:
                    self._exporter.handle(message)
                case wire.Response():
                    await self._importer.handle(message)
                case wire.Terminated():
                    await self._importer.terminate()
                    return
                # Anything else may come from a later release, and is ignored.
            await pauses.pause_if_due()
            message = await self._receive_message()

    async def _receive_message(self) -> wire.StreamMessage | None:
        data = await self._receive()
        self.has_contact = True
        self._status.note_message()
        await self._status.charge_reading(1, len(data))
        try:
            return wire.decode(data)
        except InvalidMessage as error:
            raise GrpcError(Status.INVALID_ARGUMENT, f"a message of the stream is not valid: {error}") from None
