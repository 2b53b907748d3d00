"""The catalog state during blocks that change only keys."""

from hypothesis import given
from hypothesis import strategies as st

from discovery.model import commands as c
from discovery.model.records import DirEntry, Node
from discovery.model.rpc import requests as r
from discovery.state.catalog_state import CatalogState, changes_only_keys
from discovery.state.store import StateStore
from tests.framework.schema import SCHEMA

from .commands import commands

logs = st.lists(commands, min_size=1, max_size=40)


def read_all(state: CatalogState) -> list[object]:
    tables = (state.catalog.nodes, state.catalog.services, state.catalog.checks, state.coordinates.table, state.acl.tokens)
    return [state.catalog_reads.service_dump(None).index, state.list_catalog_changes(0), *(dict(table.rows) for table in tables)]


@given(logs, logs)
def test_block_of_keys_never_changes_the_catalog_state(before: list[c.Command], after: list[c.Command]) -> None:
    store = StateStore(SCHEMA)
    store.apply(before)
    state = store.catalog_state
    expected = read_all(state)
    block = [command for command in after if changes_only_keys([command])]
    for _ in store.apply_in_steps(block, []):
        assert read_all(state) == expected
        assert state.index in (len(before), len(before) + len(block))
    assert read_all(state) == expected
    assert state.index == store.index


@given(logs)
def test_catalog_state_follows_a_restore(log: list[c.Command]) -> None:
    source, restored = StateStore(SCHEMA), StateStore(SCHEMA)
    source.apply(log)
    restored.restore(source.capture().chunks())
    assert restored.catalog_state.index == source.index
    assert restored.catalog_state.catalog.nodes.rows == source.catalog.nodes.rows


def test_transaction_changes_only_keys_if_all_its_operations_do() -> None:
    key, node = r.TxnOp(kv=r.TxnKVOp("set", DirEntry(key="a"))), r.TxnOp(node=r.TxnNodeOp("set", Node(node="n1")))
    assert changes_only_keys([c.KV("set", "a"), c.Txn(r.TxnRequest(ops=[key, key]))])
    assert not changes_only_keys([c.KV("set", "a"), c.Txn(r.TxnRequest(ops=[key, node]))])


def test_catalog_changes_from_before_a_restore_are_unknown() -> None:
    store = StateStore(SCHEMA)
    store.apply([c.Register(r.RegisterRequest(node="n1", address="10.0.0.1"))])
    assert store.list_catalog_changes(0)
    store.restore(store.capture().chunks())
    assert (store.list_catalog_changes(0), store.list_catalog_changes(store.index)) == (None, [])
