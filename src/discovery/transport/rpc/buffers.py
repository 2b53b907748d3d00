"""Limits for the memory that the requests and the unsent replies of all RPC connections occupy."""

import logging
from collections import Counter
from collections.abc import Callable
from typing import Final

from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport.connection import Connection

MAX_CONNECTION_BYTES: Final = 64 << 20
MAX_TOTAL_BYTES: Final = 256 << 20

_MIN_SHARE: Final = 32
"""Divisor that protects small clients from being disconnected.

With 32, a client is not disconnected because of the total limit if it uses less than 1/32 of that limit.
"""

log = logging.getLogger(__name__)


class _Usage:
    """Sizes of the buffers of one connection, in bytes."""

    __slots__ = ("client", "replies", "requests")

    def __init__(self, client: str) -> None:
        self.client = client
        self.requests = 0
        self.replies = 0


class RpcBuffers:
    """Memory limits for the buffered requests and replies of all RPC connections.

    A connection whose requests exceed `max_connection` bytes is closed, unless it comes from a server. If all connections
    together exceed `max_total` bytes, the client (IP address) that uses the most memory loses its largest connection. Simply
    closing the largest connection overall would be unfair: a client could fill the memory with many small connections, and other
    clients would lose their connections.
    """

    def __init__(
        self,
        max_connection: int = MAX_CONNECTION_BYTES,
        max_total: int = MAX_TOTAL_BYTES,
        *,
        is_server: Callable[[str], bool] = lambda _host: False,
    ) -> None:
        self._is_server = is_server
        self._max_connection = max_connection
        self._max_total = max_total
        self._limited_log = RateLimitedLog(log)
        self._usages: dict[Connection, _Usage] = {}
        self._clients: Counter[str] = Counter()
        """Sizes of the buffers by client."""
        self.total = 0
        self._next_check = max_total
        """Total size above which the next search for a connection to close starts.

        It increases after a search without result, to save time.
        """

    def add_requests(self, connection: Connection, change: int) -> None:
        """Record that the unfinished requests of a connection need more memory, or less if `change` is negative."""
        usage = self._get_usage(connection)
        usage.requests += change
        self._add(connection, usage, change)
        if change > 0 and usage.requests > self._max_connection and not self._is_server(usage.client):
            self._close(connection, self._max_connection)

    def set_replies(self, connection: Connection, size: int) -> None:
        """Record the size of the replies that the client has not read yet."""
        usage = self._get_usage(connection)
        change = size - usage.replies
        usage.replies = size
        self._add(connection, usage, change)

    def _get_usage(self, connection: Connection) -> _Usage:
        usage = self._usages.get(connection)
        if usage is None:
            usage = self._usages[connection] = _Usage(connection.peer_host)
        return usage

    def _add(self, connection: Connection, usage: _Usage, change: int) -> None:
        self.total += change
        self._clients[usage.client] += change
        if not usage.requests and not usage.replies:
            del self._usages[connection]
        if not self._clients[usage.client]:
            del self._clients[usage.client]
        if self.total <= self._max_total:
            self._next_check = self._max_total
        elif self.total > self._next_check and change > 0:
            self._close_largest()

    def _close_largest(self) -> None:
        client, size = self._clients.most_common(1)[0]
        open_connections = [each for each, usage in self._usages.items() if usage.client == client and not each.closing]
        if size < self._max_total // _MIN_SHARE or not open_connections:
            self._next_check = self.total + self._max_total // _MIN_SHARE
            return
        self._close(max(open_connections, key=self._size_of), self._max_total)

    def _size_of(self, connection: Connection) -> int:
        usage = self._usages[connection]
        return usage.requests + usage.replies

    def _close(self, connection: Connection, limit: int) -> None:
        if not connection.closing:
            self._limited_log.warning(
                "closing connection, its RPC requests and unread replies need too much memory",
                peer=connection.peer,
                bytes=self._size_of(connection),
                limit_bytes=limit,
            )
            connection.transport.abort()
