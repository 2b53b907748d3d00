"""Verification and retention of backup files."""

from pathlib import Path

import pytest

from discovery.base.errors import RequestFailed
from discovery.features.backups.directory import BackupDirectory
from discovery.state.store import StateStore
from discovery.wire import archive
from tests.framework.samples.archives import pack
from tests.framework.schema import SCHEMA

STATE = b"".join(StateStore(SCHEMA).capture().chunks())
META = archive.ArchiveMeta(archive.VERSION, "1-1-1", 1, 1, None, {}, 1, len(STATE))
VALID = pack(META, STATE)


def add(directory: BackupDirectory, data: bytes) -> Path:
    file = directory.create()
    file.write(data)
    return directory.add(file).path


@pytest.mark.parametrize("data", [VALID[:-1], pack(META, STATE[:-1])], ids=["archive", "state"])
def test_corrupt_backup_leaves_no_file(tmp_path: Path, data: bytes) -> None:
    with pytest.raises(RequestFailed):
        add(BackupDirectory(SCHEMA, tmp_path, "dc1-a"), data)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(("retain", "deleted"), [(0, 0), (1, 3), (3, 1), (9, 0)])
def test_retention_deletes_only_own_old_backups(tmp_path: Path, retain: int, deleted: int) -> None:
    own = [f"dc1-a-{year}0101T000000Z.snap" for year in (2001, 2002, 2999)]
    others = ["dc1-a-2-20010101T000000Z.snap", "dc1-a-manual.snap"]
    for name in [*own, *others, ".dc1-a.unverified"]:
        (tmp_path / name).touch()
    directory = BackupDirectory(SCHEMA, tmp_path, "dc1-a")
    newest = add(directory, VALID)
    directory.delete_old(retain, newest)
    assert {path.name for path in tmp_path.iterdir()} == {newest.name, *own[deleted:], *others, ".dc1-a.clusters"}
    assert newest.stat().st_mode & 0o777 == 0o600
