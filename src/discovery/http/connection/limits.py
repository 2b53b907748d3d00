"""Limits on the number of HTTP connections, and on their memory."""

import logging
from typing import Final, Protocol

from discovery.base.limits import ClientQuota, MemoryBudget
from discovery.tasks import OrderedSet
from discovery.telemetry import Counter
from discovery.telemetry.rate_limited_log import RateLimitedLog

_limited_log = RateLimitedLog(logging.getLogger(__name__))

_MAX_EXCESS: Final = 100
"""Maximum number of excess connections per client address that stay open to receive a 429. Further ones are closed at once."""


class CountedConnection(Protocol):
    remote: str
    idle_since: float

    def close_if_idle(self) -> bool: ...


class ConnectionLimits:
    """Limits that the connections of all listeners share. `exceeded` is the metric of connections refused for being too many."""

    def __init__(self, exceeded: Counter) -> None:
        self._exceeded = exceeded
        self.quota = ClientQuota()
        self.budget = MemoryBudget()
        self._admitted: dict[str, OrderedSet[CountedConnection]] = {}
        """Connections that count towards `quota`, by client address."""
        self._excess_quota = ClientQuota(per_client=_MAX_EXCESS)
        self._excess: set[CountedConnection] = set()

    def admit(self, connection: CountedConnection) -> bool:
        """Count `connection` towards its client's quota. Return False if the quota is full."""
        if not self.quota.acquire(connection.remote):
            return False
        if connection in self._excess:
            self.release(connection)
        self._admitted.setdefault(connection.remote, OrderedSet()).add(connection)
        return True

    def add_excess(self, connection: CountedConnection) -> bool:
        """Let `connection` stay open although it is not admitted. Return False if its client has too many such connections."""
        if self._excess_quota.acquire(connection.remote):
            self._excess.add(connection)
        return connection in self._excess

    def replace_idle(self, connection: CountedConnection) -> bool:
        """Make room by closing the client's connection that has been idle longest. Return whether `connection` is admitted.

        All applications on a host share one address, so one that leaks connections would otherwise lock out the others.
        """
        candidates = iter(sorted(self._admitted.get(connection.remote, ()), key=lambda other: other.idle_since))
        # It takes more than one round only if a reload has lowered the limit.
        while not self.admit(connection):
            closed = next((other for other in candidates if other.close_if_idle()), None)
            if closed is None:
                self._exceeded.inc()
                return False
            _limited_log.warning(
                "closing idle HTTP connection at the connection limit; fix the client's leak or raise the limit",
                client=connection.remote,
                setting="limits.http_max_conns_per_client",
            )
            self.release(closed)
        return True

    def release(self, connection: CountedConnection) -> None:
        """Stop counting `connection`. A second call has no effect."""
        remote = connection.remote
        if connection in self._excess:
            self._excess.remove(connection)
            self._excess_quota.release(remote)
        elif connection in self._admitted.get(remote, ()):
            self.quota.release(remote)
            self._admitted[remote].discard(connection)
            if not self._admitted[remote]:
                del self._admitted[remote]
