"""Snapshot files are complete or absent, and damage is detected before they are used."""

import logging
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.storage.errors import CorruptSnapshot
from discovery.storage.snapshots import CHUNK_SIZE, SnapshotStore
from tests.unit.storage.rig import cut, flip_bit, meta, small_disk

STATE = bytes(range(256)) * 4096


def chunks(state: bytes = STATE, size: int = 100_000) -> Iterator[bytes]:
    return (state[start : start + size] for start in range(0, len(state), size))


def only_file(directory: Path) -> Path:
    (path,) = directory.glob("*.snapshot")
    return path


def test_saved_snapshot_can_be_read(tmp_path: Path) -> None:
    saved = SnapshotStore(tmp_path).save(meta(7, 3), chunks())
    store = SnapshotStore(tmp_path)
    assert store.newest() == saved
    assert (saved.index, saved.term, saved.size) == (7, 3, len(STATE))
    read = list(store.read_chunks(saved))
    assert b"".join(read) == STATE
    assert max(map(len, read)) <= CHUNK_SIZE


def test_snapshot_of_an_empty_state(tmp_path: Path) -> None:
    store = SnapshotStore(tmp_path)
    saved = store.save(meta(1), [])
    assert store.newest() == saved
    assert list(store.read_chunks(saved)) == []


def test_store_keeps_the_newest_two_snapshots(tmp_path: Path) -> None:
    store = SnapshotStore(tmp_path)
    for index, term in ((5, 1), (90, 2), (100, 2), (30, 9)):
        store.save(meta(index, term), [b"x"])
    assert [item.index for item in store.list()] == [100, 90]


def test_snapshot_can_be_read_while_it_is_deleted(tmp_path: Path) -> None:
    store = SnapshotStore(tmp_path, retain=1)
    saved = store.save(meta(1), chunks())
    reading = store.read_chunks(saved)
    first = next(reading)
    store.save(meta(2), [b"new"])
    assert first + b"".join(reading) == STATE
    with pytest.raises(FileNotFoundError):
        next(store.read_chunks(saved))


def test_failed_save_leaves_no_file(tmp_path: Path) -> None:
    store = SnapshotStore(tmp_path)
    older = store.save(meta(1), [b"old"])

    def failing() -> Iterator[bytes]:
        yield STATE
        raise RuntimeError("no more")

    with pytest.raises(RuntimeError, match="no more"):
        store.save(meta(2), failing())
    assert store.newest() == older
    assert len(list(tmp_path.iterdir())) == 1


def test_partial_file_is_deleted_at_start(tmp_path: Path) -> None:
    (tmp_path / "00000000000000000009-00000000000000000001-0.partial").write_bytes(b"half")
    assert SnapshotStore(tmp_path).list() == []
    assert list(tmp_path.iterdir()) == []


def test_flipped_bits_in_a_snapshot_are_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    store = SnapshotStore(tmp_path)
    older = store.save(meta(1), [b"older"])
    newest = store.save(meta(2), chunks(STATE[:5000]))
    path = tmp_path / f"{newest.index:020d}-{newest.term:020d}.snapshot"
    intact = path.read_bytes()
    for position in range(0, len(intact), 61):
        path.write_bytes(intact)
        flip_bit(path, position, position % 8)
        caplog.clear()
        with caplog.at_level(logging.ERROR):
            assert store.newest() == older
        assert str(path) in str(caplog.records[0].__dict__["fields"])


def test_truncated_and_extended_snapshots_are_ignored(tmp_path: Path) -> None:
    store = SnapshotStore(tmp_path)
    store.save(meta(2), chunks(STATE[:3000]))
    path = only_file(tmp_path)
    intact = path.read_bytes()
    for size in range(0, len(intact), 37):
        path.write_bytes(intact)
        cut(path, size)
        assert store.newest() is None
    path.write_bytes(intact + b"more")
    assert store.newest() is None


def test_corrupt_snapshot_raises_an_error_after_the_last_chunk(tmp_path: Path) -> None:
    store = SnapshotStore(tmp_path)
    saved = store.save(meta(2), chunks())
    flip_bit(only_file(tmp_path), 5)
    reading = store.read_chunks(saved)
    with pytest.raises(CorruptSnapshot, match="size or checksum do not match"):
        list(reading)


def test_receiver_stores_a_snapshot_from_chunks(tmp_path: Path) -> None:
    announced = SnapshotStore(tmp_path / "there").save(meta(8, 2), chunks())
    store = SnapshotStore(tmp_path / "here")
    receiver = store.receive(announced)
    for chunk in chunks(size=77_777):
        receiver.write(receiver.offset, chunk)
    assert store.newest() is None
    receiver.finish()
    assert store.newest() == announced
    assert b"".join(store.read_chunks(announced)) == STATE


def test_receiver_refuses_unexpected_chunks(tmp_path: Path) -> None:
    announced = SnapshotStore(tmp_path / "there").save(meta(8, 2), [b"0123456789"])
    receiver = SnapshotStore(tmp_path / "here").receive(announced)
    receiver.write(0, b"01234")
    for offset, data in ((0, b"01234"), (6, b"6789"), (5, b"567890")):
        with pytest.raises(CorruptSnapshot, match="expected offset 5 of 10"):
            receiver.write(offset, data)
    receiver.write(5, b"56789")
    receiver.finish()


@pytest.mark.parametrize("data", [b"012345678", b"0123456780"])
def test_receiver_deletes_a_corrupt_snapshot(tmp_path: Path, data: bytes) -> None:
    announced = SnapshotStore(tmp_path / "there").save(meta(8, 2), [b"0123456789"])
    store = SnapshotStore(tmp_path / "here")
    receiver = store.receive(announced)
    receiver.write(0, data)
    with pytest.raises(CorruptSnapshot, match="is corrupt"):
        receiver.finish()
    assert list((tmp_path / "here").iterdir()) == []


def test_full_disk_does_not_affect_older_snapshots(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", "1m") as disk:
        store = SnapshotStore(disk / "snapshots")
        older = store.save(meta(1), [STATE[:100_000]])
        with pytest.raises(OSError, match="No space left"):
            store.save(meta(2), chunks(STATE * 2))
        assert store.newest() == older
        assert [path.name for path in (disk / "snapshots").glob("*.partial")] == []


def test_store_recreates_its_deleted_directory(tmp_path: Path) -> None:
    store = SnapshotStore(tmp_path / "snapshots")
    shutil.rmtree(store.directory)
    saved = store.save(meta(7), [b"state"])
    assert store.newest() == saved
    shutil.rmtree(store.directory)
    receiver = store.receive(saved)
    receiver.write(0, b"state")
    assert receiver.finish() == store.newest()
