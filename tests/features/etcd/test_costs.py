"""Limits for the keys that transactions and revocations visit."""

import asyncio
import tracemalloc
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Any

import grpc
import pytest

from discovery.features.etcd.rpc import install
from discovery.features.etcd.state import costs, errors
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.ranges import find_stop
from tests.framework.features.etcd.helpers import Client, write
from tests.framework.server_rig import start_cluster

from .state.helpers import Store, etcd_of

EXISTS = o.Compare(b"k", o.TARGET_VERSION, o.GREATER, 0, range_end=b"l")
PARTS = {
    "conditions": o.Txn([EXISTS] * 40),
    "ranges": o.Txn(success=[o.Range(b"k", b"l")] * 40),
    "deletions": o.Txn(failure=[o.DeleteRange(b"k", b"l")] * 40),
}


def fill(count: int, lease: int = 0) -> o.Txn:
    return o.Txn(success=[o.Put(b"k%05d" % number, lease=lease) for number in range(count)])


@pytest.mark.parametrize("seed", range(5))
def test_estimate_counts_the_keys_of_generated_ranges(seed: int) -> None:
    random, store = Random(seed), Store()
    store.write(fill(1000))
    keys = [b"k%05d" % number for number in range(1000)]
    for _ in range(10):
        bounds = [(random.choice(keys), random.choice([random.choice(keys)] * 3 + [o.NO_END])) for _ in range(12)]
        stops = [(start, find_stop(start, end) or b"z") for start, end in bounds]
        covers = [sum(start <= key < stop for start, stop in stops) for key in keys]
        nested = o.Txn(failure=[o.Range(*each) for each in bounds[4:8]], success=[o.DeleteRange(*each) for each in bounds[8:]])
        txn = o.Txn([o.Compare(start, range_end=end) for start, end in bounds[:4]], [nested, o.Put(b"a")])
        expected = costs.Cost(sum(covers), sum(max(0, each - 4) for each in covers), max(covers), 1, 1)
        assert costs.estimate(etcd_of(store), txn, None) == expected


