"""Limits for the keys that transactions and revocations visit."""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Any

import grpc
import pytest

from discovery.features.etcd.state import costs, errors
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.ranges import find_stop
from tests.server.rig import start_cluster

from .helpers import Client, write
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
        expected = costs.Cost(sum(covers), sum(max(0, each - 4) for each in covers), max(covers), 1)
        assert costs.estimate(etcd_of(store), txn, None) == expected


async def test_leader_refuses_only_transactions_that_repeat_many_keys(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        backend = await cluster.nodes[0].server.context.load_feature("etcd")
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
        backend = await server.context.load_feature("etcd")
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
