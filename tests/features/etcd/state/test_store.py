"""Rejections, quota, restores, steps and memory of the etcd store."""

import gc
import tracemalloc

import pytest

from discovery.features.etcd.api import messages as m
from discovery.features.etcd.api.services.kv_messages import to_txn
from discovery.features.etcd.schema import Etcd
from discovery.features.etcd.state import State as EtcdState
from discovery.features.etcd.state import errors
from discovery.features.etcd.state import operations as o
from discovery.model import commands as c
from discovery.model.snapshot_rows import ScopeRow
from discovery.state.snapshot import InvalidSnapshot, Snapshot
from discovery.syntax.varint import encode_varint
from tests.framework.schema import SCHEMA

from .helpers import Store, command, count_keys, etcd_of, finish

PUT = o.Put(b"a", b"1")
EVERYTHING = o.Range(b"\0", o.NO_END)


def fill(store: Store, count: int, lease: int = 0) -> Store:
    store.apply([command(o.Put(b"%032d" % number, bytes(100), lease)) for number in range(count)])
    return store


def nest(widths: list[int]) -> o.KeyOperation:
    """Return nested transactions with these numbers of operations, from the innermost to the outermost."""
    return o.Txn([], [nest(widths[:-1])] * widths[-1]) if widths else o.DeleteRange(b"a")


def make_snapshot(**sections: list[object]) -> bytes:
    return b"".join(Snapshot(SCHEMA, 9, {name: sections.get(name, []).copy for name, _ in SCHEMA.sections.values()}).chunks())


def restore(store: Store, data: bytes) -> None:
    assert store.apply([c.RestoreChunk(restore_id="r", data=data, last=True)]) == [None]


@pytest.mark.parametrize(
    ("operation", "failure"),
    [
        (o.Put(b""), errors.EMPTY_KEY),
        (o.Txn([o.Compare(b"")]), errors.EMPTY_KEY),
        (o.Txn([], [], [o.DeleteRange(b"")]), errors.EMPTY_KEY),
        (o.Range(b"a", b"b", sort_target=9), errors.INVALID_SORT_OPTION),
        (o.Txn([], [PUT, o.Txn([], [], [PUT])]), errors.DUPLICATE_KEY),
        (o.Txn([], [PUT, o.DeleteRange(b"\0", b"b")]), errors.DUPLICATE_KEY),
        (nest([1] * 65), errors.TOO_MANY_OPERATIONS),
        (o.LeaseGrant(1, 9_000_000_001), errors.LEASE_TTL_TOO_LARGE),
        (o.LeaseGrant(0, 5), errors.MALFORMED_OPERATION),
    ],
)
def test_invalid_operation_is_refused(operation: o.Operation, failure: o.Failure) -> None:
    store = Store()
    assert (store.write(operation), etcd_of(store).size) == (failure, 0)


def test_malformed_requests_are_results() -> None:
    requests = [b"", b"\xc1", b"\x91\x91\x7f", b"\x91\x93\x09\x01\xa1\xff", b"\x91" + b"\x93\x04\x90\x91" * 50_000]
    assert set(Store().apply(list(map(Etcd, requests)))) == {errors.MALFORMED_OPERATION}


def test_nested_transactions_share_the_limit() -> None:
    read = m.RequestOp(request_range=m.RangeRequest(key=b"a"))
    txn = m.TxnRequest(success=[read, m.RequestOp(request_txn=m.TxnRequest(success=[read], failure=[read, read]))])
    to_txn(txn, 4)
    with pytest.raises(errors.EtcdError, match="too many operations"):
        to_txn(txn, 3)


@pytest.mark.parametrize("widths", [[3] * 9, [20, 20] + [1] * 40])
def test_transaction_with_too_many_nested_operations_is_refused(widths: list[int]) -> None:
    assert Store().write(nest(widths)) == errors.TOO_MANY_OPERATIONS


@pytest.mark.parametrize("widths", [[10_000], [64, 64], [1] * 64])
def test_long_or_deep_transaction_is_accepted(widths: list[int]) -> None:
    assert Store().write(nest(widths)).succeeded


def test_expiry_spares_later_lease_with_same_id() -> None:
    store = Store()
    store.apply([c.Skipped(), command(o.LeaseGrant(1, 5))])
    expiry = o.LeaseRevoke(1, etcd_of(store).leases[1].granted_at)
    assert store.write(expiry) == o.Done(1)
    store.write(o.LeaseGrant(1, 5))
    assert store.write(expiry) == errors.LEASE_NOT_FOUND


def test_quota_refuses_only_growth_until_automatic_compaction() -> None:
    store = fill(Store(), 10)
    quota = {"member_id": 2**64 - 1, "quota_bytes": etcd_of(store).size}
    assert store.write(PUT, **quota) == errors.NO_SPACE
    store.restore([store.save()])
    assert etcd_of(store).alarms == {o.Alarm(2**64 - 1, o.NOSPACE)}
    assert store.apply([c.KV("set", "a", b"1")]) == [True]
    assert store.write(o.Txn([], [EVERYTHING, o.DeleteRange(b"\0", o.NO_END)]), **quota).succeeded
    for operation in (PUT, o.LeaseGrant(1, 5), o.Txn([], [o.Txn([], [PUT])])):
        assert store.write(operation) == errors.NO_SPACE
    assert store.write(o.Compact(etcd_of(store).revision, disarms=True), **quota) == o.Done(etcd_of(store).revision)
    assert store.write(PUT, **quota) == o.PutResult(etcd_of(store).revision)


