"""Periods in which the leader waited for its disk or its followers. They explain slow requests."""

import time

from discovery.model.requests import DelaysReply
from discovery.raft.core import Raft, Role
from discovery.telemetry.delays import Delays


class LeaderDelays:
    """Delays of this server while it leads. `loop` has those of the event loop."""

    def __init__(self, loop: Delays) -> None:
        self._loop = loop
        self._disk = Delays()
        self._replication = Delays()
        self._confirmation = Delays()

    def update(self, raft: Raft, *, is_writing: bool, oldest_round: int | None) -> None:
        """Record what the leader is waiting for. Time in which both the disk and the followers work counts for the disk."""
        commit = raft.commit_index if raft.role is Role.LEADER and raft.commit_index < raft.last_index else None
        self._disk.track(commit if is_writing else None)
        self._replication.track(None if is_writing else commit)
        self._confirmation.track(oldest_round)

    def report(self) -> DelaysReply:
        now = time.monotonic()
        return DelaysReply(
            loop=self._loop.relative_to(now),
            disk=self._disk.relative_to(now),
            replication=self._replication.relative_to(now),
            confirmation=self._confirmation.relative_to(now),
        )
