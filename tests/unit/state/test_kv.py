"""KV entries: conditional writes, lists, trees and indexes (reference: HTTP API 2, 1.9)."""

from itertools import islice

import pytest

from discovery.model import commands as c
from discovery.state import kv, kv_tombstones
from discovery.state.containers.chunks import join_result
from discovery.state.containers.tables import MIN_INDEX

from .store_helpers import StoreHarness, encode_snapshot, kv_op


@pytest.fixture
def harness() -> StoreHarness:
    return StoreHarness()


def test_every_command_increments_the_state_index(harness: StoreHarness) -> None:
    harness.set("a")
    harness.set("a")
    harness.delete("missing")
    assert harness.store.index == 3
    assert (harness.entry("a").create_index, harness.entry("a").modify_index) == (1, 1)


def test_commands_of_a_block_have_separate_indexes(harness: StoreHarness) -> None:
    assert harness.store.apply([c.KV("set", "a", b"1"), c.KV("set", "b", b"1"), c.KV("set", "a", b"2")]) == [True, True, True]
    assert (harness.entry("a").create_index, harness.entry("a").modify_index, harness.entry("b").modify_index) == (1, 3, 2)


def test_set_replaces_flags_and_keeps_create_index(harness: StoreHarness) -> None:
    harness.set("a", b"1", 7)
    harness.set("a", b"1")
    entry = harness.entry("a")
    assert (entry.flags, entry.create_index, entry.modify_index) == (0, 1, 2)


def test_recreated_key_has_a_new_create_index(harness: StoreHarness) -> None:
    harness.set("a")
    harness.delete("a")
    harness.set("a")
    assert harness.entry("a").create_index == 3


@pytest.mark.parametrize(
    ("existing", "index", "succeeds"), [(False, 0, True), (False, 5, False), (True, 0, False), (True, 1, True), (True, 2, False)]
)
def test_cas_writes_only_at_the_given_index(harness: StoreHarness, existing: bool, index: int, succeeds: bool) -> None:
    if existing:
        harness.set("a", b"old")
    assert harness.apply(c.KV("cas", "a", b"new", index=index)) is succeeds
    found = harness.store.kv.get("a").value
    assert (found.value if found else None) == (b"new" if succeeds else b"old" if existing else None)


@pytest.mark.parametrize(
    ("existing", "index", "succeeds"), [(False, 0, True), (False, 5, True), (True, 0, False), (True, 1, True), (True, 9, False)]
)
def test_delete_cas_deletes_only_at_the_given_index(harness: StoreHarness, existing: bool, index: int, succeeds: bool) -> None:
    if existing:
        harness.set("a")
    assert harness.apply(c.KV("delete-cas", "a", index=index)) is succeeds
    assert (harness.store.kv.get("a").value is None) == (succeeds or not existing)


def test_cas_with_identical_content_keeps_the_index(harness: StoreHarness) -> None:
    harness.set("a", b"1")
    assert harness.apply(c.KV("cas", "a", b"1", index=1)) is True
    assert harness.entry("a").modify_index == 1


def test_unknown_kv_operation_is_refused(harness: StoreHarness) -> None:
    assert harness.expect_error(c.KV("zap", "a")) == "Invalid KVS operation 'zap'"


def test_list_is_in_bytewise_order(harness: StoreHarness) -> None:
    keys = ["b", "a/é", "a/z", "a", "a0", "a/\U0001f600", "a/\uffff", "a/A", "a/\U0010ffff", "a/\U0010ffffx"]
    for key in keys:
        harness.set(key)
    expected = sorted((key for key in keys if key.startswith("a/")), key=lambda key: key.encode())
    assert [entry.key for entry in harness.store.kv.list_under("a/").value] == expected
    assert harness.store.kv.keys("a/", "").value == expected
    assert [entry.key for entry in harness.store.kv.list_under("a/\U0010ffff").value] == ["a/\U0010ffff", "a/\U0010ffffx"]
    assert len(harness.store.kv.list_under("").value) == len(keys)


@pytest.mark.parametrize(
    ("prefix", "separator", "names"),
    [
        ("web/", "/", ["web/a/", "web/b"]),
        ("web", "/", ["web/", "web2/"]),
        ("web/", "", ["web/a/1", "web/a/2", "web/b"]),
        ("", "/", ["other", "web/", "web2/"]),
        ("web/", "a/", ["web/a/", "web/b"]),
        ("web/a/", "/", ["web/a/1", "web/a/2"]),
        ("nothing", "/", []),
    ],
)
def test_keys_are_cut_after_the_separator(harness: StoreHarness, prefix: str, separator: str, names: list[str]) -> None:
    for key in ("web/a/1", "web/a/2", "web/b", "web2/x", "other"):
        harness.set(key)
    assert harness.store.kv.keys(prefix, separator).value == names