async def test_leader_refuses_only_transactions_that_repeat_many_keys(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        backend = await cluster.nodes[0].server.context.load_feature(install)
        costly = [o.Txn(success=[o.Put(b"a"), *[part] * 10]) for part in PARTS.values()]
        assert {type(each) for each in await write(backend, *costly)} == {o.TxnResult}
        # The keys are not stored yet when the leader checks the transactions.
        same_entry, (next_entry,) = await asyncio.gather(write(backend, fill(1000), costly[0]), write(backend, costly[0]))
        revision = backend.store.revision
        *stored, put = await write(backend, *costly, o.Put(b"b"))
        for result in (same_entry[1], next_entry, *stored):
            assert isinstance(result, o.Failure)
            assert "400 ranges of the txn request cover the same keys" in result.text
        assert put == o.PutResult(revision + 1)
        disjoint = o.Txn(success=[o.Range(b"k%03d" % number, b"k%03d" % (number + 1)) for number in range(128)])
        assert {type(each) for each in await write(backend, o.Txn([EXISTS] * 128, [o.Put(b"a")]), disjoint)} == {o.TxnResult}


async def test_log_has_one_costly_proposal_at_a_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        server = cluster.nodes[0].server
        backend = await server.context.load_feature(install)
        await write(backend, o.LeaseGrant(1, 600), fill(5000, lease=1))
        order, propose = list[type](), server.replica.propose_keys

        def record(commands: Sequence[Any]) -> Any:
            order.extend(type(o.decode_request(each.request).operation) for each in commands)
            return propose(commands)

        monkeypatch.setattr(server.replica, "propose_keys", record)
        operations: list[o.Operation] = [*[o.Txn([EXISTS], [o.Put(b"a")])] * 3, o.LeaseRevoke(1), o.Put(b"b")]
        results = await asyncio.gather(*(write(backend, each) for each in operations))
        assert not any(isinstance(result, o.Failure) for [result] in results)
        assert order == [o.Txn, o.Put, o.Txn, o.Txn, o.LeaseRevoke]


def test_keys_of_a_lease_count_for_a_user_and_refusal_needs_permission() -> None:
    store, caller = Store(), o.Caller("user")
    store.write(o.LeaseGrant(1, 600))
    store.write(fill(1000, lease=1))
    etcd, put, txn = etcd_of(store), o.Put(b"a", lease=1), o.Txn([EXISTS] * 400)
    assert costs.estimate(etcd, put, caller).visits == 0
    etcd.auth.is_enabled = True
    assert costs.estimate(etcd, put, caller).visits == 1000
    assert costs.find_refusal(etcd, txn, caller, costs.estimate(etcd, txn, caller), 1000) == errors.PERMISSION_DENIED


def test_read_only_transaction_has_a_limit_too(client: Client) -> None:
    for start in range(0, 1000, 100):
        puts = [{"request_put": {"key": b"costs/%d" % number}} for number in range(start, start + 100)]
        client.call("Txn", success=puts)
    nested = {"request_txn": {"compare": [{"key": b"costs/", "range_end": b"costs0", "result": o.GREATER}] * 50}}
    assert client.call("Txn", success=[nested] * 6).succeeded
    with pytest.raises(grpc.RpcError, match="2500 ranges of the txn request cover the same keys"):
        client.call("Txn", success=[nested] * 50)


LARGE = b"x" * 2**20
GET = o.Range(b"k")


@pytest.mark.parametrize(
    "read",
    [
        GET,
        o.Range(b"k", b"l"),
        o.Range(b"k", b"l", limit=1),
        o.Range(b"j", b"l", limit=1, sort_target=o.BY_VALUE),
        o.Range(b"l", b"m", keys_only=True),
        o.Range(b"old", revision=2),
    ],
)
def test_transaction_may_not_repeat_many_bytes(read: o.Range) -> None:
    store = Store()
    store.write(o.Txn(success=[o.Put(b"j"), o.Put(b"k", LARGE), o.Put(b"l" + LARGE), o.Put(b"old", LARGE)]))
    store.write(o.DeleteRange(b"old"))
    etcd = etcd_of(store)
    few, many = (o.Txn(success=[read] * count) for count in (60, 70))
    assert costs.find_refusal(etcd, few, None, costs.estimate(etcd, few, None), costs.MAX_REPEATED_IN_READ) is None
    refusal = costs.find_refusal(etcd, many, None, costs.estimate(etcd, many, None), costs.MAX_REPEATED_IN_READ)
    assert refusal is not None
    assert "70 reads of the txn request cover the same keys" in refusal.text


async def test_leader_counts_the_bytes_of_puts_that_are_not_stored_yet(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        backend = await cluster.nodes[0].server.context.load_feature(install)
        put, gets = o.Put(b"k", LARGE), o.Txn(success=[GET] * 100)
        [same_txn] = await write(backend, o.Txn(success=[put, gets]))
        (_, same_entry), [next_entry] = await asyncio.gather(write(backend, put, gets), write(backend, gets))
        for result in (same_txn, same_entry, next_entry):
            assert isinstance(result, o.Failure)
            assert "100 reads of the txn request cover the same keys" in result.text


def test_large_values_may_be_read_once_counted_and_paged() -> None:
    store, keys = Store(), [b"k%03d" % number for number in range(80)]
    for key in keys:
        store.write(o.Put(key, LARGE))
    etcd = etcd_of(store)
    for txn in (
        o.Txn(success=[o.Range(key) for key in keys], failure=[o.Range(b"k", b"l")] * 3),
        o.Txn([EXISTS] * 100, [o.Range(b"k", b"l", count_only=True)] * 100),
        o.Txn(success=[o.Range(key, b"l", limit=1) for key in keys[::8]]),
    ):
        assert costs.find_refusal(etcd, txn, None, costs.estimate(etcd, txn, None), costs.MAX_REPEATED_IN_WRITE) is None


def test_condition_does_not_copy_a_large_value() -> None:
    store = Store()
    store.write(o.Put(b"k", LARGE))
    tracemalloc.start()
    try:
        result = store.write(o.Txn([o.Compare(b"k", o.TARGET_VALUE, o.GREATER, value=b"xx")], [o.Put(b"a")]))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert isinstance(result, o.TxnResult)
    assert result.succeeded
    assert peak < len(LARGE) / 2


def test_read_only_transaction_may_not_repeat_a_large_value(client: Client) -> None:
    client.call("Put", key=b"costs-large", value=LARGE)
    with pytest.raises(grpc.RpcError, match="100 reads of the txn request cover the same keys"):
        client.call("Txn", success=[{"request_range": {"key": b"costs-large"}}] * 100)
