"""Timer that makes followers and candidates start an election (paper, 5.2)."""

from __future__ import annotations

import math
import random
from typing import Final

from .options import Timings

_CAMPAIGN_SPACING: Final = 0.2
"""Share of the election timeout between the campaigns of two servers after the leader's death.

A request for votes must reach the next server in this time, which is more than half of the longest supported round trip.
"""
_FIRST_ELECTION_SECONDS: Final = 1.0
"""Shortest wait before the first election, in which the other founders write the first configuration too."""


class ElectionTimer:
    """Election timer of a follower or candidate.

    Timeouts are random, between one and two times the configured value, so that servers rarely campaign at the same time.
    """

    def __init__(self, timings: Timings, rng: random.Random, *, now: float, last_contact: float) -> None:
        """Start the timer of a follower.

        `last_contact` is the time of the last possible contact with a leader, or minus infinity if there was none.
        """
        self._timings = timings
        self._rng = rng
        self.last_contact = last_contact
        self.deadline = math.inf
        self._random_timeout = math.inf
        self._support_timeout = timings.heartbeat_timeout
        self._grace_used = False
        self.wait_for_leader(now, immediate=False)

    def wait_for_leader(self, now: float, *, immediate: bool) -> None:
        """Choose a new random timeout and start waiting for a leader.

        With `immediate`, only wait until the support for the last leader ends.
        """
        self._random_timeout = self._rng.uniform(1, 2) * self._timings.heartbeat_timeout
        self._grace_used = False
        self.deadline = max(now, self.last_contact + self._timings.heartbeat_timeout) if immediate else now + self._random_timeout

    def wait_for_votes(self, now: float) -> None:
        """Start waiting for the result of an election that this server has started."""
        self._grace_used = False
        self.deadline = now + self._rng.uniform(1, 2) * self._timings.election_timeout

    def on_leader_contact(self, now: float) -> None:
        self.last_contact = now
        self._support_timeout = self._timings.heartbeat_timeout
        self.restart(now)

    def on_leader_dead(self, now: float, rank: int) -> None:
        """Shorten the wait because the leader's process was reported dead.

        Servers campaign one after another in the order of `rank`, so that votes are not split. The first one waits until the
        others, which may have had contact a little later, no longer support the old leader either.
        """
        self._support_timeout = self._timings.dead_leader_grace
        first = max(now, self.last_contact + self._support_timeout)
        self.deadline = min(self.deadline, first + (rank + 0.25) * _CAMPAIGN_SPACING * self._timings.election_timeout)

    def on_new_cluster(self, now: float) -> None:
        """Shorten the wait for the first election: a new cluster has no leader whose silence must be tolerated."""
        self.deadline = min(self.deadline, now + self._rng.uniform(1, 2) * _FIRST_ELECTION_SECONDS)

    def restart(self, now: float) -> None:
        """Restart the current timeout after contact with the leader or after granting a vote."""
        self._grace_used = False
        self.deadline = now + self._random_timeout

    def has_recent_leader(self, now: float) -> bool:
        """Return whether the last contact with a leader is so recent that no other server may replace it."""
        return now < self.last_contact + self._support_timeout

    def has_expired(self, now: float) -> bool:
        """Return whether to start an election now.

        If this server itself was suspended, wait one more heartbeat interval, once: messages of the leader may not have been
        read yet.
        """
        if now < self.deadline:
            return False
        if now - self.deadline > self._timings.heartbeat_interval and not self._grace_used:
            self._grace_used = True
            self.deadline = now + self._timings.heartbeat_interval
            return False
        return True