def test_leases_expire_during_a_corruption_alarm() -> None:
    store = Store()
    store.write(o.LeaseGrant(1, 5))
    store.write(o.SetAlarm(o.Alarm(1, o.CORRUPT), is_active=True))
    assert store.write(o.LeaseRevoke(1)) == errors.CORRUPT
    assert store.write(o.LeaseRevoke(1, etcd_of(store).leases[1].granted_at)) == o.Done(1)


def test_finished_cleanup_leaves_no_compacted_version_in_the_index() -> None:
    store = fill(Store(), 20_000)
    keyspace = etcd_of(store).keyspace
    before = keyspace.revision
    store.write(o.Compact(store.write(o.DeleteRange(b"\0", o.NO_END)).revision))
    assert any(keyspace.index.scan(b"", None, before))
    finish(keyspace.finish_cleanup())
    assert not any(keyspace.index.scan(b"", None, before))


@pytest.mark.parametrize("keys", [0, 3, 900])
def test_restore_compacts_at_higher_revision_and_keeps_members(keys: int) -> None:
    store, member = fill(Store(), 600), o.PublishMember(7, "s1", ("http://127.0.0.1:2379",))
    store.write(member)
    before, paused = etcd_of(store).revision, etcd_of(store).read(EVERYTHING)
    next(paused)
    restore(store, fill(Store(), keys).save())
    assert etcd_of(store).revision == etcd_of(store).compact_revision > before
    assert (store.write(EVERYTHING).count, etcd_of(store).members, store.used_capabilities) == (keys, {7: member}, {"etcd"})
    assert store.write(o.Range(b"a", revision=before)) == errors.COMPACTED
    assert store.write(PUT).revision > etcd_of(store).compact_revision
    assert finish(paused) == errors.STATE_REPLACED


def test_partial_restore_keeps_keys_and_history() -> None:
    store = fill(Store(), 3)
    restore(store, make_snapshot(scope=[ScopeRow(["a"], [])]))
    assert (count_keys(store), etcd_of(store).compact_revision) == (3, -1)


def test_state_without_etcd_commands_has_no_store() -> None:
    store = Store()
    restore(store, store.save())
    assert (store.feature(EtcdState).store, store.used_capabilities) == (None, set())


@pytest.mark.parametrize("section", ["etcd", "etcd_versions"])
@pytest.mark.parametrize("row", [b"\xc1", o.encode([b"a", 5, 5, 1, b""]), o.encode([1, 2, 3, [], []])])
def test_corrupt_snapshot_is_refused(section: str, row: bytes) -> None:
    rows: list[object] = [row]
    with pytest.raises(InvalidSnapshot):
        Store().restore([make_snapshot(**{section: rows})])


@pytest.mark.parametrize("operation", [o.LeaseRevoke(1), o.DeleteRange(b"\0", o.NO_END)])
def test_long_deletion_has_steps_and_appears_at_once(operation: o.Operation) -> None:
    store = Store()
    store.write(o.LeaseGrant(1, 5))
    fill(store, 3000, lease=1)
    counts = [count_keys(store) for _ in store.apply_in_steps([command(operation)], [])]
    assert counts.count(3000) > 20
    assert {*counts, count_keys(store)} == {3000, 0}


def test_page_does_not_scan_rest_of_range() -> None:
    store = fill(Store(), 10_000)
    page = o.Range(b"%032d" % 1000, b"1", limit=100, revision=etcd_of(store).revision)
    store.write(o.DeleteRange(b"%032d" % 5000))
    assert len(list(etcd_of(store).read(page))) < 10
    assert finish(etcd_of(store).read(page)).count == 9000


@pytest.mark.long
def test_size_is_close_to_memory_before_and_after_compaction() -> None:
    def measure() -> int:
        gc.collect()  # It empties Python's free lists, whose content depends on earlier tests.
        return tracemalloc.get_traced_memory()[0]

    store = fill(Store(), 1)
    gc.collect()
    tracemalloc.start()
    try:
        for _ in range(4):
            fill(store, 1000)
        assert measure() == pytest.approx(etcd_of(store).size, rel=0.2)
        store.write(o.Compact(etcd_of(store).revision))
        encode_varint.cache_clear()  # This cache has a fixed size, and is not part of the store.
        assert measure() == pytest.approx(etcd_of(store).size, rel=0.4)
    finally:
        tracemalloc.stop()


def test_too_many_nested_operations_are_refused_before_their_conversion() -> None:
    txn = m.TxnRequest(success=[m.RequestOp(request_range=m.RangeRequest(key=b"a"))] * 21)
    for _ in range(2):
        txn = m.TxnRequest(success=[m.RequestOp(request_txn=txn)] * 21)
    with pytest.raises(errors.EtcdError, match="too many operations"):
        to_txn(txn, 128)
