"""Large files reach the disk in small pieces, and leave nothing behind on a full disk."""

import itertools
import os
import threading
from pathlib import Path

import pytest

from discovery.storage.files import RELEASE_BYTES, SYNC_BYTES, remove_large_file
from discovery.storage.snapshots import CHUNK_SIZE, SnapshotStore
from tests.unit.storage.rig import meta, small_disk


def test_saved_and_received_snapshots_are_synced_in_pieces(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store, sizes = SnapshotStore(tmp_path), []
    monkeypatch.setattr(os, "fsync", lambda descriptor: sizes.append(os.fstat(descriptor).st_size))
    saved = store.save(meta(1), [bytes(CHUNK_SIZE)] * (3 * SYNC_BYTES // CHUNK_SIZE))
    assert sizes[:3] == [SYNC_BYTES, 2 * SYNC_BYTES, 3 * SYNC_BYTES]
    sizes.clear()
    receiver = store.receive(saved)
    for chunk in store.read_chunks(saved):
        receiver.write(receiver.offset, chunk)
    receiver.abort()
    assert sizes == [SYNC_BYTES, 2 * SYNC_BYTES, 3 * SYNC_BYTES]


def test_full_disk_leaves_no_partial_file_of_small_chunks(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", "256k") as disk:
        with pytest.raises(OSError, match="No space left"):
            SnapshotStore(disk).save(meta(1), itertools.repeat(b"x" * 100))
        assert list(disk.iterdir()) == []


@pytest.mark.parametrize("other_use", ["none", "reader", "link"])
def test_deleted_file_is_freed_in_steps_unless_in_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, other_use: str) -> None:
    path, other, sizes = tmp_path / "large", tmp_path / "other", []
    path.touch()
    os.truncate(path, 3 * RELEASE_BYTES)
    if other_use == "link":
        other.hardlink_to(path)
    monkeypatch.setattr(os, "fsync", lambda descriptor: sizes.append(os.fstat(descriptor).st_size))
    with (path if other_use == "reader" else other).open("ab+"):
        remove_large_file(path)
        for thread in threading.enumerate():
            if thread.name == "release-file":
                thread.join()
    assert not path.exists()
    assert sizes == ([2 * RELEASE_BYTES, RELEASE_BYTES] if other_use == "none" else [])
