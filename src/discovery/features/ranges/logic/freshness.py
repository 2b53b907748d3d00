"""Logic that distinguishes an outdated server from an outage of the whole main group.

A range process learns about tokens and sessions only from its parent server. If that server falls behind, the process must stop
serving requests. If the whole main group is down, however, the ranges should keep serving.

The process therefore sends its server consistent reads of the main group. A successful read *confirms* the server as of the time
when the read started. Failed reads alone do not show where the fault is, so the process compares its last confirmation with those
of its peers, the processes that hold other replicas of its ranges. If a peer's is more recent, that peer is *fresher*, and this
process's server is *outdated*.

While the main group is down, no confirmation time changes. All processes then agree on the order of those times, so leadership
never returns to a replica that has handed it over.
"""

import math
from typing import Final

from discovery.base.identifiers import Address

CHECK_SECONDS: Final = 0.5
"""Interval between reads of the main group, and between queries to a peer."""
MARGIN_SECONDS: Final = 1.5
"""Confirmations that are at most this far apart count as equally recent."""
GRACE_SECONDS: Final = 1.5
"""Time for the local server to catch up with a fresher one. After a main group outage, some server is always confirmed first."""


class Freshness:
    """The local server's last confirmation, and the peers that have a more recent one. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.confirmed_at = -math.inf
        self._ahead: dict[Address, tuple[float, float]] = {}
        """For each fresher peer, its confirmation time and since when it has been ahead. Peers that stop replying stay listed."""

    def confirm(self, confirmed_at: float) -> None:
        self.confirmed_at = confirmed_at
        self._ahead = {peer: times for peer, times in self._ahead.items() if self.is_behind(times[0])}

    def is_behind(self, confirmed_at: float) -> bool:
        """Return whether the local server's last confirmation is older than `confirmed_at` by more than the margin."""
        return confirmed_at > self.confirmed_at + MARGIN_SECONDS

    def record(self, peer: Address, confirmed_at: float, now: float) -> None:
        """Store the time at which a peer's server was last confirmed."""
        _, since = self._ahead.pop(peer, (0.0, now))
        if self.is_behind(confirmed_at):
            self._ahead[peer] = confirmed_at, since

    def list_fresher(self, now: float) -> list[Address]:
        """Return the processes that must serve requests instead of this one."""
        return [peer for peer, (_, since) in self._ahead.items() if now - since >= GRACE_SECONDS]
