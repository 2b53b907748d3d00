"""Costs of a large state: memory per row, and operations whose cost must not depend on the number of rows."""

import gc
import tracemalloc
from collections.abc import Callable

import pytest

from discovery.model import commands as c
from discovery.model import records as m
from discovery.model.rpc import requests as r
from discovery.state import kv
from discovery.state.containers.ordered_map import OrderedMap, Run
from discovery.state.store import StateStore
from tests.framework.schema import SCHEMA, decode_block

from .store_helpers import encode_snapshot

KEYS = 20_000
INSTANCES = 4_000


def measure_memory(work: Callable[[], object]) -> int:
    """Return the memory in bytes that the result of `work` occupies."""
    gc.collect()
    tracemalloc.start()
    try:
        before, _ = tracemalloc.get_traced_memory()
        result = work()
        gc.collect()
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    del result
    return after - before


def fill_with_keys(count: int = KEYS) -> StateStore:
    store = StateStore(SCHEMA)
    for start in range(0, count, 1000):
        block = [c.KV("set", f"service/app-{number:07}/config", b"some-%d" % number) for number in range(start, start + 1000)]
        store.apply(decode_block(c.encode_block(block)))
    return store


def registration(number: int) -> c.Register:
    """Return a registration of an instance with a check. Each node has 10 instances, and each service has 1000."""
    node, name = f"node-{number // 10}", f"app-{number // 1000}"
    service = m.NodeService(
        id=f"{name}-{number}", service=name, tags=["primary", "v1"], address="10.1.0.1", port=80, meta={"version": "1.2.3"}
    )
    check = m.HealthCheck(check_id=f"service:{name}-{number}", name="alive", status=m.PASSING, service_id=service.id, type="http")
    return c.Register(r.RegisterRequest(datacenter="dc1", node=node, address="10.0.0.1", service=service, checks=[check]))


def fill_with_services(count: int = INSTANCES) -> StateStore:
    store = StateStore(SCHEMA)
    for start in range(0, count, 100):
        block = c.encode_block([registration(number) for number in range(start, start + 100)])
        assert set(store.apply(decode_block(block))) == {None}
    return store


def restore_store(data: bytes) -> StateStore:
    store = StateStore(SCHEMA)
    store.restore([data])
    return store


def test_small_key_needs_little_memory() -> None:
    assert measure_memory(fill_with_keys) / KEYS < 360
    data = encode_snapshot(fill_with_keys())
    assert measure_memory(lambda: restore_store(data)) / KEYS < 360


def test_instance_with_a_check_needs_little_memory() -> None:
    assert measure_memory(fill_with_services) / INSTANCES < 1815
    data = encode_snapshot(fill_with_services())
    assert measure_memory(lambda: restore_store(data)) / INSTANCES < 1900


def test_capture_does_not_copy_keys() -> None:
    store = fill_with_keys()
    assert measure_memory(store.capture) < KEYS


def test_listing_directories_does_not_read_their_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    store = StateStore(SCHEMA)
    store.apply([c.KV("set", f"d/{directory}/{number}", b"v") for directory in range(10) for number in range(500)])
    store.kv.keys("d/", "/")
    lookup_count = 0

    def counting(rows: OrderedMap[m.DirEntry], start: str, find: Callable[..., Run] = OrderedMap.some_keys_from) -> Run:
        nonlocal lookup_count
        lookup_count += 1
        return find(rows, start)

    monkeypatch.setattr(OrderedMap, "some_keys_from", counting)
    monkeypatch.setattr(kv.KVStore, "entries", lambda *_: pytest.fail("the index was computed from all entries"))
    assert store.kv.keys("d/", "/").value == [f"d/{directory}/" for directory in range(10)]
    # One search for each directory, and one that finds the end.
    assert lookup_count == 11

    store.apply([c.KV("set", f"e/{directory}/only", b"v") for directory in range(100)])
    list(store.kv.compute_index("e/"))
    lookup_count = 0
    assert len(store.kv.keys("e/", "/").value) == 100
    assert lookup_count <= 3, "a directory with one key needs no search"


def test_lookup_of_a_very_long_key_needs_little_memory() -> None:
    """Check that the search for tombstones of trees does not try every prefix of the key."""
    store = StateStore(SCHEMA)
    store.apply([c.KV("set", f"big/{number}", b"v") for number in range(10_001)])
    store.apply([c.KV("delete-tree", "big/")])
    long_key = "big/" + "x" * 500_000
    assert measure_memory(lambda: store.kv.get(long_key)) < 10_000
    assert store.kv.get(long_key).index == store.index


def test_deleting_a_very_large_tree_leaves_one_tombstone() -> None:
    store = StateStore(SCHEMA)
    store.apply([c.KV("set", f"big/{number}", b"v") for number in range(10_001)])
    store.apply([c.KV("set", "small/1", b"v"), c.KV("delete-tree", "small/")])
    assert store.kv.get("big/none").index == 1
    store.apply([c.KV("delete-tree", "big/")])
    assert (
        store.kv.list_under("big/").index == store.kv.get("big/7").index == store.kv.list_under("big/none/").index == store.index
    )
    assert store.kv.get("small/2").index == 1
    copy = restore_store(encode_snapshot(store))
    assert copy.kv.list_under("big/").index == copy.kv.get("big/7").index == store.index
    assert copy.has_tombstones(store.index)
    copy.apply([c.ReapTombstones(store.index)])
    assert copy.kv.get("big/7").index == 1
