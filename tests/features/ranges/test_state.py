"""Ownership and the commands of moves, applied to the stores of a main group and a range."""

import gc
import weakref
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.base.errors import Moved, RequestFailed, is_moved
from discovery.features.ranges import schema as s
from discovery.features.ranges.schema.spans import MAIN, Ownership, Span, span_of
from discovery.features.ranges.state import create_range_store, owner, source
from discovery.model import commands as c
from discovery.model.records import Session
from discovery.model.rpc import requests as r
from discovery.state.kv_tombstones import LARGE_TREE
from discovery.state.store import StateStore
from discovery.transport.rpc.client import RpcError
from discovery.transport.rpc.forwarder import convert_error
from tests.features.ranges.stores import Group, Transfer
from tests.framework.schema import SCHEMA
from tests.unit.state.store_helpers import kv_op, uuid

OUT = s.Move(id=2, source=MAIN, target=1, prefix="v/", span=span_of("v/"))
BACK = replace(OUT, id=3, source=1, target=MAIN)
TABLE = s.RangeTable(prefixes=(s.RangedPrefix(prefix="v/"),), ranges=(s.Range(id=1, prefix="v/"),), moves=(OUT,))
SESSION = Session(id=uuid(1), node="n1", lock_delay=7, behavior="release")
DESTROY = c.SessionChange(r.SessionRequest(op="destroy", session=SESSION))


def create_groups(*, restarts: bool = False) -> tuple[Group, Group]:
    main = Group(lambda: StateStore(SCHEMA), restarts=restarts)
    main.register("n1")
    main.apply(c.SessionChange(r.SessionRequest(op="create", session=SESSION)))
    for key in ("a", "v", "v/", "v/a", "v/b", "v/c", "v0", "z"):
        main.set(key, key.encode(), flags=5)
    assert main.lock("v/b", SESSION.id) is True
    assert main.apply(s.SetTable(TABLE)) is True
    return main, Group(lambda: create_range_store(SCHEMA), restarts=restarts)


@pytest.fixture(params=[False, True], ids=["running", "restarting"])
def groups(request: pytest.FixtureRequest) -> tuple[Group, Group]:
    return create_groups(restarts=request.param)


def txn(*ops: r.TxnOp) -> c.Txn:
    return c.Txn(r.TxnRequest(ops=list(ops)))


WRITES = [
    *(c.KV(op, "v/a", session=SESSION.id) for op in ("set", "cas", "lock", "unlock", "delete", "delete-cas")),
    *(c.KV("delete-tree", prefix) for prefix in ("", "v", "v/", "v/a")),
    txn(kv_op("set", "new"), kv_op("check-not-exists", "v/x")),
    txn(kv_op("delete-tree", "v")),
]
READS: list[Callable[[StateStore], object]] = [
    lambda store: store.kv.get("v/a"),
    lambda store: store.kv.list_under("v"),
    lambda store: store.kv.list_in_chunks("v/a"),
    lambda store: store.kv.keys("", "/"),
    lambda store: store.kv.keys_in_chunks("v/", ""),
    lambda store: store.txn_read_in_chunks([kv_op("check-not-exists", "v/a")]),
    lambda store: store.txn_read_in_chunks([kv_op("get-tree", "v")]),
    lambda store: store.changes(r.ChangesRequest(key_prefix="v/a")),
]


def require_refusal(group: Group) -> None:
    for write in WRITES:
        assert isinstance(group.apply(write), Moved), write
    for read in READS:
        with pytest.raises(Moved):
            read(group.store)


# --- Ownership ---


def test_only_the_owner_serves_keys_in_each_step(groups: tuple[Group, Group]) -> None:
    main, target = groups
    require_refusal(target)
    Transfer(main, target, OUT).copy().freeze().copy()
    assert all(isinstance(main.apply(write), Moved) for write in WRITES)
    assert isinstance(main.apply(s.DeletePart("", Ownership(True))), Moved)
    assert all(read(main.store) for read in READS)
    main.set("v0", b"not frozen")

    released = main.apply(s.Release(OUT.id, 1))
    for group in groups:
        require_refusal(group)
    assert (main.list_keys(), target.list_keys()) == (["a", "v", "v0", "z"], [])
    assert [list(group.store.kv.iterate_locks()) for group in groups] == [[], []]

    target.apply(s.Own(OUT.id, 1, released.index))
    require_refusal(main)
    assert target.list_keys() == ["v/", "v/a", "v/b", "v/c"]
    assert isinstance(target.apply(c.KV("set", "v0")), Moved)


