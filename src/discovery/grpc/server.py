"""Listeners of the gRPC interface, and the limit for their connections."""

import asyncio
from collections.abc import Sequence

from discovery.listeners.listener_set import ListenerSet
from discovery.listeners.options import Listener


class GrpcServer:
    """Serves gRPC on any number of listeners, with at most `max_connections` open connections."""

    def __init__(self, max_connections: int) -> None:
        self._max_connections = max_connections
        self._listeners = ListenerSet("gRPC TLS")
        self._transports: set[asyncio.Transport] = set()

    async def start(self, listeners: Sequence[Listener]) -> None:
        """Open the listeners. Raises `OSError`."""
        await self._listeners.open(listeners, self._accept)

    def stop(self) -> None:
        """Close the listeners and all connections."""
        self._listeners.close()
        for transport in list(self._transports):
            transport.abort()

    def _accept(self) -> asyncio.Protocol:
        # HTTP/2 is loaded with the first connection, so that an open port does not delay the start.
        from .connection import GrpcConnection

        return GrpcConnection(self._transports, self._max_connections)
