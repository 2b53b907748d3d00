"""Commands that change or replace many rows run in short steps."""

from collections.abc import Sequence

from discovery.model import commands as c
from discovery.model.records import DirEntry, HealthCheck, NodeService
from discovery.model.rpc import requests as r
from discovery.state.store import Result, StateStore
from tests.framework.schema import SCHEMA

KEYS = 5000
INSTANCES = 500


def create_store() -> StateStore:
    store = StateStore(SCHEMA)
    store.apply([c.KV("set", f"key/{number}", b"v") for number in range(KEYS)])
    for number in range(INSTANCES):
        service = NodeService(id=f"web-{number}", service="web")
        check = HealthCheck(check_id=f"c-{number}", status="passing", service_id=service.id)
        store.apply([c.Register(r.RegisterRequest(node=f"n{number % 9}", address="10.0.0.1", service=service, checks=[check]))])
    return store


def apply(store: StateStore, command: c.Command) -> int:
    """Apply a command, which must succeed, and return the number of its steps."""
    results: list[Result] = []
    count = sum(1 for _ in store.apply_in_steps([command], results))
    assert not isinstance(results[0], Exception)
    return count


def encode(store: StateStore) -> Sequence[bytes]:
    return list(store.capture().chunks())


def test_restore_loads_and_releases_rows_in_steps() -> None:
    source, store = create_store(), create_store()
    old_keys = store.kv.list_in_chunks("").value
    first = next(old_keys)
    source.apply([c.KV("set", "new", b"v")])
    command = c.RestoreChunk("id", b"".join(encode(source)), last=True)
    assert apply(store, command) > (KEYS + 2 * INSTANCES) / 128
    assert encode(store) == encode(source)
    # A read that began before the restore returns the old state.
    assert len(first) + sum(map(len, old_keys)) == KEYS


def test_installed_snapshot_releases_the_replaced_rows_in_steps() -> None:
    source, store = create_store(), StateStore(SCHEMA)
    assert len(list(store.install_snapshot(encode(source)))) > (KEYS + 2 * INSTANCES) / 128
    assert encode(store) == encode(source)
    assert len(list(store.install_snapshot(encode(StateStore(SCHEMA))))) > KEYS / 256


def test_tombstones_are_reaped_in_steps() -> None:
    store = create_store()
    apply(store, c.KV("delete-tree", "key/"))
    assert store.has_tombstones(store.index)
    assert apply(store, c.ReapTombstones(store.index)) >= KEYS
    assert not store.has_tombstones(store.index)


def test_large_transaction_releases_its_journal() -> None:
    store = create_store()
    operation = r.TxnOp(kv=r.TxnKVOp(verb="delete-tree", dir_ent=DirEntry(key="key/")))
    apply(store, c.Txn(r.TxnRequest(ops=[operation])))
    assert store.kv.list_under("").value == []
    assert not store._changes.journal
