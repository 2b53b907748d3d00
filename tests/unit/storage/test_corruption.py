"""A corrupt log is detected and reported. It never loses acknowledged entries unnoticed."""

import random
import sqlite3
import subprocess
from contextlib import closing, suppress
from pathlib import Path

import pytest

from discovery.base.identifiers import ServerId
from discovery.raft.messages import HardState
from discovery.storage.checkpoints import checkpoint
from discovery.storage.errors import CorruptLog, DiskFull, StorageError, StorageFailed, UnsupportedFormat
from discovery.storage.log import LogStore
from discovery.storage.replacement import repair_alone
from tests.unit.storage.rig import SERVER, crash_image, cut, entries, entry, flip_bit, open_log, read_log, small_disk, write_log

WRITES = 40


def check_intact_or_reported(directory: Path) -> str:
    """Check that the log has all acknowledged entries, or that opening it fails with the name of the corrupt file.

    Return "intact", "reported", or "not reported" if the error has no file name.
    """
    try:
        log = read_log(directory)
    except CorruptLog as error:
        return "reported" if str(directory / "raft.db") in str(error) else "not reported"
    assert log.hard_state == HardState(3, SERVER)
    expected = [entry(index, 3, random.Random(index).randbytes(200)) for index in range(1, WRITES + 1)]
    assert log.entries == expected
    return "intact"


def test_crash_alone_causes_no_corruption(tmp_path: Path) -> None:
    assert check_intact_or_reported(write_log(tmp_path / "log", WRITES)) == "intact"


