"""Barriers for linearizable reads (ReadIndex in the Raft thesis, section 6.4).

A read waits until a quorum has confirmed that this server leads, and until all entries committed by then are applied.
"""

import asyncio
from collections.abc import Callable

from discovery.base.errors import NoLeader
from discovery.base.identifiers import RaftIndex, ServerId
from discovery.raft.core import Raft, Ready, Role
from discovery.raft.errors import NotLeader
from discovery.tasks import runtime
from discovery.telemetry import Metrics

from .proposals import fail_future

Barrier = asyncio.Future[None]


class ReadBarriers:
    """Barriers (futures) on which consistent reads wait until a quorum has confirmed the leader.

    Reads that start in the same loop iteration share one barrier, and thus one round of heartbeats.
    """

    def __init__(self, raft: Raft, metrics: Metrics, schedule: Callable[[], None]) -> None:
        self._raft = raft
        self._schedule = schedule
        self._loop = asyncio.get_running_loop()
        self.is_stopped = False
        self._is_behind = False
        """Whether this leader has told followers to apply entries that it has not applied itself yet."""
        self._metrics = metrics
        self._next: Barrier | None = None
        self._unconfirmed: dict[int, Barrier] = {}
        self._confirmed: list[tuple[int, Barrier]] = []

    @property
    def oldest_round(self) -> int | None:
        """Number of the oldest round that waits for a quorum."""
        return next(iter(self._unconfirmed), None)

    def has_valid_lease(self) -> bool:
        """Return whether this server is a leader that may answer reads without first confirming its leadership with a quorum.

        Such a leader is always ready. The result is False while followers may have applied entries that this leader has not.
        A follower may already have shown those entries to a consistent read, and the leader must not return older data.
        """
        return not (self.is_stopped or self._is_behind) and self._raft.has_valid_lease(runtime.monotonic())

    def confirm_leadership(self) -> Barrier:
        """Return a future that resolves when the state is recent enough for a linearizable read.

        A quorum has then confirmed that this server led after the call, and all entries committed by then are applied. The call
        or the future raises `NoLeader`.
        """
        if self._raft.role is not Role.LEADER or self.is_stopped:
            raise NoLeader
        if self._next is None:
            self._next = self._loop.create_future()
        self._schedule()
        return asyncio.shield(self._next)

    async def confirm_follower_read(self, follower: ServerId, term: int) -> RaftIndex:
        """Return the log index that a follower must have applied before it answers a consistent read. Raises `NoLeader`.

        The index includes all writes that ended before the follower sent its request. `term` is the follower's term.
        """
        index = None if self.is_stopped else self._raft.confirm_follower_read(follower, term)
        progress = self._raft.progress.get(follower)
        # A heartbeat round also sends the commit index, for which the follower would otherwise have to wait.
        if index is None or progress is None or index > min(self._raft.applied_index, progress.sent_commit):
            await self.confirm_leadership()
        return RaftIndex(self._raft.applied_index)

    async def wait_until_applied(self, index: int) -> None:
        """Wait until the entry at `index` is applied. Raises `NoLeader` if the replica stops or installs a snapshot."""
        if self._raft.applied_index < index:
            barrier: Barrier = self._loop.create_future()
            self._confirmed.append((index, barrier))
            await barrier

    def start_round(self) -> None:
        """Start a round of heartbeats for the reads that joined since the last call."""
        barrier = self._next
        self._next = None
        if barrier is None:
            return
        try:
            self._unconfirmed[self._raft.read_index(runtime.monotonic())] = barrier
        except NotLeader:
            fail_future(barrier, NoLeader())
            return
        self._metrics.raft_verify_leader.inc()

    def process(self, ready: Ready) -> None:
        """Process Raft's results for the rounds of heartbeats.

        The barrier of a confirmed round now waits for its index to be applied. The barrier of a failed round gets `NoLeader`.
        """
        for token, index in ready.reads:
            barrier = self._unconfirmed.pop(token, None)
            if barrier is not None:
                self._confirmed.append((index, barrier))
        for token in ready.reads_failed:
            barrier = self._unconfirmed.pop(token, None)
            if barrier is not None:
                fail_future(barrier, NoLeader())

    def release_applied(self) -> None:
        """Resolve the confirmed barriers whose entries are all applied."""
        index = self._raft.applied_index
        self._is_behind = index < self._raft.announced_commit
        if not self._confirmed:
            return
        remaining = []
        for needed, barrier in self._confirmed:
            if needed > index and not barrier.done():
                remaining.append((needed, barrier))
            elif not barrier.done():
                barrier.set_result(None)
        self._confirmed = remaining

    def fail(self) -> None:
        """Fail all barriers with `NoLeader`."""
        barriers = [*self._unconfirmed.values(), *(barrier for _, barrier in self._confirmed)]
        if self._next is not None:
            barriers.append(self._next)
        self._next = None
        self._unconfirmed = {}
        self._confirmed = []
        for barrier in barriers:
            fail_future(barrier, NoLeader())
