"""Whether the server of a range process is outdated, or the whole main group is unavailable.

A range process learns of tokens and sessions only through its server. That server is *confirmed* at the start of each consistent
read of the main group that it answers. Missing confirmations alone do not show where the fault is, so the process compares them
with those of the other processes of its ranges. While the main group is unavailable, these times do not change. Their order is
then the same for all processes, so leadership never returns to a replica that has given it up.
"""

import math
from typing import Final

from discovery.base.identifiers import Address

CHECK_SECONDS: Final = 0.5
"""Pause between two reads of the main group, and between two queries of another process."""
MARGIN_SECONDS: Final = 1.5
"""Difference up to which two confirmations count as equally recent."""
GRACE_SECONDS: Final = 1.5
"""Time for the own server to follow another one. After an outage of the main group, one of them is confirmed first."""


class Freshness:
    """Last confirmation of the own server, and the processes whose servers have a later one. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.confirmed_at = -math.inf
        self._ahead: dict[Address, tuple[float, float]] = {}
        """Time of the confirmation, and the time since which the process is ahead. A process that stops replying remains."""

    def confirm(self, confirmed_at: float) -> None:
        self.confirmed_at = confirmed_at
        self._ahead = {peer: times for peer, times in self._ahead.items() if self.is_behind(times[0])}

    def is_behind(self, confirmed_at: float) -> bool:
        """Return whether a confirmation at this time is more recent than that of the own server."""
        return confirmed_at > self.confirmed_at + MARGIN_SECONDS

    def record(self, peer: Address, confirmed_at: float, now: float) -> None:
        """Store the last confirmation of the server of another process."""
        _, since = self._ahead.pop(peer, (0.0, now))
        if self.is_behind(confirmed_at):
            self._ahead[peer] = confirmed_at, since

    def list_fresher(self, now: float) -> list[Address]:
        """Return the processes that must serve requests instead of this one."""
        return [peer for peer, (_, since) in self._ahead.items() if now - since >= GRACE_SECONDS]
