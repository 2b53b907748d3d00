"""Files that are set aside are complete after a crash at any step, and their number is limited."""

import itertools
import os
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from discovery.base.identifiers import ServerId
from discovery.raft.messages import UNKNOWN_VOTE, HardState
from discovery.storage.errors import DataDirectoryLocked
from discovery.storage.log import StoredLog
from discovery.storage.replacement import finish_replacement, list_set_aside, set_aside
from discovery.storage.snapshots import SnapshotStore
from tests.unit.storage.rig import SERVER, crash_image, entries, meta, open_log, read_log, write_log

OWNER = ServerId(SERVER)
EMPTY = StoredLog(HardState(1, UNKNOWN_VOTE), 0, [])


def read_files(directory: Path) -> dict[Path, bytes]:
    files = [*directory.glob("raft.db*"), *directory.glob("snapshots/*")]
    return {path.relative_to(directory): path.read_bytes() for path in files if path.suffix != ".lock"}


def test_crash_at_any_step_leaves_the_old_files_or_sets_all_aside(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = write_log(tmp_path / "log", 5)
    SnapshotStore(directory / "snapshots").save(meta(3, 3), [b"state"])
    before, numbers = read_files(directory), itertools.count()

    def record_before(name: str) -> None:
        original = getattr(os, name)

        def call(*args: object, **kwargs: object) -> object:
            shutil.copytree(directory, tmp_path / f"crash{next(numbers)}")
            return original(*args, **kwargs)

        monkeypatch.setattr(os, name, call)

    for name in ("rename", "fsync", "rmdir", "unlink"):
        record_before(name)
    set_aside(directory, OWNER)
    monkeypatch.undo()

    outcomes = set()
    for image in (directory, *tmp_path.glob("crash*")):
        finish_replacement(image)
        assert not list(image.glob("replacement*"))
        directories = list_set_aside(image)
        outcomes.add(len(directories))
        assert read_files(directories[0] if directories else image) == before
        if directories:
            assert read_log(image) == EMPTY
            assert not list(image.glob("snapshots/*"))
    assert outcomes == {0, 1}


def test_only_the_newest_directory_and_the_one_with_most_data_remain(tmp_path: Path) -> None:
    def fill_and_set_aside(last: int) -> list[str]:
        with closing(open_log(tmp_path)) as log:
            log.append(entries(1, last), HardState(2, ""))
        set_aside(tmp_path, OWNER)
        return [directory.name for directory in list_set_aside(tmp_path)]

    (tmp_path / "copy-1").mkdir()
    (tmp_path / "copy-2").mkdir()
    assert fill_and_set_aside(5) == ["damaged-1"]
    assert fill_and_set_aside(9) == ["damaged-2"]
    for number in range(3, 12):
        assert fill_and_set_aside(0) == ["damaged-2", f"damaged-{number}"]
    assert fill_and_set_aside(10) == ["damaged-12"]
    assert len(list(tmp_path.glob("copy-*"))) == 2


def test_files_of_a_running_server_are_not_set_aside(tmp_path: Path) -> None:
    with closing(open_log(tmp_path)), pytest.raises(DataDirectoryLocked):
        set_aside(tmp_path, OWNER)
    assert not list_set_aside(tmp_path)


def test_power_loss_at_any_step_of_the_first_start_causes_no_alarm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each image has the count as it was last synced. SQLite syncs its own files."""
    directory, numbers, synced = tmp_path / "log", itertools.count(), [b""]
    directory.mkdir()
    mark, fsync, connect = directory / "raft.db.mark", os.fsync, sqlite3.connect

    def lose_power(*_: object) -> None:
        (crash_image(directory, tmp_path / f"crash{next(numbers)}") / mark.name).write_bytes(synced[-1])

    def sync(descriptor: int) -> None:
        lose_power()
        fsync(descriptor)
        if mark.exists() and os.path.samestat(os.fstat(descriptor), mark.stat()):
            synced.append(mark.read_bytes())

    def connect_with_trace(*args: Any, **kwargs: Any) -> sqlite3.Connection:
        database: sqlite3.Connection = connect(*args, **kwargs)
        database.set_trace_callback(lose_power)
        return database

    monkeypatch.setattr(os, "fsync", sync)
    monkeypatch.setattr(sqlite3, "connect", connect_with_trace)
    with closing(open_log(directory)) as log:
        log.claim(OWNER)
        log.append(entries(1, 2), HardState(1, ""))
        lose_power()
    monkeypatch.undo()
    assert {len(read_log(image).entries) for image in tmp_path.glob("crash*")} == {0, 2}


def test_copy_of_a_log_can_be_opened(tmp_path: Path) -> None:
    with closing(open_log(write_log(tmp_path / "log", 5))) as log:
        log.copy_to(tmp_path / "copy")
        assert read_log(tmp_path / "copy") == log.load()
