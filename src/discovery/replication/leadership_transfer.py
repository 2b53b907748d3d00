"""Transfer of leadership away from a server with a nearly full or slow disk, low memory, or a network fault (`network_watch.py`).

Followers describe their state in their replies to heartbeats, and the leader compares it with its own. Leadership does not
move back and forth, because a successor must meet stricter limits than those at which a leader steps down.

The same report has the follower's condition (`condition.py`), from which the leader judges the follower's health.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime
from enum import Enum
from typing import Final, NamedTuple

from msgspec.structs import replace

from discovery.base.backoff import Backoff
from discovery.base.errors import NoLeader, RequestFailed
from discovery.base.identifiers import ServerId
from discovery.raft.core import Raft
from discovery.raft.messages import DiskReport
from discovery.raft.quorum import majority
from discovery.state.growth import Watermark
from discovery.tasks import runtime
from discovery.telemetry import fields

from .condition import Condition
from .disk_space import DiskSpace
from .memory import AMPLE_PERCENT, MemoryMonitor

_CHECK_SECONDS: Final = 1.0
_SLOW_SECONDS: Final = 0.1
"""A disk whose writes take less than this time never counts as slow, however fast the other disks are."""
_SLOW_FACTOR: Final = 5
_PERIODS: Final = 10
"""Number of recent measuring periods from which a disk's speed is estimated.

A period lasts at least `_CHECK_SECONDS`, and contains at least one write.
"""
_OUTLIERS: Final = 2
_WRITE_BYTES: Final = 256 << 10
"""Size above which a write counts as several writes, so that a busy leader's large writes do not make its disk look slow."""
_LAG_FACTOR: Final = 10
"""Factor by which the duration of writes must exceed the event loop's lag before the disk is blamed for that duration.

If the event loop lags too, the writes may just have waited for the CPU or the interpreter lock.
"""
_IDLE_SECONDS: Final = 600.0
"""Time without a write after which a disk no longer counts as slow. It may have been replaced or relieved since."""
_RETRY_SECONDS: Final = 60.0
"""Time for which a server is not chosen again after a transfer of leadership to it has failed. Each attempt pauses writes."""
_CATCH_UP_SECONDS: Final = 5.0
"""Time for which a follower must be catching up before it reports that to the leader.

Without the delay, every restart would make the follower unhealthy for a moment.
"""
_BUSY_SECONDS: Final = 0.1
"""Lag of the event loop from which a leader's load may explain why its pings time out. The load would follow the leadership."""
_CALM_CHECKS: Final = 3
"""Number of consecutive checks without such a lag, after which the network is blamed."""
_MAX_REST_SECONDS: Final = 3600.0


class Cause(Enum):
    """Reason for a transfer. The value is its log message."""

    FULL_DISK = "transferring leadership, the disk is nearly full; free disk space"
    SLOW_DISK = "transferring leadership, the disk is much slower than those of the other servers; check it and its other users"
    LOW_MEMORY = "transferring leadership, this server has much less free memory than the others; give it more"
    NO_GOSSIP = (
        "transferring leadership, gossip does not reach the other servers; "
        "check this server's gossip key, and its firewall for the LAN gossip port (UDP and TCP)"
    )
    NO_CALLS = (
        "transferring leadership, a follower can call other servers but not this one; "
        "check this server's MTU, and its firewall for the server port"
    )


class WriteTimes:
    """Lower and upper estimate of the time that the disk needs for one write of the log, in seconds."""

    def __init__(self) -> None:
        self._lower: deque[float] = deque(maxlen=_PERIODS)
        self._upper: deque[float] = deque(maxlen=_PERIODS)
        self._period_end = -math.inf
        self._count = 0
        self._units = 0.0
        self._seconds = 0.0
        self._lag = 0.0

    def record(self, size: int, *, started: float, written: float, now: float) -> None:
        """Record a write of `size` bytes.

        It ran in a thread from `started` to `written`, and the event loop noticed its end `now`.
        """
        self._count += 1
        self._units += max(1.0, size / _WRITE_BYTES)
        self._seconds += written - started
        self._lag += now - written
        if now >= self._period_end:
            self._lower.append(self._seconds / self._units if self._seconds > _LAG_FACTOR * self._lag else 0.0)
            self._upper.append(self._seconds / self._count)
            self._period_end = now + _CHECK_SECONDS
            self._count = 0
            self._units = 0.0
            self._seconds = 0.0
            self._lag = 0.0

    def expire(self, now: float) -> None:
        if now >= self._period_end + _IDLE_SECONDS:
            self._lower.clear()

    @property
    def at_least(self) -> float:
        """Lower estimate of the write time: the disk was at least this slow in almost all recent periods.

        0 without enough data.
        """
        return sorted(self._lower)[_OUTLIERS] if len(self._lower) == _PERIODS else 0.0

    @property
    def is_slow(self) -> bool:
        return self.at_least >= _SLOW_SECONDS

    @property
    def at_most(self) -> float | None:
        """Upper estimate of the write time: the disk was at least this fast in almost all recent periods.

        None before any write.
        """
        return sorted(self._upper)[-1 - _OUTLIERS] if len(self._upper) == _PERIODS else max(self._upper, default=None)


