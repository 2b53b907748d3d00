"""The history's file: comparisons with a state, limits, and a lack of space."""

import asyncio
import errno
import os
import random
import re
import sqlite3
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from discovery.config.options import History
from discovery.features.history import STOPPED, tables
from discovery.features.history import records as r
from discovery.features.history.recording import recorder
from discovery.features.history.recording.erasure import overwrite_removed
from discovery.features.history.recording.limits import check_free_space
from discovery.features.history.recording.writer import CATALOG_TABLES
from discovery.features.history.schema import Erasure, Erasures
from discovery.features.history.store import HistoryStore, HistoryUnavailable
from discovery.features.history.tables import FOREVER
from tests.features.history.files import DAY, MIB, NOW, File, check


def test_state_that_differs_at_a_recorded_index_gives_a_gap_and_the_differences(file: File) -> None:
    file.add_checks(check("same"), check("changed"), check("gone"))
    state = [check("same", action=r.FOUND), check("CHANGED", "critical", r.FOUND), check("new", action=r.FOUND)]
    for _ in range(2):
        file.add_checks(state=state)
    assert file.select("check_id, action, old_status, status FROM checks WHERE id > 3") == [
        ("gone", "deleted", "passing", ""),
        ("CHANGED", "found", "passing", "critical"),
        ("new", "found", "", "passing"),
    ]
    assert file.select("reason, start_time, end_time FROM gaps") == [("snapshot", NOW + r.SECOND, NOW + 2 * r.SECOND)]


def test_pages_of_keys_are_compared_only_within_their_range(file: File) -> None:
    for key in ("a/1", "a/3", "a/\U0010ffff", "b"):
        file.put(key, b"old")
    found = r.KeyRow(state_index=9, action=r.FOUND, key="a/2", value=b"x")
    file.writer.compare_keys(r.KeyValuesRequest(prefix="a/"), r.KeyValues(rows=[found], next_key="a/3"), file.now)
    assert file.select("key, action FROM kv WHERE id > 4") == [("a/1", "deleted"), ("a/2", "found")]
    file.writer.compare_keys(r.KeyValuesRequest(prefix="a/", start="a/3"), r.KeyValues(), file.now)
    assert file.select(f"key FROM kv WHERE ended = {FOREVER} ORDER BY key") == [("a/2",), ("b",)]


def test_state_remains_for_the_retention_after_it_has_ended(file: File) -> None:
    file.add_checks(check("steady"))
    file.put("key", b"expired")
    file.put("key", b"previous")
    file.now += 100 * DAY
    file.put("key", b"present")
    file.writer.expire(file.now + 29 * DAY)
    assert file.select("value FROM kv") == [(b"previous",), (b"present",)]
    file.writer.expire(file.now + 31 * DAY)
    assert file.select("value FROM kv") == [(b"present",)]
    assert file.select("check_id FROM checks") == [("steady",)]
    assert file.select("* FROM gaps") == []


def test_rows_beyond_the_limit_are_replaced_by_one_gap(file: File) -> None:
    file.start(max_rows=100)
    file.add_checks(check("steady"))
    for number in range(30):
        file.add_checks(*(check("flapping", output=f"{number}.{part}") for part in range(10)))
    assert file.select("count(*) FROM checks") == file.select("sum(rows) FROM totals") == [(100,)]
    assert file.select("check_id FROM checks ORDER BY id LIMIT 1") == [("steady",)]
    ((oldest,),) = file.select("min(time) FROM checks WHERE check_id = 'flapping'")
    assert file.select("reason, tables, start_time, end_time FROM gaps") == [("size_limit", "checks", NOW + 2 * r.SECOND, oldest)]


