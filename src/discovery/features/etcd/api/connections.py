"""Connections of the client port. Their first bytes select gRPC or HTTP/1.1, with or without TLS."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Final, cast

from discovery.model.limits import ClientQuota, MemoryBudget
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.wire.http2.frames import PREFACE

from .calls import Router
from .gateway.connection import HttpConnection
from .grpc.connection import HANDSHAKE_SECONDS, GrpcConnection
from .options import EtcdOptions

_log = RateLimitedLog(logging.getLogger(__name__))

_HTTP2_START: Final = PREFACE[:4]
_SHUTDOWN_SECONDS: Final = 1.0


class Connections:
    """All open connections, and the limits for their number. `accept` is the protocol factory for the listeners.

    `create_http` returns the protocol for HTTP/1.1. `find_refusal` returns why a client may not connect, or None if it may.
    """

    def __init__(
        self,
        router: Router,
        options: EtcdOptions,
        create_http: Callable[[MemoryBudget], asyncio.Protocol],
        find_refusal: Callable[[asyncio.Transport], str | None] = lambda _: None,
    ) -> None:
        self.budget = MemoryBudget()
        self.quota = ClientQuota(options.max_connections, options.max_connections_per_client)
        self._router = router
        self._options = options
        self._create_http = create_http
        self._find_refusal = find_refusal
        self._open: set[_Connection] = set()
        self._one_closed = asyncio.Event()

    def accept(self) -> asyncio.Protocol:
        return _Connection(self)

    def close_refused(self) -> None:
        """Close the connections that `find_refusal` no longer allows."""
        for connection in list(self._open):
            if reason := self._find_refusal(connection.transport):
                connection.refuse(reason)

    async def close(self) -> None:
        """Close all connections. Streams end at once, and unary calls get a moment to finish."""
        for connection in list(self._open):
            connection.shut_down()
        with suppress(TimeoutError):
            async with asyncio.timeout(_SHUTDOWN_SECONDS):
                while self._open:
                    self._one_closed.clear()
                    await self._one_closed.wait()
        for connection in list(self._open):
            connection.transport.abort()

    def _add(self, connection: _Connection) -> None:
        if reason := self._find_refusal(connection.transport):
            connection.refuse(reason)
        elif self.quota.acquire(connection.host):
            self._open.add(connection)
        else:
            connection.refuse(self.quota.describe_refusal("etcd.max_conns_per_client"))

    def _remove(self, connection: _Connection) -> None:
        if connection in self._open:
            self._open.remove(connection)
            self.quota.release(connection.host)
            self._one_closed.set()

    def _create_protocol(self, first_bytes: bytes) -> asyncio.Protocol:
        if first_bytes.startswith(_HTTP2_START):
            return GrpcConnection(self._router, self._options, self.budget)
        return self._create_http(self.budget)


class _Connection(asyncio.Protocol):
    """Protocol that waits for the first bytes, and then forwards all events to the protocol that they select."""

    def __init__(self, owner: Connections) -> None:
        self._owner = owner
        self._first_bytes = b""
        self._protocol: asyncio.Protocol | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        address = transport.get_extra_info("peername")
        self.host: str = address[0] if isinstance(address, tuple) else ""
        self._timer = asyncio.get_running_loop().call_later(HANDSHAKE_SECONDS, self.transport.abort)
        self._owner._add(self)

    def data_received(self, data: bytes) -> None:
        if self._protocol is None:
            data, self._first_bytes = self._first_bytes + data, b""
            if self not in self._owner._open:
                return
            if _HTTP2_START.startswith(data):
                self._first_bytes = data
                return
            self._timer.cancel()
            self._protocol = self._owner._create_protocol(data)
            self._protocol.connection_made(self.transport)
        self._protocol.data_received(data)

    def eof_received(self) -> bool | None:
        return None if self._protocol is None else self._protocol.eof_received()

    def pause_writing(self) -> None:
        if self._protocol is not None:
            self._protocol.pause_writing()

    def resume_writing(self) -> None:
        if self._protocol is not None:
            self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._timer.cancel()
        self._owner._remove(self)
        protocol, self._protocol = self._protocol, None
        if protocol is not None:
            protocol.connection_lost(exc)

    def shut_down(self) -> None:
        if isinstance(self._protocol, GrpcConnection | HttpConnection):
            self._protocol.shut_down()
        else:
            self.transport.close()

    def refuse(self, reason: str) -> None:
        _log.warning("refused etcd connection", client=self.host, reason=reason)
        self.transport.abort()
