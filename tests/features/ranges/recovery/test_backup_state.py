"""Saves and restores of ranges on plain stores: the rows of an archive, and the change from old ranges to new ones."""

from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from discovery.base.errors import Moved, NoLeader, RequestFailed
from discovery.features.ranges import schema as s
from discovery.features.ranges.backups.archive import ATTEMPT, read_commands, read_contents
from discovery.features.ranges.backups.save import attach, list_saved_ranges
from discovery.features.ranges.backups.views import capture_rows
from discovery.features.ranges.schema.backups import RESTORED, RETIRED, STAGED, RemoveRetired, Retire
from discovery.features.ranges.schema.spans import MAIN, Span, span_of
from discovery.features.ranges.state import State, create_range_store
from discovery.model import commands as c
from discovery.model.records import Session
from discovery.state.snapshot import InvalidSnapshot, read_rows
from discovery.state.store import StateStore
from tests.features.ranges.stores import MOVE, PREFIX, SPAN, apply, change_table, create_reader, start_move
from tests.framework.schema import SCHEMA
from tests.unit.state.store_helpers import encode_snapshot, uuid

NEW = s.Range(id=7, prefix="v/", span=SPAN, phase=STAGED)


def restore(main: StateStore, saved: bytes) -> None:
    apply(main, c.RestoreChunk("id", saved, last=True))


def create_groups() -> tuple[StateStore, StateStore]:
    main, group = start_move()
    apply(group, s.Own(MOVE.id, 1, apply(main, s.Release(MOVE.id, 1)).index))
    apply(main, s.Publish(MOVE.id))
    return main, group


def test_new_range_gets_rows_locks_and_index_of_the_saved_one() -> None:
    _, old = create_groups()
    holder = Session(id=uuid(1), behavior="delete")
    apply(old, *(c.KV("set", f"v/{number}", bytes(200)) for number in range(5000)), s.RaiseIndex(90_000))
    apply(old, s.WithSessions([holder], c.KV("lock", "v/lock", session=holder.id)), c.KV("delete", "v/1"))
    saved, rows, index = capture_rows(old, SPAN), old.kv.entries(""), old.index
    apply(old, c.KV("set", "v/later"))

    new, commands = create_range_store(SCHEMA), list(read_commands(SCHEMA, saved.chunks(), NEW, SPAN))
    assert len(commands) > 4
    # Each command twice, as after a lost reply.
    apply(new, *(command for command in commands for _ in range(2)))
    with pytest.raises(Moved):
        new.kv.get("v/a")
    apply(new, s.Own(NEW.id, ATTEMPT, 0))

    assert new.kv.entries("") == rows
    assert new.kv.list_under("v/").index > index
    apply(new, s.EndSession(holder.id))
    assert new.kv.get("v/lock").value is None


def test_large_sessions_do_not_enlarge_the_log_entries_of_a_restore() -> None:
    _, old = create_groups()
    holders = [Session(id=uuid(number + 1), name="n" * 4096, node_checks=["c" * 4096] * 32) for number in range(10)]
    apply(old, *(s.WithSessions([each], c.KV("lock", f"v/{each.id}", session=each.id)) for each in holders))
    assert len(c.encode_block(list(read_commands(SCHEMA, capture_rows(old, SPAN).chunks(), NEW, SPAN)))) < 4096


def test_range_of_an_archive_must_have_only_its_own_keys() -> None:
    _, old = create_groups()
    with pytest.raises(InvalidSnapshot, match="has other data in its section kv"):
        list(read_commands(SCHEMA, capture_rows(old, SPAN).chunks(), NEW, span_of("w/")))


def save(main: StateStore, groups: dict[int, StateStore]) -> list[bytes]:
    """Return the snapshots of an archive."""
    state = main.capture()
    views = [capture_rows(groups[row.id], span) for row, span in list_saved_ranges(state)]
    return [b"".join(each.chunks()) for each in (state, *views)]


@pytest.mark.parametrize(("source", "target"), [(MAIN, 1), (1, MAIN), (1, 4)])
def test_save_has_each_key_once_or_is_repeated_at_every_step_of_a_move(source: int, target: int) -> None:
    if source == MAIN:
        main, first = StateStore(SCHEMA), create_range_store(SCHEMA)
        change_table(main, prefixes=(PREFIX,), ranges=(s.Range(id=1, prefix="v/"),))
    else:
        main, first = create_groups()
    groups = {MAIN: main, 1: first, 4: create_range_store(SCHEMA)}
    move = s.Move(id=5, source=source, target=target, prefix="v/", span=Span("v/m", SPAN.end) if target == 4 else SPAN)
    change_table(main, next_id=6, moves=(move,), ranges=(*main.feature(State).table.ranges, s.Range(id=4, prefix="v/")))
    apply(groups[source], c.KV("set", "v/a"), c.KV("set", "v/z"))

    def check_save() -> None:
        snapshots = save(main, groups)
        assert [row.key for section, rows in read_rows(SCHEMA, snapshots) if section == "kv" for row in rows] == ["v/a", "v/z"]
        assert len(read_contents(SCHEMA, snapshots[:1]).ranges) == len(snapshots) - 1
        restored = StateStore(SCHEMA)
        restore(restored, snapshots[0])
        assert not restored.feature(State).table.moves
        if len(snapshots) == 1:
            assert apply(restored, c.KV("set", "v/z"))

    for command in (s.Begin(move, 1), s.Freeze(move.id, 1)):
        apply(groups[source], command)
        check_save()
    chunk = groups[source].feature(State).read_chunk(move.id, 1, s.Cursor())
    assert chunk is not None
    apply(groups[target], s.Load(move, 1, chunk))
    check_save()
    for group, step in ((source, s.Release(move.id, 1)), (target, s.Own(move.id, 1, 9))):
        apply(groups[group], step)
        with pytest.raises(Moved):
            save(main, groups)
    apply(main, s.Publish(move.id))
    check_save()


