"""Background tasks that run only on the leader."""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from discovery.base.errors import DiscoveryError, NoLeader, OutcomeUnknown
from discovery.model import commands as c
from discovery.model.records import Session
from discovery.model.rpc import requests as r
from discovery.model.server_members import Member
from discovery.replication.replica import Replica
from discovery.state.growth import Watermark
from discovery.state.store import StateStore
from discovery.tasks import BackgroundTasks, Pauses, keep_running, runtime
from discovery.telemetry import Metrics

from . import propose
from .autopilot import Autopilot
from .cluster_id import ClusterIdCreator
from .exclusive_names import enable_when_needed
from .long_texts import report_long_texts
from .old_releases import shut_out_old_releases
from .reconcile_members import Reconciler
from .session_timers import SessionTimers

RECONCILE_INTERVAL: Final = 60.0
TOMBSTONE_TTL: Final = 15 * 60.0
TOMBSTONE_GRANULARITY: Final = 30.0
_MEMORY_CHECKS: Final = 6
_LOW_MEMORY_TOMBSTONE_TTL: Final = 4.0
"""Time for which tombstones remain while memory is low. With long names, they use as much memory as the deleted rows did."""
_LARGE_TOMBSTONES_FRACTION: Final = 0.02
"""Fraction of the memory limit from which that applies. Less is not worth it, because a slow client could miss a deletion."""
SESSION_PAUSE: Final = 0.2
"""Seconds for which changes of sessions are collected before the timers are updated."""
RETRY_PAUSE: Final = 1.0
_HANDOVER_SECONDS: Final = 3.0
"""Time for a server that was elected without gossip to hand over, before it acts on its wrong list of members."""