@pytest.mark.parametrize("name", ["raft.db-wal", "raft.db"])
def test_flipped_bits_are_detected(tmp_path: Path, name: str) -> None:
    """Checks the write-ahead log of a crashed server, and the database of a stopped one."""
    image = write_log(tmp_path / "log", WRITES, close=name == "raft.db")
    size = (image / name).stat().st_size
    results = set()
    for position in range(0, size, max(1, size // 150)):
        copy = crash_image(image, tmp_path / "copy")
        flip_bit(copy / name, position, position % 8)
        results.add(check_intact_or_reported(copy))
    assert "reported" in results


@pytest.mark.parametrize("name", ["raft.db-wal", "raft.db"])
def test_truncated_files_are_detected(tmp_path: Path, name: str) -> None:
    image = write_log(tmp_path / "log", WRITES, close=name == "raft.db")
    size = (image / name).stat().st_size
    for new_size in range(0, size, max(1, size // 60)):
        copy = crash_image(image, tmp_path / "copy")
        cut(copy / name, new_size)
        assert check_intact_or_reported(copy) == "reported", f"cut to {new_size} of {size} bytes"


@pytest.mark.parametrize("first", [None, 3, 2], ids=["alone", "with new entry", "with replaced entry"])
@pytest.mark.parametrize("later_writes", [0, 1])
def test_wal_cut_after_a_checkpoint_brings_no_older_vote(tmp_path: Path, first: int | None, later_writes: int) -> None:
    """The remaining frames hide newer pages of the database: the old vote then stands beside the newest entries."""
    with closing(open_log(tmp_path / "log")) as store:
        store.append(entries(1, 2), HardState(1, ""))
    with closing(open_log(tmp_path / "log")) as store:
        store.append([], HardState(2, ""))
        store.append([entry(first, 2)] if first else [], HardState(3, SERVER))
        for _ in range(later_writes):
            store.append([entry(store.last_index + 1, 2)], None)
        check_cuts_after_checkpoint(store, tmp_path)


@pytest.mark.parametrize("count", [1, 200], ids=["in one page", "in further pages"])
def test_wal_cut_after_a_checkpoint_brings_no_replaced_entry(tmp_path: Path, count: int) -> None:
    with closing(open_log(tmp_path / "log")) as store:
        store.append(entries(1, 2), HardState(1, ""))
    with closing(open_log(tmp_path / "log")) as store:
        store.append([entry(3)], None)
        store.append(entries(3, 2 + count, 2), HardState(2, ""))
        store.append([], HardState(3, SERVER))
        check_cuts_after_checkpoint(store, tmp_path)


def check_cuts_after_checkpoint(store: LogStore, tmp_path: Path) -> None:
    """Assert that neither a start nor a repair accepts anything but the content of `store`, wherever the cut is."""
    expected = store.load()
    with closing(sqlite3.connect(store.path)) as database:
        checkpoint(database)
    image = crash_image(store.path.parent, tmp_path / "image")
    assert read_log(crash_image(image, tmp_path / "copy")) == expected
    for size in range(0, (image / "raft.db-wal").stat().st_size, 2000):
        copy = crash_image(image, tmp_path / "copy")
        cut(copy / "raft.db-wal", size)
        # A rejected start must not make the next one succeed.
        for _ in range(2):
            with suppress(CorruptLog):
                assert read_log(copy) == expected, f"cut to {size} bytes"
        if repair_alone(copy, ServerId(SERVER)):
            assert read_log(copy) == expected, f"repaired after a cut to {size} bytes"


@pytest.mark.parametrize("name", ["raft.db-wal", "raft.db"])
def test_missing_log_file_is_detected(tmp_path: Path, name: str) -> None:
    image = write_log(tmp_path / "log", WRITES, close=name == "raft.db")
    (image / name).unlink()
    assert check_intact_or_reported(image) == "reported"


@pytest.mark.parametrize("content", [None, b"", bytes(12), b"\x28" + bytes(5)], ids=["missing", "empty", "zeroed", "cut"])
@pytest.mark.parametrize("close", [False, True], ids=["killed", "stopped"])
def test_log_without_a_valid_count_is_refused(tmp_path: Path, content: bytes | None, close: bool) -> None:
    image = write_log(tmp_path / "log", WRITES, close=close)
    (image / "raft.db.mark").unlink()
    if content is not None:
        (image / "raft.db.mark").write_bytes(content)
    # A rejected start must not make the next one succeed.
    for _ in range(2):
        with pytest.raises(CorruptLog, match=r"raft\.db\.mark is missing or invalid, so writes after index 40 may be lost"):
            read_log(image)


def test_zeroed_pages_never_return_wrong_entries(tmp_path: Path) -> None:
    image = write_log(tmp_path / "log", WRITES, close=True)
    size = (image / "raft.db").stat().st_size
    for start in range(0, size, 4096):
        copy = crash_image(image, tmp_path / "copy")
        with (copy / "raft.db").open("r+b") as file:
            file.seek(start)
            file.write(bytes(4096))
        check_intact_or_reported(copy)


@pytest.mark.parametrize(
    "corruption",
    [
        "DELETE FROM entries WHERE idx = 40",
        "DELETE FROM entries WHERE idx = 39",
        "DELETE FROM entries WHERE idx = 1",
        "DELETE FROM entries WHERE idx > 20",
        "DELETE FROM entries",
        "UPDATE entries SET write = write - 1 WHERE idx = 40",
        "UPDATE entries SET write = write + 1 WHERE idx = 40",
        "UPDATE entries SET write = write + 1 WHERE idx = 20",
        "UPDATE entries SET write = 'x' WHERE idx = 40",
        "UPDATE entries SET term = 'x' WHERE idx = 40",
        "UPDATE entries SET data = x'00' WHERE idx = 40",
        "UPDATE entries SET idx = 41 WHERE idx = 40",
        "UPDATE state SET writes = writes + 1",
        "UPDATE state SET last_index = 2",
        "DELETE FROM state",
    ],
)
def test_deleted_and_changed_rows_are_detected(tmp_path: Path, corruption: str) -> None:
    """The first write set term and vote, the others only appended entries."""
    image = write_log(tmp_path / "log", WRITES, close=True)
    with closing(sqlite3.connect(image / "raft.db")) as database, database:
        assert database.execute("SELECT last_index FROM state").fetchone() == (1,)
        database.execute(corruption)
    assert check_intact_or_reported(image) == "reported"


def test_refused_log_file_remains_unchanged(tmp_path: Path) -> None:
    """SQLite would truncate a corrupt write-ahead log when opening it."""
    image = write_log(tmp_path / "log", WRITES)
    wal = image / "raft.db-wal"
    flip_bit(wal, wal.stat().st_size - 100)
    before = wal.read_bytes()
    for _ in range(2):
        with pytest.raises(CorruptLog, match="1 of 40 acknowledged writes are lost"):
            read_log(image)
    assert wal.read_bytes() == before


def test_unacknowledged_torn_write_is_dropped(tmp_path: Path) -> None:
    """The crash happened before the acknowledgement. The log may contain all or nothing of the last write."""
    store = open_log(tmp_path / "log")
    store.append(entries(1, 5), HardState(2, "x"))
    write_count = (tmp_path / "log" / "raft.db.mark").read_bytes()
    start = (tmp_path / "log" / "raft.db-wal").stat().st_size
    store.append([entry(6, 2, b"y" * 20_000)], HardState(9, "y"))
    image = crash_image(tmp_path / "log", tmp_path / "image")
    store.close()
    (image / "raft.db.mark").write_bytes(write_count)
    end = (image / "raft.db-wal").stat().st_size
    assert end > start + 20_000
    for size in range(start, end, 997):
        copy = crash_image(image, tmp_path / "copy")
        cut(copy / "raft.db-wal", size)
        log = read_log(copy)
        assert (log.entries, log.hard_state) == (entries(1, 5), HardState(2, "x"))
    for position in range(start, end, 1999):
        copy = crash_image(image, tmp_path / "copy")
        flip_bit(copy / "raft.db-wal", position)
        assert read_log(copy).entries[:5] == entries(1, 5)


def test_corruption_before_later_writes_needs_no_write_count(tmp_path: Path) -> None:
    """After a power failure the count may be outdated. But valid transactions after an invalid one also prove the damage."""
    image = write_log(tmp_path / "log", WRITES)
    (image / "raft.db.mark").unlink()
    wal = image / "raft.db-wal"
    flip_bit(wal, wal.stat().st_size // 2)
    with pytest.raises(CorruptLog, match="later transactions follow"):
        read_log(image)


def test_file_that_is_not_a_database_is_refused(tmp_path: Path) -> None:
    (tmp_path / "raft.db").write_bytes(b"not a database, but long enough to look at it" * 100)
    with pytest.raises(CorruptLog, match="not a database"):
        open_log(tmp_path)


def test_unknown_format_version_is_refused(tmp_path: Path) -> None:
    store = open_log(tmp_path)
    store.set_meta("format", b"99")
    store.close()
    with pytest.raises(UnsupportedFormat, match="unknown format b'99', expected b'2'"):
        open_log(tmp_path)


def test_data_directory_that_is_a_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("x")
    with pytest.raises(StorageFailed, match="cannot use"):
        LogStore(tmp_path / "file" / "raft.db")


def test_read_only_disk_is_refused(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", "4m") as disk:
        write_log(disk / "log", 3, close=True)
        _remount(disk, "ro")
        with pytest.raises(StorageError, match="Read-only"):
            open_log(disk / "log")
        _remount(disk, "rw")
        assert len(read_log(disk / "log").entries) == 3


def test_write_to_full_disk_changes_nothing_and_can_be_repeated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # A checkpoint in the background would enlarge the database, and leave no space for the next ballast.
    monkeypatch.setattr("discovery.storage.checkpoints.THRESHOLD_BYTES", 4 << 20)
    with small_disk(tmp_path / "disk", "2m") as disk:
        store = open_log(disk / "log")
        acknowledged: list[int] = []
        for attempt in range(8):
            ballast = disk / "ballast"
            ballast.write_bytes(bytes(900_000 - attempt * 100_000))
            with pytest.raises(DiskFull, match="full"):
                append_for_ever(store, acknowledged)
            assert store.last_index == acknowledged[-1]
            image = crash_image(disk / "log", tmp_path / f"image{attempt}")
            assert [item.index for item in read_log(image).entries] == acknowledged
            ballast.unlink()
            store.append([entry(store.last_index + 1, 1, b"x" * 10_000)], HardState(attempt + 1, SERVER))
            acknowledged.append(store.last_index)
            store.compact(acknowledged[-5])
            del acknowledged[:-4]
        store.close()
        stored = read_log(disk / "log")
        assert [item.index for item in stored.entries] == acknowledged
        assert stored.hard_state == HardState(8, SERVER)


def append_for_ever(store: LogStore, acknowledged: list[int]) -> None:
    while True:
        store.append([entry(store.last_index + 1, 1, b"x" * 10_000)], None)
        acknowledged.append(store.last_index)


def _remount(disk: Path, mode: str) -> None:
    subprocess.run(["mount", "-o", f"remount,{mode}", str(disk)], check=True)