def test_key_has_its_own_index(harness: StoreHarness) -> None:
    harness.set("a")
    harness.set("b")
    assert harness.store.kv.get("a").index == 1


def test_key_that_never_existed_has_the_minimum_index(harness: StoreHarness) -> None:
    assert harness.store.kv.get("never").index == MIN_INDEX
    harness.set("a")
    harness.delete("a")
    harness.set("b")
    assert harness.store.kv.get("never").index == MIN_INDEX


def test_deleted_key_has_the_index_of_its_deletion(harness: StoreHarness) -> None:
    harness.set("a")
    harness.delete("a")
    harness.set("b")
    assert harness.store.kv.get("a").index == 2


def test_key_deleted_with_its_tree_has_the_deletion_index(harness: StoreHarness) -> None:
    harness.set("d/a")
    harness.delete("d/a")
    harness.set("d/a")
    harness.delete_tree("d/")
    harness.set("b")
    assert harness.store.kv.get("d/a").index == 4


def test_prefix_has_the_index_of_its_last_write_or_deletion(harness: StoreHarness) -> None:
    harness.set("d/a")
    harness.set("d/b")
    harness.set("e")
    assert harness.store.kv.list_under("d/").index == 2
    harness.delete("d/a")
    harness.set("e", b"2")
    assert harness.store.kv.list_under("d/").index == harness.store.kv.keys("d/", "/").index == 4
    assert harness.store.kv.list_under("x").index == harness.store.kv.list_under("").index == 5


@pytest.mark.parametrize(
    ("prefix", "key", "fires"),
    [
        ("config/shop/", "config/application/color", True),
        ("config/shop/", "config/shop/color", True),
        ("config/shop/", "other", False),
        ("config/application,default/", "config/application/color", True),
        ("config/application,default/", "config/shop/color", False),
        ("x", "other", True),
    ],
)
def test_empty_prefix_watches_the_nearest_prefix_with_keys(harness: StoreHarness, prefix: str, key: str, fires: bool) -> None:
    harness.set("config/application/color")
    watch = harness.watch(*harness.store.kv.list_under(prefix).topics)
    harness.set(key, b"2")
    assert watch.fired == fires
    assert harness.store.kv.list_under(prefix).index == harness.store.index


def test_thousand_watchers_of_filled_prefixes_sleep_through_other_writes(harness: StoreHarness) -> None:
    prefixes = [f"config/app{number}/" for number in range(1000)]
    for prefix in prefixes:
        harness.set(prefix + "color")
    before = [harness.store.kv.list_under(prefix) for prefix in prefixes]
    watches = [harness.watch(*each.topics) for each in before]
    for key in ("other", "config/app", "config/new/color", "config/app7/color"):
        harness.set(key, b"2")
    assert [number for number, watch in enumerate(watches) if watch.fired] == [7]
    indexes = [harness.store.kv.list_under(prefix).index for prefix in prefixes]
    assert [number for number, each in enumerate(before) if each.index != indexes[number]] == [7]


def test_deleting_a_tree_raises_the_index_of_longer_prefixes(harness: StoreHarness) -> None:
    """Check that an older tombstone under the prefix does not hide the deletion: a blocking query would never return."""
    harness.set("d/e/x")
    harness.delete("d/e/x")
    harness.set("d/e/y")
    before = harness.store.kv.list_under("d/e/").index
    harness.delete_tree("d/")
    assert harness.store.kv.list_under("d/e/").index > before


def test_delete_tree_deletes_only_keys_with_the_prefix(harness: StoreHarness) -> None:
    for key in ("a", "a/1", "a/2", "b"):
        harness.set(key)
    harness.delete_tree("a/")
    assert harness.store.kv.keys("", "").value == ["a", "b"]
    harness.delete_tree("")
    assert harness.store.kv.keys("", "").value == []


def test_deleting_a_missing_key_does_not_change_indexes(harness: StoreHarness) -> None:
    harness.set("a")
    harness.delete("b")
    harness.delete_tree("b")
    assert harness.store.kv.list_under("").index == 1
    assert harness.store.kv.get("b").index == MIN_INDEX
    assert not harness.store.has_tombstones(harness.store.index)


def test_recreated_key_has_no_tombstone(harness: StoreHarness) -> None:
    harness.set("a")
    harness.delete("a")
    harness.set("a")
    assert not harness.store.has_tombstones(harness.store.index)