class LeaderTasks:
    """Runs the tasks of the leader of any Raft group, and deletes its tombstones.

    Call `start` when this replica becomes the leader, and `stop` when it loses leadership.
    """

    def __init__(self, *, replica: Replica, metrics: Metrics, log: logging.Logger) -> None:
        self._replica = replica
        self._reader = replica.reader
        self._metrics = metrics
        self._log = log
        self._leader_tasks: list[Callable[[], Awaitable[None]]] = []
        self._tasks = BackgroundTasks()
        self._running: list[asyncio.Task[None]] = []
        self._index_history: deque[tuple[float, int]] = deque()
        """Monotonic times in seconds, each with the state index at that time."""

    def add(self, task: Callable[[], Awaitable[None]]) -> None:
        """Add a task that runs until it is cancelled. On the leader, it starts at once."""
        self._leader_tasks.append(task)
        if self._running:
            self._running.append(self._tasks.spawn(keep_running(self._repeat, task)))

    def start(self) -> None:
        """Start all tasks. If they are running already, restart them."""
        self.stop()
        self._running = [self._tasks.spawn(keep_running(self._repeat, task)) for task in self._leader_tasks]

    def stop(self) -> None:
        for task in self._running:
            task.cancel()
        self._running = []

    async def close(self) -> None:
        """Stop, and wait until all tasks have ended."""
        self.stop()
        await self._tasks.cancel_all()

    async def _repeat(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run a leader task, and start it again whenever it ends."""
        while True:
            try:
                await task()
            except NoLeader, OutcomeUnknown:
                self._log.debug("leader task ended, leadership lost")
            await asyncio.sleep(RETRY_PAUSE)

    async def reap_tombstones(self) -> None:
        """Delete tombstones, the records of deleted keys, after 15 minutes, or within seconds if their memory is needed.

        A tombstone gives blocking queries on a prefix a new index after a deletion. Only the leader proposes their deletion, but
        every server runs this task, for two reasons:

        - A new leader then already knows the age of the tombstones, however often the leader changes.
        - The task calls `has_tombstones`, which also drops the tombstones of keys that exist again. On a follower, nothing else
          would.
        """
        await self._repeat(self._reap_tombstones)

    async def _reap_tombstones(self) -> None:
        history = self._index_history
        while True:
            index = await self._reader.read(lambda store: store.index)
            history.append((runtime.monotonic(), index))
            ttl = await self._wait_for_tombstones()
            expired = 0
            while history and history[0][0] <= runtime.monotonic() - ttl:
                _, expired = history.popleft()
            if await self._reader.read(StateStore.has_tombstones, expired) and self._replica.leader_ready:
                started = runtime.monotonic()
                await propose(self._replica, c.ReapTombstones(expired))
                self._metrics.leader_reap_tombstones.observe(runtime.monotonic() - started)

    async def _wait_for_tombstones(self) -> float:
        """Wait until it is time to look for old tombstones, and return the age in seconds from which they are deleted."""
        admission = self._replica.admission
        for _ in range(_MEMORY_CHECKS):
            await asyncio.sleep(TOMBSTONE_GRANULARITY / _MEMORY_CHECKS)
            if not admission.allows(Watermark.FIRST):
                sizes = await self._reader.read(StateStore.estimate_memory)
                if sizes["tombstones"] > admission.monitor.limit_bytes * _LARGE_TOMBSTONES_FRACTION:
                    return _LOW_MEMORY_TOMBSTONE_TTL
        return TOMBSTONE_TTL


class MainLeaderTasks(LeaderTasks):
    """Tasks of the cluster's leader: reconciliation of members, autopilot, expiry of sessions, and others."""

    def __init__(
        self,
        *,
        replica: Replica,
        reconciler: Reconciler,
        autopilot: Autopilot,
        cluster_id: ClusterIdCreator,
        metrics: Metrics,
        log: logging.Logger,
    ) -> None:
        super().__init__(replica=replica, metrics=metrics, log=log)
        self._reconciler = reconciler
        self.liveness = reconciler.liveness
        self.sessions = SessionTimers(replica.reader, self._destroy_sessions, log)
        metrics.session_ttl_active.read = lambda: float(self.sessions.active)
        self._leader_tasks += [
            cluster_id.run,
            # Its settings must be the first write of a new cluster. That write gets the index 1, which empty results have too,
            # so a blocking query would miss it.
            autopilot.run,
            partial(shut_out_old_releases, replica),
            partial(enable_when_needed, replica),
            self._reconcile,
            self._watch_sessions,
            partial(report_long_texts, replica.reader, log),
        ]

    def stop(self) -> None:
        super().stop()
        self._reconciler.queue.clear()
        self.liveness.stopped.clear()
        self._reconciler.batch.clear()
        self._reconciler.is_catalog_restored = False
        self.sessions.stop()

    # --- Members ---

    def member_changed(self, member: Member) -> None:
        """Reconcile a member that joined, failed, left or changed its tags."""
        self._reconciler.queue.add(member)

    def member_reaped(self, member: Member) -> None:
        """Deregister a member that was deleted from the gossip pool."""
        self._reconciler.queue.add_reaped(member)

    def start_after_restore(self) -> None:
        """Start with a restored state. Its nodes that are not members are deregistered, because they may have left long ago."""
        self.start()
        self._reconciler.is_catalog_restored = True

    async def _reconcile(self) -> None:
        """Reconcile all members periodically, and changed members soon."""
        if self._replica.handover.has_gossip is False:
            await asyncio.sleep(_HANDOVER_SECONDS)
        clock = asyncio.get_running_loop().time
        while True:
            wait_seconds = await self._reconciler.reconcile_all()
            next_full = clock() + min(wait_seconds, RECONCILE_INTERVAL)
            while clock() < next_full:
                await self._reconciler.wait(next_full)
                await self._reconciler.reconcile_due()

    # --- Sessions ---

    async def _watch_sessions(self) -> None:
        """Start the session timers, and update them whenever sessions change."""
        while True:
            pauses = Pauses()
            while await self._reader.read(self.sessions.update):
                await pauses.pause_if_due()
            await self._reader.wait_for_change([("sessions",)])
            await asyncio.sleep(SESSION_PAUSE)

    async def _destroy_sessions(self, ids: Sequence[str]) -> None:
        started = runtime.monotonic()
        commands = [c.SessionChange(r.SessionRequest(op="destroy", session=Session(id=each))) for each in ids]
        for result in await self._replica.propose_group(commands):
            if isinstance(result, DiscoveryError):
                raise result
            self._metrics.session_ttl_invalidate.observe(runtime.monotonic() - started)