def test_session_that_ended_in_a_frozen_range_still_deletes_its_restored_key() -> None:
    _, old = create_groups()
    holder, back = Session(id=uuid(1), behavior="delete"), replace(MOVE, id=3, source=1, target=MAIN)
    apply(old, s.WithSessions([holder], c.KV("lock", "v/lock", session=holder.id)))
    apply(old, s.Begin(back, 1), s.Freeze(back.id, 1), s.EndSession(holder.id))

    new = create_range_store(SCHEMA)
    apply(new, *read_commands(SCHEMA, capture_rows(old, SPAN).chunks(), NEW, SPAN), s.Own(NEW.id, ATTEMPT, 0))
    apply(new, s.EndSession(holder.id))

    assert [entry.key for entry in new.kv.entries("")] == ["v/a"]


@pytest.mark.parametrize(("is_removed", "expected"), [(False, RequestFailed), (True, Moved)])
async def test_save_never_omits_a_range_without_a_leader(is_removed: bool, expected: type[Exception]) -> None:
    main, _ = create_groups()
    state = main.capture()
    if is_removed:
        change_table(main, ranges=())
    with pytest.raises(RequestFailed, match=r'cannot save range 1 \("v/"\): no majority') as failure:
        async with attach(Mock(reader=create_reader(main)), Mock(call=AsyncMock(side_effect=NoLeader("no majority"))), state):
            pass
    assert failure.type is expected


def test_save_fails_if_the_table_is_missing_keys_of_the_main_group() -> None:
    main, _ = create_groups()
    change_table(main, ranges=())
    with pytest.raises(Moved):
        list_saved_ranges(main.capture())


def test_restore_retires_old_ranges_and_keeps_the_staged_one() -> None:
    main, _ = create_groups()
    saved = encode_snapshot(main)
    assert read_contents(SCHEMA, [saved]).ranges == [(PREFIX, SPAN)]
    stale = replace(NEW, id=5, prefix="w/", span=span_of("w/"))
    change_table(main, next_id=20, prefixes=(), ranges=(*main.feature(State).table.ranges, stale, NEW))
    before = main.feature(State).table

    restore(main, saved)

    table = main.feature(State).table
    assert [(row.id, row.phase) for row in table.ranges] == [(1, RETIRED), (5, RETIRED), (7, RESTORED)]
    assert table.prefixes == (PREFIX,)
    assert table.next_id >= 20
    assert not apply(main, s.SetTable(before))
    with pytest.raises(Moved):
        main.kv.get("v/a")


def test_archive_without_ranges_gives_all_keys_to_the_main_group() -> None:
    plain = StateStore(SCHEMA)
    apply(plain, c.KV("set", "v/a", b"saved"))
    main, old = create_groups()
    apply(old, s.RaiseIndex(5000))

    restore(main, encode_snapshot(plain))
    apply(main, RemoveRetired(apply(old, Retire("v/"))))

    assert main.kv.entries("") == plain.kv.entries("")
    assert main.kv.list_under("v/").index > 5000
    assert not main.feature(State).table.ranges
    assert "ranges" in main.used_capabilities
    with pytest.raises(Moved):
        old.kv.get("v/a")
    with pytest.raises(Moved):
        apply(old, c.KV("set", "v/b"))


def test_move_from_before_a_restore_cannot_continue() -> None:
    plain = StateStore(SCHEMA)
    apply(plain, c.KV("set", "v/a", b"saved"))
    main, old = start_move()

    restore(main, encode_snapshot(plain))
    apply(old, Retire("v/"), s.Own(MOVE.id, 1, 9))
    apply(main, s.Begin(MOVE, 2), s.Freeze(MOVE.id, 2), s.Release(MOVE.id, 2), c.KV("set", "v/b"))

    assert [entry.key for entry in main.kv.entries("")] == ["v/a", "v/b"]
    assert not old.feature(State).ownership.spans


def test_restore_without_ranges_ignores_an_unused_state() -> None:
    plain, reading = StateStore(SCHEMA), StateStore(SCHEMA)
    reading.feature(State)
    for store in (plain, reading):
        restore(store, encode_snapshot(StateStore(SCHEMA)))
    assert encode_snapshot(reading) == encode_snapshot(plain)
