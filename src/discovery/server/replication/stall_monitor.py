"""Detection of a leader that commits nothing although its followers reply.

A leader steps down if a majority does not reply or if its own disk stalls. If the followers only fail to store its entries, it
remains the leader, and no election or failed heartbeat shows that all writes have stopped.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from typing import Final

from discovery.model.identifiers import ServerId
from discovery.model.records import COMMITS_STALLED
from discovery.telemetry import Metrics, fields

from .replica import Replica

_INTERVAL_SECONDS: Final = 1.0
_MIN_STALL_SECONDS: Final = 5.0
_WARNING_INTERVAL_SECONDS: Final = 60.0


class StallMonitor:
    """Reports for how long the leader has had uncommitted entries without a change of its commit index."""

    def __init__(self, replica: Replica, name_of: Callable[[ServerId], str], metrics: Metrics, log: logging.Logger) -> None:
        self._replica = replica
        self._name_of = name_of
        self._gauge = metrics.raft_commit_stalled_seconds
        self._log = log
        self._warn_at = -math.inf
        self.reason = ""
        """Description of the stall for `doctor` and for error messages. Empty if there is none."""

    async def run(self) -> None:
        """Update `reason` and the metric until cancelled."""
        replica, clock = self._replica, asyncio.get_running_loop().time
        # Followers that do not reply are a different fault, which ends the leadership within this time.
        limit = max(_MIN_STALL_SECONDS, replica.timings.election_timeout)
        position, since = None, clock()
        while True:
            await asyncio.sleep(_INTERVAL_SECONDS)
            is_waiting = replica.is_leader and replica.commit_index < replica.last_index
            previous, position = position, (replica.term, replica.commit_index) if is_waiting else None
            if position is None or position != previous:
                since = clock()
            if (seconds := clock() - since) >= limit:
                self._report(seconds)
            elif self.reason:
                self._log.info("writes are committed again" if replica.is_leader else "stalled leader has stepped down")
                self.reason, self._warn_at = "", -math.inf
                self._gauge.set(0.0)

    def _report(self, seconds: float) -> None:
        replica = self._replica
        behind = (voter for voter in replica.configuration.voters() if replica.follower_state(voter)[0] <= replica.commit_index)
        names = ", ".join(sorted(map(self._name_of, behind))) or "the disk of the leader"
        self.reason = f"{COMMITS_STALLED} for {seconds:.0f} s although followers reply; waiting for {names}"
        self._gauge.set(seconds)
        if (now := asyncio.get_running_loop().time()) >= self._warn_at:
            self._warn_at = now + _WARNING_INTERVAL_SECONDS
            self._log.warning(
                "no write is committed although followers reply, check their disks and logs",
                extra=fields(waiting_for=names, seconds=round(seconds), commit_index=replica.commit_index),
            )
