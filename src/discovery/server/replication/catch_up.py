"""Progress of servers that are behind the leader, for the log and for `operator raft list-peers`."""

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Final

from discovery.model.identifiers import ServerId
from discovery.telemetry import fields

from .replica import Replica

_INTERVAL_SECONDS: Final = 1.0
_SILENCE_SECONDS: Final = 5.0
"""Time without a message after which a follower is not expected to make progress."""


class CatchUpMonitor:
    """Reports servers that still lack what the leader had committed a second ago.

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
        """Description for each server that is behind. A follower knows only its own."""

    async def run(self) -> None:
        """Update `progress` and log its changes until cancelled."""
        replica = self._replica
        while True:
            target = replica.commit_index
            await asyncio.sleep(_INTERVAL_SECONDS)
            previous, self.progress = self.progress, {}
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
        if server == replica.server_id:
            return (
                f"applied {replica.applied_index} of {replica.commit_index} log entries" if replica.applied_index < target else ""
            )
        if (percent := self._snapshot_percent.get(server)) is not None:
            return f"receiving a snapshot, {percent}%" if percent < 100 else "loading a snapshot"
        index, silence = replica.follower_state(server)
        if index >= target:
            return ""
        return f"received {index} of {replica.last_index} log entries" if silence < _SILENCE_SECONDS else "not responding"