def test_part_of_a_tree_needs_the_expected_ownership(groups: tuple[Group, Group]) -> None:
    main, target = groups
    Transfer(main, target, OUT).finish()
    assert isinstance(main.apply(s.DeletePart("v", Ownership(True))), Moved)
    assert main.store.kv.keys("v", "", is_part=True).value == ["v", "v0"]
    assert main.apply(s.DeletePart("v", Ownership(True, (OUT.span,)))) is True
    assert main.list_keys() == ["a", "z"]


@pytest.mark.parametrize("key", ["No cluster leader", "rate limit exceeded", "ACL not found"])
def test_moved_is_recognized_after_rpc_for_any_key(key: str) -> None:
    error = Group(lambda: create_range_store(SCHEMA)).apply(c.KV("set", key))
    assert is_moved(convert_error(RpcError(error.text, error.status)))


def test_main_group_makes_no_checks_after_its_keys_have_returned(groups: tuple[Group, Group]) -> None:
    main, target = groups
    assert main.store.kv.owner is None
    Transfer(main, target, OUT).finish()
    Transfer(target, main, BACK).finish()
    assert main.store.kv.owner is None
    require_refusal(target)


# --- Rows and indexes ---


def test_rows_arrive_unchanged_with_the_writes_during_the_move(groups: tuple[Group, Group]) -> None:
    main, target = groups
    transfer = Transfer(main, target, OUT).copy()
    main.delete("v/a")
    main.set("v/new")
    assert main.apply(txn(kv_op("delete-tree", "v/"), kv_op("get", "missing"))).errors
    main.apply(c.ReapTombstones(main.store.index))
    rows = main.store.kv.entries("")

    transfer.finish()
    assert target.store.kv.entries("") == [row for row in rows if row.key.startswith("v/")]
    assert list(target.store.kv.iterate_locks()) == [("v/b", SESSION.id)]
    Transfer(target, main, BACK).finish()
    assert main.store.kv.entries("") == rows
    assert target.state.size == 0


def test_large_tree_that_is_deleted_during_a_move_does_not_arrive() -> None:
    main, target = create_groups()
    main.store.apply([c.KV("set", f"v/tree/{number}") for number in range(LARGE_TREE + 1)])
    transfer = Transfer(main, target, OUT).copy(source.CHUNK_KEYS)
    main.delete_tree("v/tree/")
    main.set("v/tree/7")
    transfer.finish(source.CHUNK_KEYS)
    assert target.list_keys() == ["v/", "v/a", "v/b", "v/c", "v/tree/7"]


def test_span_can_be_divided_and_joined(groups: tuple[Group, Group]) -> None:
    main, lower = groups
    upper, split = Group(lambda: create_range_store(SCHEMA)), replace(OUT, id=3, source=1, target=9, span=Span("v/b", "v0"))
    Transfer(main, lower, OUT).finish()
    Transfer(lower, upper, split).finish()
    assert (lower.list_keys(), upper.list_keys()) == (["v/", "v/a"], ["v/b", "v/c"])
    Transfer(lower, upper, replace(split, id=4, span=Span("v/", "v/b"))).finish()
    assert (upper.list_keys(), upper.state.ownership.spans) == (["v/", "v/a", "v/b", "v/c"], (OUT.span,))


def test_chunk_ends_after_a_large_value() -> None:
    main, _ = create_groups()
    main.set("v/a", bytes(300_000))
    main.apply(s.Begin(OUT, 1))
    chunk = main.state.read_chunk(OUT.id, 1, s.Cursor())
    assert chunk is not None
    assert ([row.key for row in chunk.rows], chunk.end) == (["v/", "v/a"], s.Cursor("v/b"))


def test_indexes_of_the_target_are_above_those_of_the_source(groups: tuple[Group, Group]) -> None:
    main, target = groups
    assert main.apply(s.RaiseIndex(1000)) == 1000
    assert main.apply(s.RaiseIndex(5)) == 1001
    Transfer(main, target, OUT).finish()
    kv = target.store.kv
    assert min(kv.get("v/missing").index, kv.list_under("v/a").index, kv.read_index("").index) > main.store.index
    target.set("v/a", b"new")
    assert target.entry("v/a").modify_index > kv.get("v/missing").index


