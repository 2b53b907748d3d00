"""Expiry times of leases during one leadership. Times are seconds on the monotonic clock."""

import math
from collections.abc import Callable, Generator, Mapping
from typing import Final

from discovery.features.etcd.state.leases import Lease

TICK_SECONDS: Final = 0.1
_NEW_LEADER_SECONDS: Final = 1.0
"""Addition to the TTL of the leases of an earlier leader, in which their clients find the new one."""


class LeaseTimers:
    """Timers for `leases`, grouped by the tick in which they expire. No call takes longer when there are more leases."""

    def __init__(self, leases: Mapping[int, Lease], clock: Callable[[], float]) -> None:
        self.leases = leases
        self._clock = clock
        self._deadlines: dict[int, float] = {}
        self._by_tick: dict[int, set[int]] = {}
        self._next_tick = _tick_of(clock())

    def start_all(self) -> Generator[None, None, None]:
        """Give all leases their full TTL, in steps."""
        for lease_id in list(self.leases):
            if lease_id not in self._deadlines:
                self.restart(lease_id, _NEW_LEADER_SECONDS)
            yield

    def restart(self, lease_id: int, extra_seconds: float = 0.0) -> None:
        """Give a lease its full TTL, or remove its timer if it no longer exists."""
        if lease_id in self._deadlines:
            tick = _tick_of(self._deadlines.pop(lease_id))
            self._by_tick[tick].remove(lease_id)
            if not self._by_tick[tick]:
                del self._by_tick[tick]
        if lease := self.leases.get(lease_id):
            deadline = self._deadlines[lease_id] = self._clock() + max(0, lease.ttl) + extra_seconds
            self._by_tick.setdefault(_tick_of(deadline), set()).add(lease_id)

    def remaining(self, lease_id: int) -> int:
        """Return the whole seconds that a lease has left, or -1 if it does not exist."""
        lease = self.leases.get(lease_id)
        if lease is None:
            return -1
        return int(max(0, min(lease.ttl, self._deadlines.get(lease_id, math.inf) - self._clock())))

    def take_expired(self, limit: int) -> list[Lease]:
        """Remove up to `limit` timers that have expired, and return their leases."""
        expired: list[Lease] = []
        current_tick = _tick_of(self._clock())
        while self._next_tick < current_tick and len(expired) < limit:
            if lease_ids := self._by_tick.get(self._next_tick):
                lease_id = lease_ids.pop()
                del self._deadlines[lease_id]
                expired.append(self.leases[lease_id])
            else:
                self._by_tick.pop(self._next_tick, None)
                self._next_tick += 1
        return expired


def _tick_of(moment: float) -> int:
    return int(moment / TICK_SECONDS)
