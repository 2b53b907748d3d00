"""Listeners and connections of a port. The first bytes of a connection select gRPC or, if the port has it, HTTP/1.1."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, Protocol, cast, runtime_checkable

from discovery.base.limits import ClientQuota
from discovery.tasks import OrderedSet
from discovery.tasks.request_budget import Owner, Reservation
from discovery.transport.listeners.listener_set import ListenerSet
from discovery.transport.listeners.options import Listener
from discovery.transport.listeners.tls_listener import measure_connection
from discovery.wire.http2.frames import PREFACE

from .calls import Router, has_credential
from .connection import HANDSHAKE_SECONDS, GrpcConnection
from .health import add_health_service
from .options import GrpcOptions

_HTTP2_START: Final = PREFACE[:4]
_SHUTDOWN_SECONDS: Final = 1.0
_OPTIONS: Final = GrpcOptions()


class GrpcServer:
    """Server for the agent's gRPC ports. It adds the gRPC health service to `router`. `quota` limits the connections."""

    def __init__(self, quota: ClientQuota, router: Router) -> None:
        add_health_service(router)
        self._connections = Connections(router, _OPTIONS, quota, find_refusal=lambda _: None)
        self._named = router.named
        self._listeners = ListenerSet("gRPC TLS", router.named.service if router.named else None)

    async def start(self, listeners: Sequence[Listener]) -> None:
        """Open the listeners. Raises `OSError`."""
        await self._listeners.open(listeners, self._connections.accept)

    async def stop(self) -> None:
        """Close the listeners and all connections."""
        await self._listeners.close()
        self._connections.abort()
        if self._named:
            self._named.abort()


@runtime_checkable
class _Graceful(Protocol):
    def shut_down(self) -> None:
        """End the streaming calls, and close the connection when the other calls have finished."""


class Connections:
    """All open connections, and the limits for their number. `accept` is the protocol factory for the listeners.

    `create_http` returns the protocol for HTTP/1.1. `find_refusal` returns why a client may not connect, or None if it may.
    """

    def __init__(
        self,
        router: Router,
        options: GrpcOptions,
        quota: ClientQuota,
        create_http: Callable[[], asyncio.Protocol] | None = None,
        *,
        find_refusal: Callable[[asyncio.Transport], str | None],
    ) -> None:
        self.quota = quota
        self._router = router
        self._options = options
        self._create_http = create_http
        self._find_refusal = find_refusal
        self._open: OrderedSet[_Connection] = OrderedSet()
        self._one_closed = asyncio.Event()

    def accept(self) -> asyncio.Protocol:
        return _Connection(self)

    def close_anonymous(self) -> None:
        """Close the connections without a credential. Those that `find_refusal` still allows may finish their unary calls."""
        for connection in list(self._open):
            if reason := self._find_refusal(connection.transport):
                connection.refuse(reason)
            elif not has_credential(connection.transport):
                connection.shut_down()

    async def close(self) -> None:
        """Close all connections. Streams end at once, and unary calls get a moment to finish."""
        for connection in list(self._open):
            connection.shut_down()
        with suppress(TimeoutError):
            async with asyncio.timeout(_SHUTDOWN_SECONDS):
                while self._open:
                    self._one_closed.clear()
                    await self._one_closed.wait()
        self.abort()

    def abort(self) -> None:
        """Close all connections at once."""
        for connection in list(self._open):
            connection.transport.abort()

    def _add(self, connection: _Connection) -> None:
        if reason := self._find_refusal(connection.transport):
            connection.refuse(reason)
        elif self.quota.acquire(connection.host):
            self._open.add(connection)
        else:
            connection.refuse(self.quota.describe_refusal(self._options.quota_setting))

    def _remove(self, connection: _Connection) -> None:
        if connection in self._open:
            self._open.discard(connection)
            self.quota.release(connection.host)
            self._one_closed.set()


class _Connection(asyncio.Protocol):
    """Protocol that waits for the first bytes, and then forwards all events to the protocol that they select."""

    def __init__(self, owner: Connections) -> None:
        self._owner = owner
        self._first_bytes = b""
        self._protocol: asyncio.Protocol | None = None
        self._reservation = Reservation(descriptors=1)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        address = transport.get_extra_info("peername")
        self.host: str = address[0] if isinstance(address, tuple) else ""
        self._timer = asyncio.get_running_loop().call_later(HANDSHAKE_SECONDS, self.transport.abort)
        self._owner._add(self)
        owner = Owner(self.host, f"{self._owner._options.name} connections")
        self._reservation.hold(owner, measure_connection(transport), lambda error: self.refuse(error.text))

    def data_received(self, data: bytes) -> None:
        if self._protocol is None:
            data = self._first_bytes + data
            self._first_bytes = b""
            if self not in self._owner._open:
                return
            if _HTTP2_START.startswith(data):
                self._first_bytes = data
                return
            self._timer.cancel()
            owner = self._owner
            if data.startswith(_HTTP2_START):
                self._protocol = GrpcConnection(owner._router, owner._options)
            elif owner._create_http is not None:
                self._protocol = owner._create_http()
            else:
                self.refuse("expected the preface of HTTP/2")
                return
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
        self._reservation.release()
        self._owner._remove(self)
        protocol = self._protocol
        self._protocol = None
        if protocol is not None:
            protocol.connection_lost(exc)

    def shut_down(self) -> None:
        if isinstance(self._protocol, _Graceful):
            self._protocol.shut_down()
        else:
            self.transport.close()

    def refuse(self, reason: str) -> None:
        options = self._owner._options
        options.log.warning(f"rejected {options.name} connection", client=self.host, reason=reason)
        self.transport.abort()