class Follower(NamedTuple):
    """Candidate for taking over the leadership: a voter that replies and is up to date. `round_trip` is in seconds."""

    id: ServerId
    disk: DiskReport
    round_trip: float

    @property
    def write_seconds(self) -> float:
        return math.inf if self.disk.max_write_seconds is None else self.disk.max_write_seconds


class Problem(NamedTuple):
    """Reason why the state of a follower is not current, and the time at which that began by the follower's clock."""

    reason: str
    since: datetime


def choose_successor(followers: Sequence[Follower], *, voters: int, is_low: bool, write_seconds: float) -> ServerId | None:
    """Return the follower that should take over because the leader's disk is nearly full or slow, or None.

    `is_low` and `write_seconds` describe the leader's disk.
    """
    if is_low:
        able = [each for each in followers if each.disk.can_lead]
    else:
        faster = [each for each in followers if _SLOW_FACTOR * each.write_seconds + each.round_trip < write_seconds]
        # Otherwise each commit would still wait for a slow disk or a distant server.
        is_useful = write_seconds >= _SLOW_SECONDS and len(faster) >= majority(voters)
        able = [each for each in faster if is_useful and each.disk.can_lead and not each.disk.is_resting]
    best = min(able, key=lambda each: each.write_seconds + each.round_trip, default=None)
    return best.id if best else None


def choose_successor_with_memory(followers: Sequence[Follower], *, voters: int) -> ServerId | None:
    """Return the follower that should take over because the leader is short of memory, or None."""
    ample = [each for each in followers if each.disk.memory_percent < AMPLE_PERCENT]
    # Otherwise the successor would need this server for its quorum, and reject the same writes.
    able = [each for each in ample if len(ample) >= majority(voters) and each.disk.can_lead and not each.disk.is_resting]
    best = min(able, key=lambda each: each.disk.memory_percent, default=None)
    return best.id if best else None


def choose_connected_successor(followers: Sequence[Follower], *, has_lost_gossip: bool) -> ServerId | None:
    """Return the follower that should take over because of a fault in the leader's network, or None."""
    if has_lost_gossip:
        better = {each.id for each in followers if each.disk.has_gossip}
    else:
        better = {server_id for each in followers for server_id in each.disk.better_leaders}
    able = [each for each in followers if each.id in better and each.disk.can_lead and not each.disk.is_resting]
    best = min(able, key=lambda each: each.write_seconds + each.round_trip, default=None)
    return best.id if best else None


