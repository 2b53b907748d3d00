"""Timer that makes followers and candidates start an election (paper, 5.2)."""

import math
import random
from typing import Final

from .options import Timings

_CAMPAIGN_SPACING: Final = 0.2
"""Delay between the campaigns of two servers after the leader's process has died, as a fraction of the election timeout.

The first server's vote request must reach the next server within this delay, or both would campaign and split the votes. So the
delay is longer than the one-way latency of the slowest supported network.
"""
_FIRST_ELECTION_SECONDS: Final = 1.0
"""Minimum wait before a new cluster's first election, so that the other servers can store the first configuration."""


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

        With `immediate`, wait only until the contact with the last leader is no longer recent (see `has_recent_leader`).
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

        Servers campaign one after another in the order of `rank`, so that votes are not split. Each server refuses to vote for a
        while after its last contact with the leader. Even the first server waits slightly longer than that, because the other
        servers may have heard from the leader a little later.
        """
        self._support_timeout = self._timings.dead_leader_grace
        first = max(now, self.last_contact + self._support_timeout)
        self.deadline = min(self.deadline, first + (rank + 0.25) * _CAMPAIGN_SPACING * self._timings.election_timeout)

    def on_new_cluster(self, now: float) -> None:
        """Shorten the wait for a new cluster's first election, because there is no earlier leader that could be just slow."""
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

        If this server itself was suspended, messages of the leader may have arrived that it has not read yet. The timeout is then
        extended by one heartbeat interval, but only once.
        """
        if now < self.deadline:
            return False
        if now - self.deadline > self._timings.heartbeat_interval and not self._grace_used:
            self._grace_used = True
            self.deadline = now + self._timings.heartbeat_interval
            return False
        return True
