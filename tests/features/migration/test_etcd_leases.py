"""Times of the leases that `migrate etcd` hands to the new cluster."""

import ssl
from collections.abc import Iterable, Iterator

from discovery.features.etcd.api import messages as m
from discovery.features.migration.from_etcd.client import Access, EtcdClient
from discovery.features.migration.from_etcd.leases import LeaseTimes


class Etcd(EtcdClient):
    """Leases of one hour, with their remaining seconds by id."""

    def __init__(self, remaining: dict[int, int]) -> None:
        super().__init__(Access((), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)))
        self.remaining, self.term = remaining, 2

    def list_leases(self) -> list[int]:
        return list(self.remaining)

    def read_leases(self, lease_ids: Iterable[int]) -> Iterator[m.LeaseTimeToLiveResponse]:
        header = m.ResponseHeader(raft_term=self.term)
        for each in lease_ids:
            yield m.LeaseTimeToLiveResponse(header=header, ID=each, TTL=self.remaining[each], grantedTTL=3600)


def list_remaining(times: LeaseTimes) -> dict[int, int]:
    return {lease: remaining for operation in times.encode() for lease, _, remaining in operation.leases}


def test_renewals_of_all_leases_are_noticed_in_turn() -> None:
    etcd, times = Etcd({lease: lease for lease in range(1, 1201)}), LeaseTimes()
    times.read_all(etcd)
    etcd.remaining = dict.fromkeys(range(2, 1202), 3600)
    for _ in range(3):
        times.update(etcd)
    assert list_remaining(times) == dict.fromkeys(range(2, 1202), 3605)


def test_election_is_no_renewal_and_hides_no_later_one() -> None:
    etcd, times = Etcd({1: 100, 2: 100}), LeaseTimes()
    times.read_all(etcd)
    etcd.term += 1
    for remaining in ({1: 3600, 2: 3600}, {1: 3590, 2: 3590}, {1: 3589, 2: 3599}, {1: 3580, 2: 3590}):
        etcd.remaining = remaining
        times.update(etcd)
    assert list_remaining(times) == {1: 105, 2: 3604}
