"""Progress of replication, for the log, `operator raft list-peers` and `doctor`: servers that are behind, and stalled commits."""

import asyncio
import logging
import math
from collections.abc import Callable, Mapping
from typing import Final

from discovery.base.identifiers import ServerId
from discovery.model.records import COMMITS_STALLED
from discovery.telemetry import Metrics, fields

from .replica import Replica

_INTERVAL_SECONDS: Final = 1.0
_MIN_STALL_SECONDS: Final = 5.0
_WARNING_INTERVAL_SECONDS: Final = 60.0
_SILENCE_SECONDS: Final = 5.0
"""Time without a message after which a follower is not expected to make progress."""


class CatchUpMonitor:
    """Reports the servers that are behind: they are still missing entries that the leader had committed a second ago.

    `snapshot_percent` has the progress of the snapshots that this server is sending.
    """

    def __init__(
        self, replica: Replica, snapshot_percent: Mapping[ServerId, int], name_of: Callable[[ServerId], str], log: logging.Logger
    ) -> None:
        self._replica = replica
        self._snapshot_percent = snapshot_percent
        self._name_of = name_of
        self._log = log
        self.progress: dict[ServerId, str] = {}
        """Text that describes the progress of each server that is behind. On a follower, it covers only that follower."""

    async def run(self) -> None:
        """Update `progress` and log its changes until cancelled."""
        replica = self._replica
        while True:
            target = replica.commit_index
            await asyncio.sleep(_INTERVAL_SECONDS)
            previous = self.progress
            self.progress = {}
            for server in replica.configuration.ids() if replica.is_leader else [replica.server_id]:
                if progress := self._describe(server, target):
                    self.progress[server] = progress
                    if progress != previous.get(server):
                        self._log.info("server is behind", extra=fields(server=self._name_of(server), progress=progress))
                elif server in previous:
                    self._log.info("server has caught up", extra=fields(server=self._name_of(server)))

    def _describe(self, server: ServerId, target: int) -> str:
        """Return the progress of a server, or an empty text if it has reached the index `target`."""
        replica = self._replica
        received = replica.followers.find_rebuilding_servers().get(server)
        if server == replica.server_id:
            if received is not None and replica.known_leader:
                return f"received {received} log entries, no vote until it has all"
            return (
                f"applied {replica.applied_index} of {replica.commit_index} log entries" if replica.applied_index < target else ""
            )
        if (percent := self._snapshot_percent.get(server)) is not None:
            return f"receiving a snapshot, {percent}%" if percent < 100 else "loading a snapshot"
        index, silence = replica.followers.find_progress(server)
        if index >= target:
            return ""
        last = received or index
        return f"received {last} of {replica.last_index} log entries" if silence < _SILENCE_SECONDS else "not responding"


class StallMonitor:
    """Reports for how long the leader has had uncommitted entries without a change of its commit index.

    A leader steps down if a majority does not reply or if its own disk stalls. If the followers only fail to store its entries,
    it remains the leader, and no election or failed heartbeat shows that all writes have stopped.
    """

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
        replica = self._replica
        clock = asyncio.get_running_loop().time
        # Followers that do not reply are a different fault, which ends the leadership within this time.
        limit = max(_MIN_STALL_SECONDS, replica.timings.election_timeout)
        position = None
        since = clock()
        while True:
            await asyncio.sleep(_INTERVAL_SECONDS)
            is_waiting = replica.is_leader and replica.commit_index < replica.last_index
            previous = position
            position = (replica.term, replica.commit_index) if is_waiting else None
            if position is None or position != previous:
                since = clock()
            if (seconds := clock() - since) >= limit:
                self._report(seconds)
            elif self.reason:
                self._log.info("writes are committed again" if replica.is_leader else "stalled leader has stepped down")
                self.reason = ""
                self._warn_at = -math.inf
                self._gauge.set(0.0)

    def _report(self, seconds: float) -> None:
        replica = self._replica
        behind = (
            voter for voter in replica.configuration.voters() if replica.followers.find_progress(voter)[0] <= replica.commit_index
        )
        names = ", ".join(sorted(map(self._name_of, behind))) or "the disk of the leader"
        self.reason = f"{COMMITS_STALLED} for {seconds:.0f} s although followers reply; waiting for {names}"
        self._gauge.set(seconds)
        if (now := asyncio.get_running_loop().time()) >= self._warn_at:
            self._warn_at = now + _WARNING_INTERVAL_SECONDS
            self._log.warning(
                "no write is committed although followers reply, check their disks and logs",
                extra=fields(waiting_for=names, seconds=round(seconds), commit_index=replica.commit_index),
            )
