"""Operations with which a migration copies etcd."""

from collections.abc import Generator

from discovery.features.etcd.rpc.leader import LeaseTimers
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.snapshot import Loader, capture
from discovery.features.etcd.state.store import EtcdStore

FIRST = o.ImportVersions([o.Version(b"a", 5, 5, 1, b"1", lease=7), o.Version(b"b", 6, 6, 1, b"1", lease=8)])
SAME_REVISION = o.ImportVersions([o.Version(b"c", 6, 6, 1, b"1")])
DELETION = o.ImportVersions([o.Version(b"b", 0, 7, 0, b"")])


def apply(store: EtcdStore, *operations: o.Operation) -> None:
    for operation in operations:
        steps = store.apply(o.encode(o.Request(operation)), 100)
        assert isinstance(steps, Generator)
        list(steps)


def test_repeated_and_late_batches_add_no_versions() -> None:
    store = EtcdStore()
    apply(store, FIRST, FIRST, SAME_REVISION, FIRST, SAME_REVISION, DELETION, SAME_REVISION, DELETION)
    assert [(pair.key, pair.mod_revision) for pair in store.changes_from(1)] == [(b"a", 5), (b"b", 6), (b"c", 6), (b"b", 7)]
    assert store.revision == 7


def test_batch_may_end_with_a_key_that_its_revision_has_deleted() -> None:
    store = EtcdStore()
    rest = o.ImportVersions([o.Version(b"a", 0, 7, 0, b""), o.Version(b"b", 7, 7, 1, b"again")])
    apply(store, FIRST, DELETION, rest, DELETION, rest)
    assert [(pair.key, pair.version) for pair in store.changes_from(7)] == [(b"b", 0), (b"a", 0), (b"b", 1)]


def test_summary_survives_a_snapshot() -> None:
    store, loaded = EtcdStore(), EtcdStore()
    apply(store, FIRST, *[o.ImportSummary(revision=9, compact_revision=9, cluster_id=2**64 - 1)] * 2)
    Loader(loaded).load_rows(list(capture(store).sections["etcd"]()))
    assert (loaded.revision, loaded.compact_revision, loaded.cluster_id) == (9, 9, 2**64 - 1)


def test_leases_run_only_from_the_end_of_the_copy() -> None:
    store, now = EtcdStore(), 0.0
    apply(store, FIRST, DELETION)
    timers = LeaseTimers(store.leases, lambda: now)
    list(timers.start_all())
    store.on_lease_change = lambda lease_id: timers.restart(lease_id, is_renewal=False)
    now = 5000.0
    assert timers.take_expired(10) == []
    apply(store, o.ImportLeases([(7, 3600, 20)], is_last=False), o.ImportLeases([(9, 60, 50)], is_last=True))
    assert {lease.id: (lease.ttl, list(lease.keys)) for lease in store.leases.values()} == {7: (3600, [b"a"]), 9: (60, [])}
    now += 19
    assert timers.take_expired(10) == []
    now += 2
    assert [lease.id for lease in timers.take_expired(10)] == [7]
