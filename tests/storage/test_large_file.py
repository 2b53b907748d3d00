"""Large files reach the disk in small pieces, and leave nothing behind on a full disk."""

import itertools
import os
from pathlib import Path

import pytest

from discovery.storage.files import SYNC_BYTES
from discovery.storage.snapshots import CHUNK_SIZE, SnapshotStore
from tests.storage.rig import meta, small_disk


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
