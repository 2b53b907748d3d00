"""The stored log returns entries, term and vote as they were written."""

import sqlite3
import threading
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from discovery.base.identifiers import ServerId
from discovery.raft.errors import InvariantViolated
from discovery.raft.messages import Entry, EntryKind, HardState
from discovery.storage import checkpoints
from discovery.storage.errors import DataDirectoryLocked, DataDirectoryOwnerMismatch
from discovery.storage.log import COMPACTION_STEP, COMPACTION_STEP_BYTES, PAGE_SIZE
from tests.unit.storage.rig import SERVER, entries, entry, meta, open_log, read_log


def test_new_log_is_empty(tmp_path: Path) -> None:
    log = read_log(tmp_path / "deep" / "down")
    assert log.entries == []
    assert log.base_index == 0
    assert log.hard_state == HardState(0, "")


def test_page_layout_does_not_depend_on_sqlite_defaults(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    connect = sqlite3.connect

    def connect_with_larger_pages(*args: Any, **kwargs: Any) -> sqlite3.Connection:
        database: sqlite3.Connection = connect(*args, **kwargs)
        database.execute(f"PRAGMA page_size = {2 * PAGE_SIZE}")
        return database

    monkeypatch.setattr(sqlite3, "connect", connect_with_larger_pages)
    store = open_log(tmp_path)
    store.close()
    with closing(connect(store.path)) as database:
        assert database.execute("PRAGMA page_size").fetchone() == (PAGE_SIZE,)
        assert database.execute("PRAGMA auto_vacuum").fetchone() == (0,)
        assert dict(database.execute("SELECT name, rootpage FROM sqlite_master")) == {"entries": 2, "state": 3, "meta": 4}


def test_reopened_log_has_entries_term_and_vote(tmp_path: Path) -> None:
    store = open_log(tmp_path)
    kinds = [Entry(index, 2, kind, b"\0\xff" * index) for index, kind in enumerate(EntryKind, 1)]
    store.append(kinds, HardState(2, SERVER))
    store.append([entry(4, 5)], None)
    store.append([], HardState(7, ""))
    store.close()
    log = read_log(tmp_path)
    assert log.entries == [*kinds, entry(4, 5)]
    assert log.hard_state == HardState(7, "")


def test_append_replaces_conflicting_entries(tmp_path: Path) -> None:
    store = open_log(tmp_path)
    store.append(entries(1, 10), HardState(1, ""))
    store.append(entries(6, 7, term=2), HardState(2, ""))
    assert store.last_index == 7
    store.close()
    assert read_log(tmp_path).entries == entries(1, 5) + entries(6, 7, term=2)


@pytest.mark.parametrize("first", [12, 3])
def test_append_after_gap_or_to_compacted_entries_is_refused(tmp_path: Path, first: int) -> None:
    store = open_log(tmp_path)
    store.append(entries(1, 10), None)
    store.compact(5)
    with pytest.raises(InvariantViolated):
        store.append([entry(first)], None)
    store.append([entry(11)], None)
    store.close()
    assert read_log(tmp_path).entries == entries(6, 11)


def test_compaction_deletes_entries_in_steps(tmp_path: Path) -> None:
    store = open_log(tmp_path)
    store.append(entries(1, 3 * COMPACTION_STEP), None)
    for number in range(3):
        assert store.base_index == number * COMPACTION_STEP
        store.compact_step(2 * COMPACTION_STEP + 7)
        store.append([entry(3 * COMPACTION_STEP + 1 + number)], None)
    store.close()
    log = read_log(tmp_path)
    assert log.base_index == 2 * COMPACTION_STEP + 7
    assert log.entries == entries(2 * COMPACTION_STEP + 8, 3 * COMPACTION_STEP + 3)


def test_compaction_step_is_limited_in_bytes(tmp_path: Path) -> None:
    store = open_log(tmp_path)
    store.append([entry(index, 1, bytes(COMPACTION_STEP_BYTES // 2)) for index in (1, 2, 3)], None)
    store.compact_step(3)
    assert store.base_index == 2
    store.close()


def test_read_returns_stored_entries_up_to_a_size(tmp_path: Path) -> None:
    store = open_log(tmp_path)
    store.append(entries(1, 10), None)
    assert store.read(3, 5, 1000) == entries(3, 5)
    assert store.read(3, 5, 1) == [entry(3)]
    store.compact(3)
    store.append([entry(6, 2)], None)
    assert store.read(3, 5, 1000) == []
    assert store.read(5, 10, 1000) == [entry(5), entry(6, 2)]
    store.close()


def test_load_of_a_large_log_returns_an_outline(tmp_path: Path) -> None:
    store = open_log(tmp_path)
    configuration = Entry(31, 2, EntryKind.CONFIGURATION, b"")
    store.append([*entries(1, 20), *entries(21, 30, 2), configuration, *entries(32, 50, 2)], None)
    assert store.load(110).entries == [entry(1), entry(21, 2), configuration, *entries(49, 50, 2)]
    store.close()


def test_compaction_steps_after_a_reset_have_no_effect(tmp_path: Path) -> None:
    store = open_log(tmp_path)
    store.append(entries(1, 10), HardState(4, "x"))
    store.reset(meta(100))
    store.compact_step(8)
    store.append([entry(101)], None)
    store.close()
    log = read_log(tmp_path)
    assert (log.base_index, log.entries) == (100, [entry(101)])
    assert log.hard_state == HardState(4, "x")


def test_log_can_be_opened_only_once(tmp_path: Path) -> None:
    store = open_log(tmp_path)
    with pytest.raises(DataDirectoryLocked, match=r"in use by process \d+"):
        open_log(tmp_path)
    store.close()
    open_log(tmp_path).close()


def test_log_of_a_different_server_is_refused(tmp_path: Path) -> None:
    store = open_log(tmp_path)
    store.claim(ServerId(SERVER))
    store.claim(ServerId(SERVER))
    store.close()
    store = open_log(tmp_path)
    with pytest.raises(DataDirectoryOwnerMismatch, match=f"belongs to server {SERVER}, not to other"):
        store.claim(ServerId("other"))
    store.close()


def test_log_can_be_closed_twice(tmp_path: Path) -> None:
    store = open_log(tmp_path)
    store.close()
    store.close()


def test_background_checkpoint_never_follows_another_without_a_commit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a concurrent commit can meet SQLite's WAL-reset bug."""
    events: list[str] = []
    original = checkpoints.checkpoint

    def checkpoint(database: sqlite3.Connection) -> None:
        events.append("w" if threading.current_thread() is threading.main_thread() else "b")
        original(database)

    monkeypatch.setattr(checkpoints, "checkpoint", checkpoint)
    with closing(open_log(tmp_path)) as store:
        for index in range(1, 9):
            store.append([entry(index, 1, bytes(checkpoints.THRESHOLD_BYTES))], None)
            store._checkpointer.wait()
            events.append(" ")
    assert "".join(events).split() == ["b", "b", "wb", "b", "wb", "b", "wb", "b"]


def test_checkpoints_limit_the_write_ahead_log(tmp_path: Path) -> None:
    """Without checkpoints, the write-ahead log would be as large as all writes together."""
    store = open_log(tmp_path)
    data = b"x" * 100_000
    for index in range(1, 401):
        store.append([entry(index, 1, data)], None)
    size = (tmp_path / "raft.db-wal").stat().st_size
    store.close()
    assert size < 30_000_000
    assert len(read_log(tmp_path).entries) == 400


def test_log_reuses_the_space_of_compacted_entries(tmp_path: Path) -> None:
    store = open_log(tmp_path)
    for index in range(1, 101):
        store.append([entry(index, 1, bytes(100_000))], None)
        store.compact(index // 10 * 10)
    store.close()
    assert (tmp_path / "raft.db").stat().st_size < 1_500_000