def test_tombstones_are_reaped_up_to_an_index(harness: StoreHarness) -> None:
    for key in ("d/a", "d/b", "e"):
        harness.set(key)
    harness.delete("d/a")
    harness.delete("d/b")
    harness.delete_tree("e")
    assert not harness.store.has_tombstones(3)
    assert harness.store.has_tombstones(4)
    assert harness.apply(c.ReapTombstones(4)) is None
    assert harness.store.has_tombstones(5)
    assert harness.store.kv.get("d/b").index == 5
    assert harness.apply(c.ReapTombstones(6)) is None
    assert not harness.store.has_tombstones(harness.store.index)
    assert harness.store.kv.get("d/a").index == MIN_INDEX
    assert harness.store.kv.list_under("d/").index == harness.store.kv.list_under("").index == 6


@pytest.mark.parametrize(
    ("prefix", "separator", "expected"), [("", "/", "/ a a/ ab"), ("a", "/", "a a/ ab"), ("a", "", "a a/1 a/2 ab")]
)
def test_reads_in_chunks_equal_those_at_once(harness: StoreHarness, prefix: str, separator: str, expected: str) -> None:
    for key in ("/1", "/2", "a", "a/1", "a/2", "ab"):
        harness.set(key)
    store = harness.store.kv
    keys = store.keys(prefix, separator)
    assert keys.value == expected.split()
    assert join_result(store.keys_in_chunks(prefix, separator)) == keys
    assert join_result(store.list_in_chunks(prefix)) == store.list_under(prefix)
    assert (store.read_index(prefix).index, store.read_index(prefix).topics) == (keys.index, keys.topics)


@pytest.mark.parametrize("last", [c.KV("set", "a/b/1", b"new"), c.KV("delete", "a/b/1"), c.KV("delete-tree", "a/")])
@pytest.mark.parametrize("steps_before", [None, 0, 1])
@pytest.mark.parametrize("large_tree", [1, 10])
def test_index_of_a_prefix_is_that_of_its_last_change(
    harness: StoreHarness, monkeypatch: pytest.MonkeyPatch, last: c.KV, steps_before: int | None, large_tree: int
) -> None:
    """The change precedes the computation in steps, interrupts it, or follows it (None). Source: the module's docstring."""
    monkeypatch.setattr(kv, "LARGE_TREE", large_tree)
    monkeypatch.setattr(kv_tombstones, "LARGE_TREE", large_tree)
    for key in ("a/b/1", "a/b/2", "a/b/3"):
        harness.set(key)
    harness.delete("a/b/3")
    steps = harness.store.kv.compute_index("a/b/")
    list(islice(steps, steps_before))
    harness.apply(last)
    index = harness.store.index
    harness.set("other")
    list(steps)
    for store in (harness.store, restore(harness).store):
        assert [store.kv.read_index("a/b/").index, store.kv.get("a/b/1").index, store.kv.get("b").index] == [
            index,
            index,
            MIN_INDEX,
        ]


def restore(harness: StoreHarness) -> StoreHarness:
    restored = StoreHarness()
    restored.store.restore([encode_snapshot(harness.store)])
    return restored


def test_failed_transaction_restores_indexes_and_tombstones(harness: StoreHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kv_tombstones, "LARGE_TREE", 0)
    harness.set("a/1")
    harness.delete_tree("a/")
    harness.set("a/2")
    assert harness.store.kv.keys("a/", "").index == 3
    for op in (kv_op("set", "a/1"), kv_op("delete-tree", "a/")):
        assert harness.txn(op, kv_op("get", "missing")).errors
        assert (harness.store.kv.keys("a/", "").index, harness.store.kv.get("a/1").index) == (3, 2)


@pytest.mark.parametrize("op", ["delete", "delete-tree"])
def test_restored_tombstones_are_reaped_in_the_order_of_their_indexes(
    harness: StoreHarness, monkeypatch: pytest.MonkeyPatch, op: str
) -> None:
    monkeypatch.setattr(kv_tombstones, "LARGE_TREE", 0)
    for key in "ba":
        harness.set(key)
        harness.apply(c.KV(op, key))
    restored = restore(harness)
    assert [restored.store.has_tombstones(index) for index in (1, 2)] == [False, True]
    restored.apply(c.ReapTombstones(2))
    assert [restored.store.kv.get(key).index for key in "ba"] == [MIN_INDEX, 4]


def test_transfer_raises_the_cached_index_of_a_prefix(harness: StoreHarness) -> None:
    for key in ("a/1", "b"):
        harness.set(key)
    assert harness.store.kv.keys("a/", "").index == 1
    harness.store.kv.record_transfer("a/")
    assert harness.store.kv.keys("a/", "").index == 2
