"""Times of etcd's leases. No watch reports them, and clients renew them until etcd stops."""

from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from discovery.features.etcd.api import messages as m
from discovery.features.etcd.state import operations as o

from .client import EtcdClient

_LEASES_PER_BATCH: Final = 4096
_LEASES_PER_UPDATE: Final = 500
"""Number of the known leases that one update reads again. Writes pause meanwhile."""
_RECONNECT_SECONDS: Final = 5
"""Addition to the remaining time of each lease, in which its client finds the new servers."""


class _Lease(NamedTuple):
    reading: m.LeaseTimeToLiveResponse
    """The newest one."""
    remaining_seconds: int
    """From the first reading, or from that after the last renewal."""


class LeaseTimes:
    """Granted and remaining seconds of etcd's leases. Methods that call etcd raise `RequestError`."""

    def __init__(self) -> None:
        self._leases: dict[int, _Lease] = {}
        """By id, in the order in which they are read again."""

    def __len__(self) -> int:
        return len(self._leases)

    def read_all(self, etcd: EtcdClient) -> None:
        readings = sorted(etcd.read_leases(etcd.list_leases()), key=lambda reading: reading.TTL)
        self._leases = {reading.ID: _Lease(reading, reading.TTL) for reading in readings}

    def update(self, etcd: EtcdClient) -> None:
        """Notice new and ended leases, and renewals of those whose turn it is. The time that has passed does not count."""
        existing = set(etcd.list_leases())
        # Another thread may call `encode` meanwhile.
        leases = {each: lease for each, lease in self._leases.items() if each in existing}
        for reading in etcd.read_leases([*(existing - leases.keys()), *islice(leases, _LEASES_PER_UPDATE)]):
            known = leases.pop(reading.ID, None)
            if known is None or known.reading.grantedTTL != reading.grantedTTL:
                remaining = reading.TTL
            elif _is_renewed(known.reading, reading):
                remaining = max(known.remaining_seconds, reading.TTL)
            else:
                remaining = known.remaining_seconds
            leases[reading.ID] = _Lease(reading, remaining)
        self._leases = leases

    def encode(self) -> Iterator[o.ImportLeases]:
        leases = [
            (reading.ID, reading.grantedTTL, min(max(0, remaining), reading.grantedTTL) + _RECONNECT_SECONDS)
            for reading, remaining in self._leases.values()
        ]
        for start in range(0, len(leases) + 1, _LEASES_PER_BATCH):
            yield o.ImportLeases(leases[start : start + _LEASES_PER_BATCH], is_last=start + _LEASES_PER_BATCH > len(leases))


def _is_renewed(earlier: m.LeaseTimeToLiveResponse, later: m.LeaseTimeToLiveResponse) -> bool:
    # A leader that stops hands over first, and its successor gives all leases their full time.
    return earlier.TTL < later.TTL and earlier.header.raft_term == later.header.raft_term
