"""Limit for the HTTP connections of one client address (`limits.http_max_conns_per_client`).

A connection that has carried a blocking query does not count, because one application's watches would lock out the others on its
host. The budget for requests bounds these connections (`tasks/request_budget.py`).

A connection counts only from its first request. Before that, it must not be closed to admit another one, because HTTP clients
retry a failed request only on a reused connection.

A watch begins with a request that does not block, so an application that starts thousands of watches exceeds the limit for a
moment. Its excess connections wait until others have become watches, have closed or are idle.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Iterator
from contextvars import Context
from typing import Final, Protocol

from discovery.base.limits import ClientQuota
from discovery.tasks import OrderedSet
from discovery.telemetry import Counter
from discovery.telemetry.rate_limited_log import RateLimitedLog

_limited_log = RateLimitedLog(logging.getLogger(__name__))

_IDLE_SECONDS: Final = 0.1
"""Time after a response from which a connection may be closed for a new one. Its client may be about to send the next request."""
PATIENCE_SECONDS = 1.0
"""Time without a free place after which any idle connection is closed. After twice that, the waiting ones get status 429."""
_LEAKED_SECONDS: Final = 60.0


class CountedConnection(Protocol):
    remote: str
    idle_since: float

    def close_if_idle(self) -> bool: ...

    def end_wait(self, *, is_admitted: bool) -> None: ...


class _Queue:
    """Connections of one address whose first request waits for a place."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.connections: deque[CountedConnection] = deque()
        self.progress_at = loop.time()
        self.takes_newest = False
        self.timer: asyncio.TimerHandle | None = None
        """Call of `_serve` for the next deadline. It is None while a call is running or about to run."""


class ConnectionLimits:
    """Limit that the connections of all listeners share. `exceeded` is the metric of connections refused for being too many."""

    def __init__(self, exceeded: Counter) -> None:
        self._exceeded = exceeded
        self.quota = ClientQuota()
        self._admitted: dict[str, OrderedSet[CountedConnection]] = {}
        """Connections that count towards `quota`, by client address."""
        self._queues: dict[str, _Queue] = {}

    def admit(self, connection: CountedConnection) -> bool:
        """Count a new connection towards its client's quota. Return False if the quota is full, or others wait for it."""
        return connection.remote not in self._queues and self._add(connection)

    def _add(self, connection: CountedConnection) -> bool:
        if not self.quota.acquire(connection.remote):
            return False
        self._admitted.setdefault(connection.remote, OrderedSet()).add(connection)
        return True

    def release(self, connection: CountedConnection) -> None:
        """Stop counting `connection`. A second call has no effect."""
        remote = connection.remote
        if connection in self._admitted.get(remote, ()):
            self.quota.release(remote)
            self._admitted[remote].discard(connection)
            if not self._admitted[remote]:
                del self._admitted[remote]
            if (queue := self._queues.get(remote)) is not None and queue.timer is not None:
                queue.timer.cancel()
                queue.timer = None
                queue.loop.call_soon(self._serve, remote, context=Context())

    def enqueue(self, connection: CountedConnection) -> None:
        """Let a connection that `admit` has refused wait for a place. Its `end_wait` is called later, even if it has closed."""
        loop = asyncio.get_running_loop()
        if connection.remote not in self._queues:
            self._queues[connection.remote] = _Queue(loop)
            loop.call_soon(self._serve, connection.remote, context=Context())
        self._queues[connection.remote].connections.append(connection)

    def _serve(self, remote: str, due_at: float = -math.inf) -> None:
        """Admit or reject waiting connections. This runs when a place is released, and when a deadline has come."""
        loop = asyncio.get_running_loop()
        # A timer may fire slightly early.
        now = max(loop.time(), due_at)
        queue = self._queues[remote]
        queue.timer = None
        waiting = queue.connections
        is_stalled = now >= queue.progress_at + PATIENCE_SECONDS
        # All applications on a host share one address, so one that leaks connections would otherwise lock out the others.
        admitted = sorted(self._admitted.get(remote, ()), key=lambda each: each.idle_since)
        idle = (each for each in admitted if is_stalled or now >= each.idle_since + _IDLE_SECONDS)
        for _ in range(len(waiting)):
            # Taking both ends in turn serves a heartbeat that arrives after a burst, and still lets no request wait forever.
            end = -1 if queue.takes_newest else 0
            connection = waiting[end]
            if not self._add_or_replace_idle(connection, idle, now):
                break
            del waiting[end]
            queue.takes_newest = not queue.takes_newest
            queue.progress_at = now
            connection.end_wait(is_admitted=True)
        if now >= queue.progress_at + 2 * PATIENCE_SECONDS:
            while waiting:
                self._exceeded.inc()
                waiting.popleft().end_wait(is_admitted=False)
        if waiting:
            deadlines = [queue.progress_at + PATIENCE_SECONDS, queue.progress_at + 2 * PATIENCE_SECONDS]
            # A connection that is busy now cannot be idle sooner than this, so the end of a request need not be reported.
            deadlines += [now + _IDLE_SECONDS, *(each.idle_since + _IDLE_SECONDS for each in admitted)]
            due_at = min(each for each in deadlines if each > now)
            queue.timer = loop.call_at(due_at, self._serve, remote, due_at)
        else:
            del self._queues[remote]

    def _add_or_replace_idle(self, connection: CountedConnection, idle: Iterator[CountedConnection], now: float) -> bool:
        """Admit `connection`, and close the next of the `idle` ones if necessary. Return whether that has worked."""
        # It takes more than one round only if a reload has lowered the limit.
        while not self._add(connection):
            closed = next((other for other in idle if other.close_if_idle()), None)
            if closed is None:
                return False
            if now - closed.idle_since > _LEAKED_SECONDS:
                _limited_log.warning(
                    "closing idle HTTP connection at the connection limit; fix the client's leak or raise the limit",
                    client=connection.remote,
                    setting="limits.http_max_conns_per_client",
                )
            self.release(closed)
        return True