def test_transfer_wakes_readers_and_resets_streams_without_events() -> None:
    main, target = create_groups()
    reads = (main.store.kv.get("v/a"), main.store.kv.get("v/x"), main.store.kv.keys("", ""), main.store.kv.get("z"))
    watches, index = [main.store.watches.watch(read.topics) for read in reads], main.store.index
    Transfer(main, target, OUT).finish()

    assert [watch.fired for watch in watches] == [True, True, True, False]
    assert [key for _, key in main.store.feed.list_keys_after(0)] == ["z", "v0", "v", "a"]
    assert target.store.feed.list_keys_after(0) == []
    assert (main.store.kv.find_excluded(""), main.store.kv.find_excluded("z")) == (["v/"], [])

    def is_complete(group: Group, **filters: Any) -> bool:
        return group.store.changes(r.ChangesRequest(min_query_index=index, **filters)).value.complete

    assert (is_complete(main), is_complete(target, key_prefix="v/")) == (False, False)
    assert (is_complete(main, key_prefix="z"), is_complete(main, kinds=["node"])) == (True, True)


# --- Outdated commands ---


def test_repeated_and_late_commands_change_nothing(groups: tuple[Group, Group]) -> None:
    main, target = groups
    first = Transfer(main, target, OUT).copy().freeze().copy()
    assert main.apply(s.Abort(OUT.id, 1)).phase == s.ABORTED
    main.delete("v/a")
    second = Transfer(main, target, OUT, attempt=2).copy()
    main.set("v/c", b"new")
    second.copy()

    def repeat() -> None:
        statuses = main.state.status, target.state.status
        for command in (s.Begin(OUT, 1), s.Begin(OUT, 2), s.Freeze(OUT.id, 1), s.Release(OUT.id, 1), s.Release(OUT.id, 2)):
            main.apply(command)
        for late in (*first.loads, *second.loads, s.Own(OUT.id, 1, 0), s.Own(OUT.id, 2, 0)):
            target.apply(late)
        assert (main.state.status, target.state.status) == statuses

    repeat()
    assert main.state.read_chunk(OUT.id, 1, s.Cursor()) is None
    second.finish()
    repeat()
    assert [main.apply(each).phase for each in (s.Abort(OUT.id, 2), s.Begin(OUT, 3), s.Drop(OUT.id))] == [s.RELEASED] * 3
    assert (target.list_keys(), target.entry("v/c").value) == (["v/", "v/b", "v/c"], b"new")


def test_dropped_move_cannot_continue(groups: tuple[Group, Group]) -> None:
    main, target = groups
    transfer = Transfer(main, target, OUT).copy().freeze()
    assert [group.apply(s.Drop(OUT.id)).phase for group in groups] == [s.DROPPED] * 2
    assert main.apply(s.Begin(OUT, 2)).phase == target.apply(replace(transfer.loads[0], attempt=2)).phase == s.DROPPED
    main.set("v/a", b"new")
    assert target.state.size == 0


def test_move_needs_a_source_with_and_a_target_without_its_span(groups: tuple[Group, Group]) -> None:
    main, target = groups
    assert "does not own" in target.expect_error(s.Begin(BACK, 1))
    assert "already owns" in main.expect_error(s.Load(BACK, 1, s.Chunk(start=s.Cursor(), end=s.Cursor())))


def test_attempt_fails_when_its_changes_exceed_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (owner, source):
        monkeypatch.setattr(module, "MAX_CHANGED_KEYS", 2)
    main, target = create_groups()
    Transfer(main, target, OUT).copy()
    main.delete_tree("v/")
    assert main.state.read_chunk(OUT.id, 1, s.Cursor(None, 2)) is None
    Transfer(main, target, OUT, attempt=2).finish()
    assert target.list_keys() == []


# --- Sessions ---


@pytest.mark.parametrize("command", [s.Abort(OUT.id, 1), s.Begin(OUT, 2), s.Drop(OUT.id)])
def test_frozen_lock_of_an_ended_session_is_released_with_the_attempt(groups: tuple[Group, Group], command: c.Command) -> None:
    main, target = groups
    Transfer(main, target, OUT).freeze()
    locked = main.entry("v/b")
    main.apply(DESTROY)
    assert main.entry("v/b") == locked
    main.apply(command)
    assert main.entry("v/b").session == ""


