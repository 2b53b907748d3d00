"""Revisions, logins and leases after restores."""

import pytest

from discovery.features.etcd.api.export.buckets import StoreView
from discovery.features.etcd.state import errors
from discovery.features.etcd.state import operations as o
from discovery.model import commands as c

from .helpers import Store, command, etcd_of

NOW = 1_800_000_000.0
YEAR = 365 * 86_400
PUT = o.Put(b"a")


def restore(backup: bytes, unix_seconds: float, store: Store | None = None) -> Store:
    store = store or Store()
    assert store.apply([c.RestoreChunk("r", backup, last=True, unix_seconds=unix_seconds)]) == [None]
    return store


def write_many(store: Store) -> int:
    """Write a key 500 times, and return the last revision."""
    store.apply([command(PUT)] * 500)
    return etcd_of(store).revision


def test_successive_new_clusters_continue_above_the_lost_ones() -> None:
    store = Store()
    write_many(store)
    backups = [store.save()]
    for second, number in enumerate((0, 0, 1, 1, 0)):
        seen = write_many(store)
        store = restore(backups[number], NOW + second)
        backups.append(store.save())
        assert etcd_of(store).compact_revision > seen + 1
        assert store.write(o.Range(b"a", revision=seen)) == errors.COMPACTED
        # No new write has the revision with which a client of the lost cluster compares.
        assert store.write(PUT).revision > seen


@pytest.mark.parametrize("clock", [0, 5, NOW - YEAR, NOW, NOW + 5000 * YEAR])
@pytest.mark.parametrize("is_new_cluster", [False, True])
def test_revision_rises_despite_a_wrong_clock(clock: float, is_new_cluster: bool) -> None:
    store = Store()
    store.write(PUT)
    backup = restore(store.save(), NOW, store).save()
    seen = write_many(store)
    assert seen + 1 < etcd_of(restore(backup, clock, None if is_new_cluster else store)).compact_revision < 10**14


def test_restore_leaves_the_index_of_consuls_api_small() -> None:
    store = Store()
    write_many(store)
    assert restore(store.save(), NOW).index == store.index


def test_restore_into_a_new_cluster_ends_logins() -> None:
    store = Store()
    for change in (o.UserAdd("root", b""), o.UserGrantRole("root", "root"), o.AuthEnable(b"key")):
        store.write(change)
    backup, caller = store.save(), o.Caller("root", etcd_of(store).auth.revision)
    assert type(store.write(PUT, caller=caller)) is o.PutResult
    assert restore(backup, NOW).write(PUT, caller=caller) == errors.INVALID_AUTH_TOKEN


def test_checkpoint_is_part_of_both_kinds_of_backups() -> None:
    store = Store()
    store.apply([command(o.LeaseGrant(1, 3600)), command(o.Put(b"a", lease=1))])
    store.write(o.LeaseCheckpoint([(1, etcd_of(store).leases[1].granted_at, 50)]))
    for each in (store, restore(store.save(), NOW)):
        lease = etcd_of(each).leases[1]
        assert (lease.ttl, lease.remaining, list(lease.keys)) == (3600, 50, [b"a"])
    # The fields ID, TTL and RemainingTTL of etcd's message.
    assert [row for _, row in StoreView(etcd_of(store)).data_buckets()[b"lease"]()] == [bytes.fromhex("0801 10901c 1832")]


def test_checkpoint_and_expiry_spare_a_later_lease_with_the_same_id() -> None:
    store = Store()
    store.write(PUT)
    store = restore(store.save(), NOW)
    store.write(o.LeaseGrant(1, 3600))
    granted_at = etcd_of(store).leases[1].granted_at
    for change in (
        o.LeaseRevoke(1),
        o.LeaseGrant(1, 3600),
        o.LeaseCheckpoint([(1, granted_at, 5)]),
        o.LeaseRevoke(1, granted_at),
    ):
        store.write(change)
    assert etcd_of(store).leases[1].remaining == 0
