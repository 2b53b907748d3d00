"""Change feed: changes after an index, filters, batches, and missing changes."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.model import commands as c
from discovery.model.records import HealthCheck, NodeService
from discovery.model.rpc import requests as r
from discovery.state import change_feed
from discovery.state.containers.chunks import join_result
from discovery.state.store import StateStore
from tests.framework.schema import SCHEMA

from .store_helpers import StoreHarness, check, service


@pytest.fixture
def harness() -> StoreHarness:
    return StoreHarness()


def changes_after(store: StateStore, index: int, **filters: Any) -> list[tuple[Any, ...]]:
    """Return the changes after `index`. The feed must have all of them."""
    found = store.changes(r.ChangesRequest(min_query_index=index, **filters)).value
    assert found.complete
    return [(each.index, each.kind, each.key or each.node_name, each.id, each.deleted) for each in found.changes]


def test_feed_returns_the_latest_change_of_each_key(harness: StoreHarness) -> None:
    harness.set("a", b"1")
    harness.set("b", b"1")
    harness.set("a", b"2")
    harness.set("a", b"2")
    harness.delete("b")
    assert changes_after(harness.store, 1) == [(3, "key", "a", "", False), (5, "key", "b", "", True)]
    assert changes_after(harness.store, 3) == [(5, "key", "b", "", True)]
    assert changes_after(harness.store, 1, key_prefix="a") == [(3, "key", "a", "", False)]
    (change,) = harness.store.changes(r.ChangesRequest(min_query_index=1, key_prefix="a")).value.changes
    assert change.kv is not None
    assert (change.kv.value, change.kv.modify_index) == (b"2", 3)


def test_feed_omits_failed_commands(harness: StoreHarness) -> None:
    harness.set("a")
    harness.expect_error(c.Register(r.RegisterRequest(node="n", address="x", checks=[check("c", service_id="none")])))
    assert changes_after(harness.store, 1) == []


def test_feed_returns_nodes_services_and_checks(harness: StoreHarness) -> None:
    harness.set("k")
    harness.register("N1", "10.0.0.1", service=service("web", id="w1"), checks=[check("c", service_id="w1")])
    assert changes_after(harness.store, 1) == [
        (2, "node", "N1", "", False), (2, "service", "N1", "w1", False), (2, "check", "N1", "c", False),
    ]  # fmt: skip
    harness.register("N1", "10.0.0.1", service=service("web", id="w1"), checks=[check("c", service_id="w1")])
    assert changes_after(harness.store, 2) == []
    harness.apply(c.Deregister(r.DeregisterRequest(node="n1", service_id="w1")))
    assert changes_after(harness.store, 3) == [(4, "check", "N1", "c", True), (4, "service", "N1", "w1", True)]


def test_feed_filters_by_kind_node_and_service(harness: StoreHarness) -> None:
    harness.set("k")
    harness.register("n1", "10.0.0.1", service=service("web", id="w1"), checks=[check("c", service_id="w1")])
    harness.register("n2", "10.0.0.2", service=service("db", id="d1"))
    assert changes_after(harness.store, 1, kinds=["service"], service="WEB") == [(2, "service", "n1", "w1", False)]
    assert changes_after(harness.store, 1, kinds=["service", "check"], node="N2") == [(3, "service", "n2", "d1", False)]
    assert changes_after(harness.store, 1, kinds=["check"]) == [(2, "check", "n1", "c", False)]


def test_feed_finds_a_renamed_service_by_both_names(harness: StoreHarness) -> None:
    harness.register("n1", "10.0.0.1", service=service("web", id="w1"))
    harness.register("n1", "10.0.0.1", service=service("api", id="w1"))
    for name in ("web", "api"):
        assert changes_after(harness.store, 1, kinds=["service"], service=name) == [(2, "service", "n1", "w1", False)]


def test_feed_watch_fires_only_for_matching_keys(harness: StoreHarness) -> None:
    harness.set("k")
    read = harness.store.changes(r.ChangesRequest(min_query_index=1, kinds=["key"], key_prefix="a/"))
    watch = harness.watch(*read.topics)
    assert read.index == 1
    harness.set("b")
    assert not watch.fired
    harness.set("a/x")
    assert watch.fired


def test_feed_without_an_index_returns_the_current_index(harness: StoreHarness) -> None:
    harness.set("k")
    harness.set("l")
    found = harness.store.changes(r.ChangesRequest()).value
    assert (found.changes, found.index, found.complete) == ([], 2, True)


def test_feed_advances_past_changes_that_do_not_match(harness: StoreHarness) -> None:
    harness.set("k")
    harness.set("l")
    found = harness.store.changes(r.ChangesRequest(min_query_index=1, kinds=["node"]))
    assert (found.index, found.value.changes, found.value.index) == (1, [], 2)


def test_feed_reports_missing_changes(harness: StoreHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(change_feed, "CAPACITY", 4)
    store = StateStore(SCHEMA)
    store.apply([c.KV("set", f"k{number}", b"") for number in range(6)])
    found = store.changes(r.ChangesRequest(min_query_index=1))
    assert not found.value.complete
    assert found.index > 1
    assert [each.index for each in store.changes(r.ChangesRequest(min_query_index=2)).value.changes] == [3, 4, 5, 6]
    ahead = store.changes(r.ChangesRequest(min_query_index=99))
    assert (ahead.value.complete, ahead.value.index, ahead.index > 99) == (False, 6, True)


def test_feed_is_empty_after_a_restore(harness: StoreHarness) -> None:
    harness.set("a")
    harness.set("b")
    other = StateStore(SCHEMA)
    other.restore(list(harness.store.capture().chunks()))
    assert not other.changes(r.ChangesRequest(min_query_index=1)).value.complete
    assert changes_after(other, 2) == []
    other.apply([c.KV("set", "c", b"")])
    assert changes_after(other, 2) == [(3, "key", "c", "", False)]


def test_feed_is_empty_after_a_restore_through_the_log(harness: StoreHarness) -> None:
    for number in range(9):
        harness.set(f"k{number}")
    data = b"".join(harness.store.capture().chunks())
    other = StoreHarness()
    other.apply(c.RestoreChunk("r", data, last=True))
    assert other.store.index == 9
    assert not other.store.changes(r.ChangesRequest(min_query_index=5)).value.complete


def test_feed_batches_never_split_a_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(change_feed, "BATCH_SIZE", 3)
    store = StateStore(SCHEMA)
    requests = [r.RegisterRequest(node=f"n{number}", address="1") for number in range(5)]
    many = c.RegisterMany(list(map(c.encode_registration, requests)))
    store.apply([c.KV("set", "a", b""), many, c.KV("set", "b", b"")])
    found = store.changes(r.ChangesRequest(min_query_index=1)).value
    assert [each.index for each in found.changes] == [2] * 5
    assert [each.index for each in store.changes(r.ChangesRequest(min_query_index=found.index)).value.changes] == [3]


# --- Random commands --------------------------------------------------------------------------------------------------

NODES = st.sampled_from(["n1", "n2"])
IDS = st.sampled_from(["a", "b"])
KEYS = st.sampled_from(["x", "y", "x/z"])
COMMANDS = st.one_of(
    st.builds(lambda key, value: c.KV("set", key, value), KEYS, st.sampled_from([b"1", b"2"])),
    st.builds(lambda key: c.KV("delete", key), KEYS),
    st.builds(lambda key: c.KV("delete-tree", key), KEYS),
    st.builds(
        lambda node, name, status: c.Register(
            r.RegisterRequest(
                node=node,
                address="10.0.0.1",
                service=NodeService(id=name, service=name),
                checks=[HealthCheck(node=node, check_id=name, service_id=name, status=status)],
            )
        ),
        NODES, IDS, st.sampled_from(["passing", "critical"]),
    ),
    st.builds(lambda node, name: c.Deregister(r.DeregisterRequest(node=node, service_id=name)), NODES, IDS),
    st.builds(lambda node: c.Deregister(r.DeregisterRequest(node=node)), NODES),
)  # fmt: skip


class Subscriber:
    """Client that maintains a copy of the state from the feed alone."""

    def __init__(self) -> None:
        self.items: dict[tuple[str, str, str], object] = {}
        self.index = 1

    def update(self, store: StateStore) -> None:
        found = store.changes(r.ChangesRequest(min_query_index=self.index)).value
        assert found.complete
        for change in found.changes:
            item = (change.kind, change.key or change.node_name, change.id)
            if change.deleted:
                self.items.pop(item, None)
            else:
                self.items[item] = change.kv or change.check or change.service or change.node
        self.index = found.index


def read_all_items(store: StateStore) -> dict[tuple[str, str, str], object]:
    items: dict[tuple[str, str, str], object] = {("key", entry.key, ""): entry for entry in store.kv.list_under("").value}
    for info in join_result(store.catalog_reads.node_dump()).value:
        items |= {("service", info.node, each.id): each for each in info.services or ()}
        items |= {("check", info.node, each.check_id): each for each in info.checks or ()}
    return items | {("node", node.node, ""): node for node in join_result(store.catalog_reads.nodes()).value}


@settings(deadline=None)
@given(st.lists(st.lists(COMMANDS, max_size=4), max_size=12))
def test_subscriber_reconstructs_the_whole_state(blocks: list[list[c.Command]]) -> None:
    store, subscriber = StateStore(SCHEMA), Subscriber()
    store.apply([c.KV("set", "first", b"")])
    subscriber.items = read_all_items(store)
    for block in blocks:
        store.apply(block)
        subscriber.update(store)
        assert subscriber.items == read_all_items(store)
