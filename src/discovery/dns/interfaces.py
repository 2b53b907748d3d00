"""Interfaces through which lookups read the catalog, and through which the listeners pass queries to the server."""

from collections.abc import Callable
from typing import Protocol

from discovery.model.rpc.delegate import Catalog


class DnsDelegate(Catalog, Protocol):
    """Part of `model.rpc.delegate.Delegate` that the DNS server uses."""

    def holds_lease(self) -> bool:
        """Return whether this server leads and holds the lease, so that a cached response may serve a default read."""


Send = Callable[[bytes], None]


class QueryHandler(Protocol):
    """Handler of DNS queries. Packets and responses are complete DNS messages, without the length prefix of TCP."""

    def find_cached_response(self, packet: bytes, client: str, now: float, *, tcp: bool) -> bytes | None:
        """Return the response to `packet` if it is cached. `now` is the time of the event loop."""

    def handle_query(self, packet: bytes, client: str, send: Send, *, tcp: bool) -> None:
        """Create the response to `packet`, and call `send` with it once. Empty bytes mean that the packet gets no response."""

    def record_dropped(self, reason: str) -> None:
        """Count and log a query or response that was lost."""
