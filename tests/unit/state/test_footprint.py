"""The state needs little more memory for a snapshot, a restart or a deletion than the leader has measured."""

import tracemalloc
from collections.abc import Callable, Iterator
from random import Random

import pytest

from discovery.model import commands as c
from discovery.model.acl import AuthMethod, TokenRow
from discovery.model.records import CRITICAL
from discovery.model.rpc.requests import ChangesRequest, TxnRequest
from discovery.state.catalog_state import LONG_LIST
from discovery.state.snapshot import SortedCopy
from discovery.state.store import StateStore
from tests.framework.heap import freeze_heap, read_traced_bytes

from .store_helpers import StoreHarness, check, deregistration, encode_snapshot, kv_op, registration, service, session, uuid

ROWS = 300
LONG = "x" * 4000
UMLAUTS = "ä" * 4000


def share_tags(number: int) -> c.Register:
    """Register instances that share their tags with the first one. The last sorts before them, and has other tags."""
    is_last = number == ROWS - 1
    return registration(service=service(id="a" if is_last else f"b{number}", tags=[] if is_last else [LONG] * 4))


ROW_KINDS: dict[str, Callable[[int], c.Command]] = {
    "keys with umlauts": lambda number: c.KV("set", f"{number}{UMLAUTS}"),
    "nodes with umlauts": lambda number: registration(f"N{number}{UMLAUTS}"),
    "bulk registrations": lambda number: c.RegisterMany([c.encode_registration(registration(f"{number}{UMLAUTS}").request)]),
    "long names": lambda number: registration(name := f"{number}{LONG}", service=service(name), checks=[check(service_id=name)]),
    "names with capitals": lambda number: registration(
        name := f"N{number}{LONG}", service=service(name), checks=[check(str(each), service_id=name) for each in range(5)]
    ),
    "shared tags": share_tags,
    "sessions": session,
}


@pytest.fixture(autouse=True)
def tracing() -> Iterator[None]:
    tracemalloc.start()
    with freeze_heap():
        yield
    tracemalloc.stop()


def apply_from_log(store: StateStore, commands: list[c.Command]) -> None:
    results = store.apply(store.schema.decode_block(c.encode_block(commands)))
    assert not any(isinstance(result, Exception) for result in results)


def measure_snapshot_growth(store: StateStore) -> int:
    before = read_traced_bytes()
    encode_snapshot(store)
    return read_traced_bytes() - before


@pytest.mark.parametrize("kind", ROW_KINDS)
def test_state_keeps_its_size_in_snapshots_and_restarts(kind: str) -> None:
    harness = StoreHarness()
    harness.register()
    store = harness.store
    loaded = StoreHarness().store
    list(loaded.install_snapshot([encode_snapshot(store)]))
    start = read_traced_bytes()
    for number in range(ROWS * 10 if kind == "sessions" else ROWS):
        apply_from_log(store, [ROW_KINDS[kind](number)])
    store.feed.reset(store.index)
    size = read_traced_bytes() - start
    assert measure_snapshot_growth(store) < size * 0.1

    snapshot = encode_snapshot(store)
    start = read_traced_bytes()
    list(loaded.install_snapshot([snapshot]))
    assert read_traced_bytes() - start < size * 1.1
    assert measure_snapshot_growth(loaded) < size * 0.1
    assert encode_snapshot(loaded) == snapshot


DELETIONS: dict[str, tuple[Callable[[int], c.Command], c.Command]] = {
    "tree": (lambda number: c.KV("set", str(number)), c.KV("delete-tree", "")),
    "auth method": (
        lambda number: c.AclSet(tokens=[TokenRow(uuid(number), uuid(number + 10**6), auth_method="m")]),
        c.AclDelete(auth_methods=["m"]),
    ),
    "node": (session, deregistration("n1")),
    "failed check": (lambda number: session(number, node_checks=["c"]), registration(checks=[check(status=CRITICAL)])),
}


@pytest.mark.long
@pytest.mark.parametrize("kind", DELETIONS)
def test_large_deletion_frees_its_rows_meanwhile(kind: str) -> None:
    create, deletion = DELETIONS[kind]
    store = StoreHarness().store
    store.apply([registration(checks=[check()]), c.AclSet(auth_methods=[AuthMethod(name="m", type="jwt")])])
    apply_from_log(store, list(map(create, range(15 * LONG_LIST))))
    size = read_traced_bytes()
    tracemalloc.reset_peak()
    apply_from_log(store, [deletion])
    assert tracemalloc.get_traced_memory()[1] < size * 1.2
    assert not any((store.kv.rows, store.acl.tokens.rows, store.sessions.table.rows))


def test_feed_has_all_changes_of_a_large_deletion() -> None:
    store = StoreHarness().store
    store.apply([registration(service=service()), *map(session, range(LONG_LIST))])
    index = store.index
    store.apply([deregistration("n1")])
    assert sorted(str(each.object.id) for each in store.feed.list_objects_after(index) or ()) == sorted(
        map(uuid, range(LONG_LIST))
    )
    assert {each.kind for each in store.changes(ChangesRequest(min_query_index=index)).value.changes} == {"node", "service"}


def test_failed_command_after_a_large_deletion_leaves_no_version() -> None:
    store = StoreHarness().store
    store.apply([c.KV("set", f"old/{number}") for number in range(2 * LONG_LIST)])
    failing = c.Txn(TxnRequest(ops=[kv_op("set", "new"), kv_op("get", "missing")]))
    store.apply([c.KV("delete-tree", "old/"), failing])
    assert not list(store.feed.versions.iterate_after(0, ("new",)))


@pytest.mark.parametrize("count", [0, 1, 4096, 9000])
def test_sorted_copy_has_the_earlier_items_in_order(count: int) -> None:
    rows = {key: object() for key in Random(count).sample(range(10**6), count)}
    expected = [(-1, None), *sorted(rows.items())]
    copy = SortedCopy(rows, {-1: None})
    rows.clear()
    assert list(copy.items()) == list(copy.items()) == expected