def test_range_releases_the_lock_of_a_session_that_ended_while_frozen() -> None:
    main, target = create_groups()
    transfer = Transfer(main, target, OUT).freeze()
    main.apply(DESTROY)
    transfer.finish()
    assert target.entry("v/b").session == SESSION.id
    target.apply(s.EndSession(SESSION.id))
    assert (target.entry("v/b").session, target.store.take_released_locks()) == ("", [("v/b", 7)])


def test_main_group_releases_a_returning_lock_of_an_ended_session(groups: tuple[Group, Group]) -> None:
    main, target = groups
    Transfer(main, target, OUT).finish()
    transfer = Transfer(target, main, BACK).freeze()
    main.apply(DESTROY)
    transfer.finish()
    assert (main.entry("v/b").session, dict(main.store.sessions.table.rows)) == ("", {})
    assert main.entry("v/b").modify_index > target.store.index


def test_range_locks_only_with_a_copy_and_the_main_group_takes_none(groups: tuple[Group, Group]) -> None:
    main, target = groups
    Transfer(main, target, OUT).finish()
    other = replace(SESSION, id=uuid(2))
    assert "invalid session" in target.expect_error(c.KV("lock", "v/a", session=other.id))
    assert target.apply(s.WithSessions([other], c.KV("lock", "v/a", session=other.id))) is True
    assert "invalid session" in main.expect_error(s.WithSessions([other], c.KV("lock", "a", session=other.id)))
    main.apply(s.EndSession(SESSION.id))
    assert list(main.store.sessions.table.rows) == [SESSION.id]


def test_copy_that_a_move_brings_after_the_check_of_a_lock_does_not_count(groups: tuple[Group, Group]) -> None:
    main, target = groups
    Transfer(main, target, OUT).finish()
    assert SESSION.id in target.store.sessions.table.rows
    assert "try again" in target.expect_error(s.WithSessions([], c.KV("lock", "v/a", session=SESSION.id)))
    assert target.entry("v/a").session == ""
    assert target.apply(s.WithSessions([SESSION], c.KV("lock", "v/a", session=SESSION.id))) is True


def test_own_starts_the_remaining_lock_delays() -> None:
    _, target = create_groups()
    chunk = s.Chunk(start=s.Cursor(), end=s.Cursor(None), is_last=True, delays=[s.LockDelay("v/a", 3)])
    target.apply(s.Load(OUT, 1, chunk))
    assert target.store.take_released_locks() == []
    target.apply(s.Own(OUT.id, 1, 0))
    assert target.store.take_released_locks() == [("v/a", 3)]


# --- Size, table and memory ---


def test_full_range_refuses_only_writes_that_add_data(groups: tuple[Group, Group]) -> None:
    main, target = groups
    Transfer(main, target, OUT).finish()
    assert target.apply(txn(kv_op("set", "v/x", bytes(100)), kv_op("delete-tree", "v/"), kv_op("get", "v/missing"))).errors
    assert target.state.size == sum(len(row.key) + len(row.value or b"") for row in target.store.kv.entries(""))
    target.apply(s.SetMaxSize(target.state.size))

    for write in (c.KV("set", "v/x"), c.KV("set", "v/a", b"longer"), txn(kv_op("delete", "v/c"), kv_op("set", "v/x"))):
        error = target.apply(write)
        assert type(error) is RequestFailed
        assert error.text.startswith("no space for new data")
    target.set("v/a", b"new")
    target.delete("v/a")
    target.set("v/x")


def test_table_follows_published_moves_and_refuses_outdated_changes(groups: tuple[Group, Group]) -> None:
    main, _ = groups
    assert main.apply(s.SetTable(TABLE)) is False
    watch = main.store.watches.watch(main.state.read_table().topics)
    main.apply(s.Publish(OUT.id))
    table = main.state.table
    assert watch.fired
    assert (table.moves, table.ownership_of(1)) == ((), Ownership(False, (OUT.span,)))

    main.apply(s.SetTable(replace(table, prefixes=(s.RangedPrefix(prefix="v/", deleting=True),), moves=(BACK,), next_id=9)))
    main.apply(s.Publish(BACK.id))
    assert main.state.table == s.RangeTable(index=main.store.index, next_id=9)


def test_replaced_state_is_freed_without_the_garbage_collector() -> None:
    main, target = create_groups()
    Transfer(main, target, OUT).finish()
    state = weakref.ref(target.state)
    gc.disable()
    try:
        target.store.restore(target.store.capture().chunks())
        assert state() is None
    finally:
        gc.enable()
