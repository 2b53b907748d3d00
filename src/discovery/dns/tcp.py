"""TCP listener: connections with any number of queries (RFC 7766)."""

import asyncio
from typing import Final, cast

from discovery.base.limits import ClientQuota

from .interfaces import QueryHandler
from .wire import HEADER, MAX_MESSAGE_BYTES

IDLE_TIMEOUT_SECONDS: Final = 10.0
"""Time after which a connection without traffic is closed."""
MAX_PIPELINED: Final = 64
"""Maximum number of unanswered queries on one connection. At this limit, the server stops reading from the connection."""


class Connections:
    """Open connections of all TCP listeners, and their common settings. `idle_timeout` is in seconds."""

    def __init__(self, handler: QueryHandler, *, limit: int, idle_timeout: float = IDLE_TIMEOUT_SECONDS) -> None:
        self.handler = handler
        self.idle_timeout = idle_timeout
        self._quota = ClientQuota(limit)
        self._open: dict[TcpConnection, str] = {}
        """Address of the client of each connection."""

    def __len__(self) -> int:
        return len(self._open)

    def register(self, connection: TcpConnection, client: str) -> bool:
        """Add a connection. Return False if there are too many."""
        if not self._quota.acquire(client):
            self.handler.record_dropped(f"TCP connection of {client}: {self._quota.describe_refusal()}")
            return False
        self._open[connection] = client
        return True

    def unregister(self, connection: TcpConnection) -> None:
        if connection in self._open:
            self._quota.release(self._open.pop(connection))

    def close(self) -> None:
        for connection in list(self._open):
            connection.abort()


class TcpConnection(asyncio.Protocol):
    """Connection of one client.

    Each message follows its length in two bytes. Responses may have a different order than the queries.
    """

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._loop = asyncio.get_running_loop()
        self._buffer = bytearray()
        self._pending = 0
        self._writable = True
        self._is_half_closed = False
        self._active_at = 0.0
        self._transport: asyncio.Transport | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._client = ""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # The transports of uvloop implement `asyncio.Transport`, but are not derived from it.
        transport = cast(asyncio.Transport, transport)
        peer = transport.get_extra_info("peername")
        self._client = str(peer[0]) if peer else ""
        if not self._connections.register(self, self._client):
            transport.abort()
            return
        self._transport = transport
        self._active_at = self._loop.time()
        self._schedule_idle_check(self._connections.idle_timeout)

    def connection_lost(self, exc: Exception | None) -> None:
        self._connections.unregister(self)
        self._transport = None
        if self._timer is not None:
            self._timer.cancel()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        self._active_at = self._loop.time()
        self._process_buffer()

    def eof_received(self) -> bool:
        """Keep the connection open until all complete queries are answered, because the client may still be reading."""
        self._is_half_closed = True
        self._process_buffer()
        return True

    def pause_writing(self) -> None:
        self._writable = False
        self._update_flow_control()

    def resume_writing(self) -> None:
        self._writable = True
        self._process_buffer()

    def _process_buffer(self) -> None:
        buffer = self._buffer
        handler = self._connections.handler
        while self._can_read and len(buffer) >= 2:
            size = int.from_bytes(buffer[:2])
            if not HEADER.size <= size <= MAX_MESSAGE_BYTES:
                handler.record_dropped(f"TCP message has {size} bytes, expected {HEADER.size} to {MAX_MESSAGE_BYTES}")
                self.abort()
                return
            if len(buffer) < 2 + size:
                break
            packet = bytes(buffer[2 : 2 + size])
            del buffer[: 2 + size]
            response = handler.find_cached_response(packet, self._client, self._active_at, tcp=True)
            if response is not None:
                self._send(response)
            else:
                self._pending += 1
                handler.handle_query(packet, self._client, self._on_response, tcp=True)
        self._update_flow_control()

    @property
    def _can_read(self) -> bool:
        return self._transport is not None and self._writable and self._pending < MAX_PIPELINED

    def _on_response(self, response: bytes) -> None:
        self._pending -= 1
        if self._transport is None:
            return
        self._active_at = self._loop.time()
        if response:
            self._send(response)
        self._process_buffer()

    def _send(self, response: bytes) -> None:
        if self._transport is not None:
            self._transport.write(len(response).to_bytes(2) + response)

    def _update_flow_control(self) -> None:
        if self._transport is None or self._transport.is_closing():
            return
        if self._is_half_closed:
            if self._writable and not self._pending:
                self._transport.close()
        elif self._can_read:
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    def _schedule_idle_check(self, delay: float) -> None:
        self._timer = self._loop.call_later(delay, self._on_idle_check)

    def _on_idle_check(self) -> None:
        remaining = self._active_at + self._connections.idle_timeout - self._loop.time()
        if remaining > 0 or self._pending:
            self._schedule_idle_check(max(remaining, self._connections.idle_timeout / 4))
        else:
            self.abort()
