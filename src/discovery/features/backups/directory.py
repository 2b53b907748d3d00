"""Backup files of one server. All operations block, and raise `OSError`."""

from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote

from discovery.model.feature import Schema
from discovery.state.store import verify_backup
from discovery.storage.archive_file import ArchiveFile
from discovery.storage.files import fsync_dir, make_directory
from discovery.tasks import runtime
from discovery.wire import archive

_TIME_FORMAT: Final = "%Y%m%dT%H%M%SZ"
_TIME_PATTERN: Final = f"{'[0-9]' * 8}T{'[0-9]' * 6}Z"


class BackupFile(NamedTuple):
    path: Path
    saved_at: float
    """Unix time."""
    size_bytes: int


class BackupDirectory:
    """Directory that may also contain other files, including the backups of other servers. `owner` begins our file names."""

    def __init__(self, schema: Schema, path: Path, owner: str) -> None:
        self._schema = schema
        self._path = path.absolute()
        self._owner = quote(owner, safe="")

    def find_newest(self) -> BackupFile | None:
        paths = self._list()
        return _describe(paths[-1]) if paths else None

    def create(self) -> ArchiveFile:
        """Return the temporary file of the next backup. The caller passes it to `add`, or discards it."""
        make_directory(self._path)
        temporary = self._path / f".{self._owner}.unverified"
        temporary.unlink(missing_ok=True)
        return ArchiveFile(temporary)

    def add(self, file: ArchiveFile) -> BackupFile:
        """Store an archive durably. Raises `RequestFailed` if the written file is invalid, and then leaves no file."""
        path = self._path / f"{self._owner}-{runtime.now():{_TIME_FORMAT}}.snap"
        try:
            file.finish()
            _verify(self._schema, file.path)
            file.path.replace(path)
        finally:
            file.discard()
        fsync_dir(self._path)
        return _describe(path)

    def delete_old(self, retain: int, newest: Path) -> None:
        """Delete all but `retain` backups, or none if it is 0. `newest` remains even if the clock was set back."""
        if retain:
            others = [path for path in reversed(self._list()) if path != newest]
            for path in others[retain - 1 :]:
                path.unlink(missing_ok=True)

    def _list(self) -> list[Path]:
        """Return our backups, the oldest first."""
        return sorted(self._path.glob(f"{self._owner}-{_TIME_PATTERN}.snap"))


def _describe(path: Path) -> BackupFile:
    status = path.stat()
    return BackupFile(path, status.st_mtime, status.st_size)


def _verify(schema: Schema, path: Path) -> None:
    """Check the checksums, and the state as a restore does. Raises `RequestFailed`."""
    with path.open("rb") as file:
        archive.verify(file, lambda state: verify_backup(schema, state, path.stat().st_size))
