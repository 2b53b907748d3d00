"""Barriers for linearizable reads (ReadIndex in the Raft thesis, section 6.4).

A read waits until a quorum has confirmed that this server leads, and until all entries committed by then are applied.
"""

import asyncio

from discovery.base.errors import NoLeader
from discovery.raft.core import Raft, Ready
from discovery.raft.errors import NotLeader
from discovery.tasks import runtime
from discovery.telemetry import Metrics

from .proposals import fail_future

Barrier = asyncio.Future[None]


class ReadBarriers:
    """Barriers (futures) on which consistent reads wait until a quorum has confirmed the leader.

    Reads that start in the same loop iteration share one barrier, and thus one round of heartbeats.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, metrics: Metrics) -> None:
        self._loop = loop
        self._metrics = metrics
        self._next: Barrier | None = None
        self._unconfirmed: dict[int, Barrier] = {}
        self._confirmed: list[tuple[int, Barrier]] = []

    @property
    def oldest_round(self) -> int | None:
        """Number of the oldest round that waits for a quorum."""
        return next(iter(self._unconfirmed), None)

    def join(self) -> Barrier:
        """Return a future that resolves when the state may be read. It fails with `NoLeader`."""
        if self._next is None:
            self._next = self._loop.create_future()
        return self._next

    def add_confirmed(self, index: int) -> Barrier:
        """Return a future that resolves when this follower has applied `index`, which the leader has confirmed for its reads."""
        barrier: Barrier = self._loop.create_future()
        self._confirmed.append((index, barrier))
        return barrier

    def start_round(self, raft: Raft) -> None:
        """Start a round of heartbeats for the reads that joined since the last call."""
        barrier = self._next
        self._next = None
        if barrier is None:
            return
        try:
            self._unconfirmed[raft.read_index(runtime.monotonic())] = barrier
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

    def applied_to(self, index: int) -> None:
        """Resolve the confirmed barriers whose entries are all applied."""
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
