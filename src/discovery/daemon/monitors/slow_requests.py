"""Log of slow requests, with the time that each spent at the agent, the leader, its disk and the followers.

Requests carry no timing data, so fast ones cost nothing. The leader records when it had to wait. After a slow request, the agent
fetches these periods and compares them with the period of the request.
"""

import asyncio
import logging
from collections.abc import Iterable, Sequence
from typing import Final

from discovery.base.errors import DiscoveryError
from discovery.base.rate_limit import TokenBucket
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import Delegate
from discovery.model.rpc.requests import DelaysReply, Empty
from discovery.tasks import BackgroundTasks, Pauses, runtime
from discovery.telemetry import fields
from discovery.telemetry.delays import Delays, Period, SlowRequest

_log = logging.getLogger(__name__)

_COLLECTION_SECONDS: Final = 0.25
"""Time in which slow requests are collected, so that they share one call to the leader."""
_CALL_TIMEOUT_SECONDS: Final = 2.0
_EXPLAINED_BATCHES: Final = 5
_EXPLAINED_PER_SECOND: Final = 1 / 60
"""Rate of calls to the leader after the first `_EXPLAINED_BATCHES`. A slow leader makes the requests of all agents slow."""
_MAX_WAITING: Final = 250
"""Maximum number of slow requests that wait to be logged. An overloaded agent must not spend its time on logging."""


class SlowRequestLog:
    """Log of slow requests. `loop_delays` has the periods in which the event loop of this agent was blocked."""

    def __init__(self, delegate: Delegate, loop_delays: Delays, tasks: BackgroundTasks) -> None:
        self._delegate = delegate
        self._loop_delays = loop_delays
        self._tasks = tasks
        self._waiting: list[tuple[SlowRequest, float]] = []
        """Slow requests that have not been logged yet, each with the time at which it ended."""
        self._suppressed = 0
        self._calls = TokenBucket(_EXPLAINED_PER_SECOND, _EXPLAINED_BATCHES, runtime.monotonic())

    def report(self, request: SlowRequest) -> None:
        """Log a request soon, without delaying its response."""
        if not self._waiting:
            self._tasks.spawn(self._write_lines())
        if len(self._waiting) < _MAX_WAITING:
            self._waiting.append((request, runtime.monotonic()))
        else:
            self._suppressed += 1

    async def _write_lines(self) -> None:
        await asyncio.sleep(_COLLECTION_SECONDS)
        waiting = self._waiting
        self._waiting = []
        suppressed = self._suppressed
        self._suppressed = 0
        needs_leader = any(request.kind != "other" for request, _ in waiting)
        leader = await self._fetch_delays() if needs_leader and self._calls.try_acquire(runtime.monotonic()) else None
        now = runtime.monotonic()
        pauses = Pauses()
        blocked = self._loop_delays.relative_to(now)
        for request, ended in waiting:
            parts = split_duration(request, ended - now, blocked, leader)
            times = {f"{name}_ms": round(seconds * 1000) for name, seconds in parts.items()}
            _log.warning("slow request", extra=fields(**request.fields, **times))
            await pauses.pause_if_due()
        if suppressed:
            _log.warning("too many slow requests to log each", extra=fields(suppressed=suppressed))

    async def _fetch_delays(self) -> DelaysReply | None:
        """Fetch the recent periods in which the leader had to wait.

        Return None if the call fails, for example without a leader.
        """
        try:
            async with asyncio.timeout(_CALL_TIMEOUT_SECONDS):
                return await self._delegate.call(methods.STATUS_DELAYS, Empty())
        except (DiscoveryError, TimeoutError) as error:
            _log.debug("leader did not report its delays", extra=fields(error=error))
            return None


def split_duration(request: SlowRequest, end: float, blocked: Sequence[Period], leader: DelaysReply | None) -> dict[str, float]:
    """Return the duration of a request, and how much of it each cause of delay explains, in seconds.

    `blocked` has the periods in which this agent's event loop was blocked.
    """
    # Handlers call the servers after they have received and checked the request.
    call = (end - request.server_seconds, end)
    servers = _measure([call], without=blocked)
    parts = {"total": request.seconds, "agent": request.seconds - servers}
    if leader is None or request.kind == "other":
        return parts | {"servers": servers}
    is_write = request.kind == "write"
    # A blocked leader notices late that its disk or a follower has finished.
    disk = min(servers, _measure(_clip(leader.disk, call), without=leader.loop)) if is_write else 0.0
    quorum = leader.replication if is_write else leader.confirmation
    followers = min(servers - disk, _measure(_clip(quorum, call), without=leader.loop))
    return parts | {"leader": servers - disk - followers, "disk": disk, "followers": followers}


def _clip(periods: Iterable[Period], limits: Period) -> list[Period]:
    """Return the parts of `periods` that are within `limits`."""
    first, last = limits
    return [(max(start, first), min(end, last)) for start, end in periods if start < last and end > first]


def _measure(periods: Sequence[Period], *, without: Sequence[Period]) -> float:
    """Return the seconds that are in `periods`, but not in `without`."""
    excluded = sum(end - start for period in periods for start, end in _clip(without, period))
    return max(0.0, sum(end - start for start, end in periods) - excluded)
