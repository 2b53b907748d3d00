"""Changes of a Raft group's leader, as one replica sees them: callbacks, waiting tasks, logs and metrics."""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from discovery.base.errors import NoLeader
from discovery.raft.core import Raft, Role
from discovery.tasks import OrderedSet, runtime
from discovery.telemetry import Metrics, fields


class Leadership:
    """Observer of Raft's role, term and leader. `on_changed` is called when any of them changes.

    `on_acquired` is called when this replica is a ready leader. `on_lost` is called when it stops leading, ready or not.
    """

    def __init__(
        self,
        raft: Raft,
        metrics: Metrics,
        log: logging.Logger,
        *,
        on_changed: Callable[[], None],
        on_acquired: Callable[[], None],
        on_lost: Callable[[], None],
    ) -> None:
        self._raft = raft
        self._metrics = metrics
        self._log = log
        self._on_changed = on_changed
        self._on_acquired = on_acquired
        self._on_lost = on_lost
        self._last = (raft.role, raft.term, raft.leader_id)
        self._counted_campaigns = 0
        self._is_serving = False
        self._served_until = runtime.monotonic()
        """Monotonic time at which this replica started, or last stopped serving as the leader."""
        self._waiters: list[asyncio.Future[None]] = []
        self._leader_calls: OrderedSet[asyncio.Timeout] = OrderedSet()

    def has_changed(self) -> bool:
        """Return whether `update` has a change to report."""
        return self._last != (self._raft.role, self._raft.term, self._raft.leader_id)

    def measure_leaderless_seconds(self) -> float:
        """Return the seconds since this server last heard from a leader or served as one. Winning an election is not enough."""
        return 0.0 if self._is_serving else runtime.monotonic() - max(self._raft.leader_contact, self._served_until)

    async def wait_for_change(self, timeout: float) -> None:
        """Wait until the known leader changes or this server becomes a ready leader, but at most `timeout` seconds."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.append(future)
        try:
            await asyncio.wait([future], timeout=timeout)
        finally:
            if future.cancel():
                self._waiters.remove(future)

    async def wait_for_leader_reply[T](self, call: Awaitable[T]) -> T:
        """Await a call to the leader that may be repeated. Cancel it and raise `NoLeader` when the known leader changes.

        A fixed time limit would be too short for a distant leader, or too long for one that has failed.
        """
        limit = asyncio.timeout(None)
        try:
            async with limit:
                self._leader_calls.add(limit)
                return await call
        except TimeoutError:
            raise NoLeader from None
        finally:
            self._leader_calls.discard(limit)

    def update(self, *, is_ready: bool) -> None:
        """Report what has changed. `is_ready` says whether this replica leads, and has applied all entries of earlier terms."""
        # A repeated pre-vote changes neither the role nor the term.
        while self._counted_campaigns < self._raft.campaigns:
            self._counted_campaigns += 1
            self._metrics.raft_state_candidate.inc()
        if self.has_changed():
            self._report_change()
        if is_ready and not self._is_serving:
            self._is_serving = True
            # The tasks of the leader write before the requests that have waited for it.
            self._on_acquired()
            self._wake_waiters()

    def _report_change(self) -> None:
        previous_role, previous_term, previous_leader = self._last
        self._last = (self._raft.role, self._raft.term, self._raft.leader_id)
        role, term, leader = self._last
        self._on_changed()
        if leader not in (None, previous_leader):
            self._metrics.raft_observer.record_new_leader()
        if previous_role is Role.LEADER and (role is not Role.LEADER or term != previous_term):
            self._log.info("cluster leadership lost")
            if self._is_serving:
                self._served_until = runtime.monotonic()
            self._is_serving = False
            self._on_lost()
        if role is not previous_role:
            self._count_role(role)
        if role is Role.LEADER and (role, term) != (previous_role, previous_term):
            self._metrics.raft_leader_elections.inc()
            self._log.info("cluster leadership acquired", extra=fields(term=term))
        if leader != previous_leader:
            # Tools that start a server wait for Consul's words.
            self._log.info(
                "New leader elected" if leader else "leader changed", extra=fields(leader=leader or "unknown", term=term)
            )
        while self._leader_calls:
            self._leader_calls.popitem()[0].reschedule(0)
        self._wake_waiters()

    def _wake_waiters(self) -> None:
        waiters = self._waiters
        self._waiters = []
        for future in waiters:
            if not future.done():
                future.set_result(None)

    def _count_role(self, role: Role) -> None:
        if role is Role.LEADER:
            self._metrics.raft_state_leader.inc()
        elif role is Role.FOLLOWER:
            self._metrics.raft_state_follower.inc()
        elif role is Role.PRE_CANDIDATE:
            self._metrics.raft_heartbeat_timeout.inc()
