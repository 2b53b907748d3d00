"""Listeners of the gRPC interface, and the limit for their connections."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from discovery.model.limits import ClientQuota, MemoryBudget
from discovery.tasks import BackgroundTasks, is_loaded, load_module
from discovery.transport.listeners.listener_set import ListenerSet
from discovery.transport.listeners.options import Listener
from discovery.transport.listeners.waiting_protocol import WaitingProtocol

from .streams import StreamHandler

_CONNECTION_MODULE: Final = f"{__package__}.connection"
_MAX_REQUEST_BYTES: Final = 64 * 2**20
"""Limit for the headers and incomplete messages of all connections."""


class _EarlyConnection(WaitingProtocol):
    """Connection that arrives before HTTP/2 is loaded. It continues with the protocol that `create` returns."""

    def __init__(
        self, create: Callable[[], asyncio.Protocol], transports: set[asyncio.Transport], tasks: BackgroundTasks
    ) -> None:
        super().__init__()
        self._create = create
        self._transports = transports
        self._tasks = tasks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._transports.add(self._transport)
        self._tasks.spawn(self._hand_over())

    def connection_lost(self, exc: Exception | None) -> None:
        self._transports.discard(self._transport)

    async def _hand_over(self) -> None:
        try:
            await load_module(_CONNECTION_MODULE)
        except BaseException:
            self._transport.abort()
            raise
        if self._transport in self._transports and not self._transport.is_closing():
            self._transports.remove(self._transport)
            protocol = self._create()
            self._transport.set_protocol(protocol)
            protocol.connection_made(self._transport)
            self.replay(protocol)


class GrpcServer:
    """Serves gRPC on any number of listeners, with as many connections as `quota` allows. `handlers` are by path."""

    def __init__(self, quota: ClientQuota, handlers: Mapping[str, StreamHandler]) -> None:
        self._handlers = handlers
        self._quota = quota
        self._budget = MemoryBudget(_MAX_REQUEST_BYTES)
        self._listeners = ListenerSet("gRPC TLS")
        self._transports: set[asyncio.Transport] = set()
        self._early_transports: set[asyncio.Transport] = set()
        self._tasks = BackgroundTasks()

    async def start(self, listeners: Sequence[Listener]) -> None:
        """Open the listeners. Raises `OSError`."""
        await self._listeners.open(listeners, self._accept, self._quota)

    def stop(self) -> None:
        """Close the listeners and all connections."""
        self._listeners.close()
        for transport in self._transports | self._early_transports:
            transport.abort()

    def _accept(self) -> asyncio.Protocol:
        # HTTP/2 is loaded with the first connection, so that an open port does not delay the start.
        if not is_loaded(_CONNECTION_MODULE):
            return _EarlyConnection(self._accept, self._early_transports, self._tasks)
        from .connection import GrpcConnection

        return GrpcConnection(self._transports, self._quota, self._budget, self._handlers)