def test_large_values_stay_within_the_size_and_displace_no_checks(file: File) -> None:
    file.start(max_bytes=16 * MIB)
    file.add_checks(*(check(str(number), output="é" * 4096) for number in range(500)))
    for number in range(80):
        file.put("key", bytes([number]) * (MIB // 2))
        assert file.path.stat().st_size <= 16 * MIB
    assert file.path.with_name("history.db-wal").stat().st_size <= 8 * MIB
    assert file.select("count(*) FROM checks") == [(500,)]
    assert file.select("count(*) > 10, max(id) FROM kv") == [(1, 80)]
    assert file.select("reason, tables FROM gaps") == [("overwritten", "kv")]


@pytest.mark.parametrize("loss", [None, r.Reason.KEYS_MOVED, r.Reason.NO_SERVERS])
def test_missing_version_counts_as_overwritten_only_without_another_cause(file: File, loss: r.Reason | None) -> None:
    file.put("key", b"1")
    gap = r.Gap(start_time=file.now, end_time=file.now + r.SECOND, reason=loss, tables=(r.KV,)) if loss else None
    recreated = r.KeyRow(state_index=3, action=r.CREATED, key="key", value=b"2")
    file.writer.add_keys([recreated], replace(file.advance(), gap=gap))
    assert file.select("reason FROM gaps") == [(loss or r.Reason.OVERWRITTEN,)]
    assert file.select("previous_index FROM kv WHERE state_index = 3") == [(None,)]


def test_busy_key_displaces_no_versions_of_others(file: File) -> None:
    file.start(max_bytes=16 * MIB)
    for value in (b"1", b"2", b"3", b"4"):
        file.put("config/a", value)
    for number in range(60):
        file.put("config/noisy", bytes([number]) * 500_000)
    assert file.select("count(*) FROM kv WHERE key = 'config/a'") == [(4,)]
    assert file.select("* FROM key_totals") == file.select("key, count(*), sum(bytes) FROM kv GROUP BY key")


def test_oldest_versions_are_removed_if_no_key_is_busy(file: File) -> None:
    file.start(max_rows=400)
    for number in range(402):
        file.put(str(number % 134), b"%d" % number)
    assert file.select("min(id), count(*) FROM kv") == [(3, 400)]
    assert file.select("DISTINCT reason, tables FROM gaps") == [("size_limit", "kv")]


def test_file_shrinks_to_a_lower_limit(file: File) -> None:
    for number in range(50):
        file.put(str(number), bytes(MIB // 2))
    file.start(max_bytes=16 * MIB)
    assert 8 * MIB < file.path.stat().st_size <= 16 * MIB


def test_failed_write_leaves_neither_rows_nor_position(file: File) -> None:
    file.add_checks(check("first"))
    position = file.writer.read_position(CATALOG_TABLES)
    file.connection.execute("PRAGMA max_page_count = 600")
    with pytest.raises(sqlite3.OperationalError, match="full"):
        file.add_checks(*(check(str(number), output="x" * 4096) for number in range(1000)))
    assert file.select("count(*) FROM checks") == [(1,)]
    assert file.writer.read_position(CATALOG_TABLES) == position


def test_values_of_a_removed_prefix_remain_and_get_a_gap_for_the_whole_pause(file: File) -> None:
    file.start(kv_prefixes=("a/", "b/"))
    file.put("a/1", b"1")
    paused_at = file.now
    for prefixes in [("b/",), ("a/x", "b/"), ("a/x", "b/"), ("a/", "b/")]:
        file.start(kv_prefixes=prefixes)
        assert file.writer.paused_prefixes == (() if "a/" in prefixes else ("a/",))
        restarted_at = file.now
        file.now += DAY
        file.put("b/1", str(file.now).encode())
    assert file.select("value FROM kv WHERE key = 'a/1'") == [(b"1",)]
    covering = f"start_time <= {paused_at} AND end_time >= {restarted_at}"
    assert file.select(f"DISTINCT reason, tables FROM gaps WHERE {covering}") == [("kv_prefixes_changed", "kv")]


async def test_erased_values_leave_the_file_and_its_log(tmp_path: Path) -> None:
    """The removal of some rows makes SQLite move the others between pages."""
    store, rng = HistoryStore(tmp_path / "history.db"), random.Random(1)
    file = File(tmp_path / "history.db", await store.run(lambda connection: connection))
    for index, name in enumerate(rng.choices(["secret", "public", "public"], k=4000), 1):
        row = r.KeyRow(time=index, state_index=index, action=r.FOUND, key=f"{name}/{index % 50}")
        tables.insert(file.connection, r.KV, [replace(row, value=name.upper().encode() * rng.randint(1, 100))])
    file.connection.executemany("DELETE FROM kv WHERE id = ?", [(each,) for each in rng.sample(range(4000), 2400)])
    queries = ("* FROM kv WHERE key LIKE 'public%'", "complete_since FROM totals")
    before, old_id = list(map(file.select, queries)), store.id
    file.writer.erase(Erasures(digest="1", erasures=[Erasure("1", "secret/", is_prefix=True)]))
    overwrite_removed(store, file.connection)
    assert not re.search(b"SECRET|secret/[0-9]", file.read_bytes())
    assert list(map(file.select, queries)) == before
    assert file.select("count(*), sum(bytes) FROM kv") == file.select("rows, bytes FROM totals WHERE name = 'kv'")
    assert store.id != old_id
    await store.close()


@pytest.mark.parametrize("part", ["", "a/"])
def test_erased_values_do_not_return_from_the_feed(file: File, part: str) -> None:
    def read(value: bytes) -> list[Any]:
        rows = [r.KeyRow(state_index=1, action=r.CREATED, key=key, value=value) for key in ("a/1", "a/10")]
        file.writer.add_keys(rows, file.advance(), part)
        return file.select(f"key FROM kv WHERE value = x'{value.hex()}'")

    wanted = Erasures(digest="1", erasures=[Erasure("1", "a/1", is_prefix=False)])
    file.start(kv_prefixes=("a/",))
    file.writer.erase(wanted)
    file.writer.pass_erasures("other/")
    file.start(kv_prefixes=("a/",))
    assert read(b"old") == [("a/10",)]
    page = r.KeyValues(rows=[r.KeyRow(state_index=1, action=r.FOUND, key=key, value=b"old") for key in ("a/1", "a/10")])
    file.writer.compare_keys(r.KeyValuesRequest(prefix="a/", is_part=bool(part)), page, file.now)
    assert file.select("key FROM kv") == [("a/10",)]
    file.writer.pass_erasures(part)
    assert read(b"new") == [("a/1",), ("a/10",)]
    file.writer.erase(wanted)
    assert file.select("value FROM kv WHERE key = 'a/1'") == [(b"new",)]
    # With other prefixes, the recorder reads the feed from its beginning.
    file.start(kv_prefixes=("a/", "b/"))
    assert read(b"older") == [("a/10",)]


def test_gaps_of_a_busy_key_displace_no_others(file: File, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.features.history.recording.writer._MAX_GAPS", 2)
    file.start(kv_prefixes=("a/",))
    for index in range(10, 50, 10):
        file.writer.add_keys([], file.advance())
        row = r.KeyRow(state_index=index, action=r.MODIFIED, key="a/1", previous_index=index - 1)
        file.writer.add_keys([row], file.advance())
    assert file.select("reason FROM gaps ORDER BY id") == [("kv_prefixes_changed",), ("overwritten",), ("overwritten",)]


def test_unread_changes_of_a_removed_range_are_a_gap(file: File) -> None:
    file.writer.add_keys([], file.advance(), "a/")
    file.writer.forget_part("a/", NOW + DAY)
    assert file.select("reason, start_time, end_time FROM gaps") == [("keys_moved", NOW + r.SECOND, NOW + DAY)]


def test_timeline_of_a_service_uses_an_index(file: File) -> None:
    query = "EXPLAIN QUERY PLAN SELECT * FROM checks WHERE service_key = 'web' AND ended >= 1 AND time <= 2"
    assert "(service_key=? AND ended>?)" in file.connection.execute(query).fetchone()[3]


@pytest.mark.parametrize(("free_mib", "is_enough"), [(255, False), (256, True)])
def test_history_stops_long_before_raft(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free_mib: int, is_enough: bool) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((MIB, MIB, 100_000, free_mib, free_mib, 0, 0, 0, 0, 0)))
    if is_enough:
        check_free_space(tmp_path)
    else:
        with pytest.raises(OSError, match="expected at least") as raised:
            check_free_space(tmp_path)
        assert raised.value.errno == errno.ENOSPC


@pytest.mark.parametrize(("version", "advice"), [(1, "move the history.db"), (3, "use the release that wrote it")])
async def test_file_of_another_format_is_refused(file: File, version: int, advice: str) -> None:
    file.connection.execute(f"PRAGMA user_version = {version}")
    with pytest.raises(HistoryUnavailable, match=f"the file has format {version}, expected 2; {advice}"):
        await HistoryStore(file.path).read(lambda _: None)


async def test_corruption_that_sqlite_does_not_notice_stops_the_history(file: File, monkeypatch: pytest.MonkeyPatch) -> None:
    file.connection.execute("DELETE FROM meta")
    store, metrics, has_stopped = HistoryStore(file.path), Mock(), asyncio.Event()
    metrics.gauge = lambda metric: Mock(set=lambda _: has_stopped.set()) if metric is STOPPED else Mock()
    monkeypatch.setattr(recorder, "report_failure", Mock())
    async with asyncio.TaskGroup() as group:
        task = group.create_task(recorder.Recorder(store, Mock(), History(retention=1), metrics, Mock()).run())
        await has_stopped.wait()
        task.cancel()
    assert store.open_gap is not None
    assert store.open_gap.reason == r.Reason.FILE_ERROR


async def test_sessions_do_not_displace_other_objects(file: File) -> None:
    file.start(max_rows=20)
    for kind in ("token", *["session"] * 50):
        file.writer.add_objects([r.ObjectRow(state_index=1, action=r.CREATED, kind=kind, name="a")], file.advance())
    assert file.select("kind, count(*) FROM objects GROUP BY kind") == [("session", 19), ("token", 1)]
    assert file.select("reason, tables FROM gaps") == [("size_limit", "objects")]
    assert file.select("complete_since FROM totals WHERE name = 'objects'") == [(0,)]


async def test_registrations_of_a_file_without_authors_remain(tmp_path: Path) -> None:
    connection = sqlite3.connect(tmp_path / "history.db", isolation_level=None)
    connection.executescript(tables.build_script())
    # Files that were created before release 0.5.0 have such rows.
    insert = f"INSERT INTO catalog (ended, bytes, item, node, state_index, action) VALUES ({FOREVER}, 1, ?, ?, 1, 'created')"
    connection.execute(insert, ["a", "a"])
    tables.add_columns(connection)
    connection.execute(insert, ["b", "b"])
    assert [(row.node, row.author_accessor) for row in tables.select_present(connection, r.CATALOG)] == [("a", ""), ("b", "")]
    connection.close()