class Handover:
    """Reports the state of one replica, and hands over its leadership if another voter has a better disk or network.

    `find_condition` returns the replica's condition, and the Unix time at which it began. `may_lead` returns whether this server
    meets all other requirements for a leader.
    """

    def __init__(
        self,
        raft: Raft,
        space: DiskSpace,
        memory: MemoryMonitor,
        find_condition: Callable[[], tuple[Condition, float]],
        may_lead: Callable[[], bool],
        log: logging.Logger,
    ) -> None:
        self._find_condition = find_condition
        self._raft = raft
        self._space = space
        self._memory = memory
        self._may_lead = may_lead
        self._log = log
        self._contact_seconds = raft.options.timings().lease_timeout
        self.write_times = WriteTimes()
        self.has_gossip: bool | None = None
        self.better_leaders: tuple[ServerId, ...] = ()
        """Results of `NetworkWatch`, as described in `DiskReport`."""
        self._calm_checks = 0
        self._earlier_commit = self._checked_commit = 0
        """Commit indexes at the last two checks.

        A distant follower may be missing the later index only because of its round trip. A follower that is missing the earlier
        one is behind.
        """
        self._failed_at: dict[ServerId, float] = {}
        self._rest = Backoff(first_seconds=60.0, max_seconds=_MAX_REST_SECONDS)
        self._rest_end = -math.inf
        raft.disk = DiskReport()

    async def run(self, transfer: Callable[[ServerId], Awaitable[None]]) -> None:
        """Report and compare until the task is cancelled. `transfer` is `Replica.transfer_leadership`."""
        times = self.write_times
        while True:
            due = runtime.monotonic() + _CHECK_SECONDS
            await asyncio.sleep(_CHECK_SECONDS)
            now = runtime.monotonic()
            # A new leader starts at zero, because the first reports that it gets are about its predecessor.
            is_calm = self._raft.leader_id == self._raft.server_id and now - due < _BUSY_SECONDS
            self._calm_checks = self._calm_checks + 1 if is_calm else 0
            self._earlier_commit = self._checked_commit
            self._checked_commit = self._raft.commit_index
            times.expire(now)
            if successor := self.find_successor():
                await self._leave(successor, Cause.FULL_DISK if self._space.is_low else Cause.SLOW_DISK, transfer)
            elif successor := self.find_successor_with_memory():
                await self._leave(successor, Cause.LOW_MEMORY, transfer)
            elif successor := self._find_connected_successor():
                await self._leave(successor, Cause.NO_GOSSIP if self.has_gossip is False else Cause.NO_CALLS, transfer)
            self._raft.disk = self._build_report()

    def report_memory(self) -> None:
        """Report a new level of memory at once, because fast writers can pass a watermark between two checks."""
        if (report := self._raft.disk) is not None and report.memory_percent != self._memory.percent:
            self._raft.disk = replace(report, memory_percent=self._memory.percent)

    def _build_report(self) -> DiskReport:
        (condition, since) = self._find_condition()
        times = self.write_times
        can_lead = condition is Condition.CURRENT and self._space.is_ample and self._may_lead()
        report = DiskReport(
            can_lead,
            runtime.monotonic() < self._rest_end,
            times.at_most,
            times.at_least,
            has_gossip=self.has_gossip,
            better_leaders=self.better_leaders,
            memory_percent=self._memory.percent,
        )
        if condition.is_frozen or (condition is Condition.CATCHING_UP and runtime.time() - since >= _CATCH_UP_SECONDS):
            return replace(report, condition=condition.name, since=int(since))
        return report

    def find_problem(self, server_id: ServerId) -> Problem | None:
        """Return a follower's reported reason why its state is not up to date, or None. Only the leader has such reports."""
        progress = self._raft.progress.get(server_id)
        if progress is None or (disk := progress.disk) is None or not disk.condition:
            return None
        # A later release may have further conditions.
        condition = Condition.__members__.get(disk.condition)
        return Problem(condition.reason if condition else "its log has the reason", datetime.fromtimestamp(disk.since, UTC))

    def find_successor(self) -> ServerId | None:
        """Return the voter to which this leader is about to transfer its leadership because of its disk, or None."""
        if not (followers := self._list_candidates()):
            return None
        voters = len(self._raft.configuration.voters())
        return choose_successor(followers, voters=voters, is_low=self._space.is_low, write_seconds=self.write_times.at_least)

    def find_successor_with_memory(self) -> ServerId | None:
        """Return the voter to which this leader is about to transfer its leadership because of its memory, or None."""
        if self._memory.percent < Watermark.DATA:
            return None
        return choose_successor_with_memory(self._list_candidates(), voters=len(self._raft.configuration.voters()))

    def _find_connected_successor(self) -> ServerId | None:
        has_lost_gossip = self.has_gossip is False
        if not has_lost_gossip and self._calm_checks < _CALM_CHECKS:
            return None
        return choose_connected_successor(self._list_candidates(), has_lost_gossip=has_lost_gossip)

    def _list_candidates(self) -> list[Follower]:
        raft = self._raft
        now = runtime.monotonic()
        # With a full disk, the replica has begun a transfer already.
        if not raft.has_committed_in_term() or self._space.is_full:
            return []
        voters = raft.configuration.voters()
        return [
            Follower(peer, progress.disk or DiskReport(), progress.window.round_trip)
            for peer, progress in raft.progress.items()
            if peer in voters and progress.acked_round and now - progress.last_contact <= self._contact_seconds
            if progress.counted_match >= max(1, self._earlier_commit)
            if now - self._failed_at.get(peer, -math.inf) >= _RETRY_SECONDS
            # A successor without gossip would do more harm than any other fault of this leader.
            if self.has_gossip is False or progress.disk is None or progress.disk.has_gossip is not False
        ]

    def would_keep_leadership(self, server_id: ServerId) -> bool:
        """Return whether a follower's disk is good enough that the follower would not give the leadership away again.

        Callers check this before an optional transfer, such as one that balances the leaders among the servers.
        """
        progress = self._raft.progress.get(server_id)
        if progress is None or (disk := progress.disk) is None or disk.is_resting or not disk.can_lead:
            return False
        if disk.memory_percent >= Watermark.DATA:
            return False
        return disk.min_write_seconds < max(_SLOW_SECONDS / 2, 2 * (self.write_times.at_most or 0.0))

    async def _leave(self, successor: ServerId, cause: Cause, transfer: Callable[[ServerId], Awaitable[None]]) -> None:
        # The successor must not receive the earlier report.
        self._raft.disk = DiskReport(memory_percent=self._memory.percent)
        details = {"write_ms": round(self.write_times.at_least * 1000)} if cause is Cause.SLOW_DISK else {}
        self._log.warning(cause.value, extra=fields(to=successor, **details))
        try:
            await transfer(successor)
        except (NoLeader, RequestFailed) as error:
            self._failed_at[successor] = runtime.monotonic()
            values = fields(to=successor, error=error, retry_seconds=_RETRY_SECONDS)
            self._log.warning("failed to transfer leadership, will retry", extra=values)
            return
        # A fault may follow the leadership. Then each round through the servers takes twice as long as the last.
        if runtime.monotonic() >= self._rest_end + _MAX_REST_SECONDS:
            self._rest.reset()
        self._rest_end = runtime.monotonic() + self._rest.advance()
