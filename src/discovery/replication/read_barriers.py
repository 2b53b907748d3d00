"""Barriers for linearizable reads (ReadIndex in the Raft thesis, section 6.4).

A read waits until a quorum has confirmed that this server leads, and until all entries committed by then are applied. A read
`for_catalog` gets only a `CatalogState`. For it, an entry that changes only keys counts as applied as soon as it has begun.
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
        self._is_catalog_behind = False
        self._metrics = metrics
        self._next: dict[bool, Barrier] = {}
        """Barriers of the next round, by the value of `for_catalog`."""
        self._unconfirmed: dict[int, dict[bool, Barrier]] = {}
        self._confirmed: list[tuple[int, bool, Barrier]] = []

    @property
    def oldest_round(self) -> int | None:
        """Number of the oldest round that waits for a quorum."""
        return next(iter(self._unconfirmed), None)

    def has_valid_lease(self, *, for_catalog: bool = False) -> bool:
        """Return whether this server is a leader that may answer reads without first confirming its leadership with a quorum.

        Such a leader is always ready. The result is False while followers may have applied entries that this leader has not.
        A follower may already have shown those entries to a consistent read, and the leader must not return older data.
        """
        is_behind = self._is_catalog_behind if for_catalog else self._is_behind
        return not (self.is_stopped or is_behind) and self._raft.has_valid_lease(runtime.monotonic())

    def confirm_leadership(self, *, for_catalog: bool = False) -> Barrier:
        """Return a future that resolves when the state is recent enough for a linearizable read.

        A quorum has then confirmed that this server led after the call, and all entries committed by then are applied. The call
        or the future raises `NoLeader`.
        """
        if self._raft.role is not Role.LEADER or self.is_stopped:
            raise NoLeader
        if for_catalog not in self._next:
            self._next[for_catalog] = self._loop.create_future()
        self._schedule()
        return asyncio.shield(self._next[for_catalog])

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
            self._confirmed.append((index, False, barrier))
            await barrier

    def start_round(self) -> None:
        """Start a round of heartbeats for the reads that joined since the last call."""
        if not (barriers := self._next):
            return
        self._next = {}
        try:
            self._unconfirmed[self._raft.read_index(runtime.monotonic())] = barriers
        except NotLeader:
            for barrier in barriers.values():
                fail_future(barrier, NoLeader())
            return
        self._metrics.raft_verify_leader.inc()

    def process(self, ready: Ready) -> None:
        """Process Raft's results for the rounds of heartbeats.

        The barrier of a confirmed round now waits for its index to be applied. The barrier of a failed round gets `NoLeader`.
        """
        for token, index in ready.reads:
            for for_catalog, barrier in self._unconfirmed.pop(token, {}).items():
                self._confirmed.append((index, for_catalog, barrier))
        for token in ready.reads_failed:
            for barrier in self._unconfirmed.pop(token, {}).values():
                fail_future(barrier, NoLeader())

    def release_applied(self, *, is_changing_keys: bool) -> None:
        """Resolve the confirmed barriers whose entries are all applied.

        `is_changing_keys` says whether the next entry is half applied, and changes only keys.
        """
        index = self._raft.applied_index
        catalog_index = index + is_changing_keys
        announced = self._raft.announced_commit
        self._is_behind = index < announced
        self._is_catalog_behind = catalog_index < announced
        if not self._confirmed:
            return
        remaining = []
        for needed, for_catalog, barrier in self._confirmed:
            if needed > (catalog_index if for_catalog else index) and not barrier.done():
                remaining.append((needed, for_catalog, barrier))
            elif not barrier.done():
                barrier.set_result(None)
        self._confirmed = remaining

    def fail(self) -> None:
        """Fail all barriers with `NoLeader`."""
        barriers = [barrier for each in (*self._unconfirmed.values(), self._next) for barrier in each.values()]
        barriers += [barrier for _, _, barrier in self._confirmed]
        self._next = {}
        self._unconfirmed = {}
        self._confirmed = []
        for barrier in barriers:
            fail_future(barrier, NoLeader())
