"""Backup files of one server. All operations block, and raise `OSError`."""

from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote

import msgspec

from discovery.model.feature import Schema
from discovery.state.store import verify_backup
from discovery.storage.archive_file import ArchiveFile
from discovery.storage.files import atomic_write, fsync_dir, make_directory
from discovery.tasks import runtime
from discovery.wire import archive

from . import retention
from .retention import UNNAMED, Clusters

_TIME_FORMAT: Final = "%Y%m%dT%H%M%SZ"
_TIME_PATTERN: Final = f"{'[0-9]' * 8}T{'[0-9]' * 6}Z"


class BackupFile(NamedTuple):
    path: Path
    saved_at: float
    """Unix time."""
    size_bytes: int


class BackupDirectory:
    """Directory that may also contain other files, including the backups of other servers. `owner` begins our file names.

    A hidden file records the cluster of each backup. `is_new_server` says that the server has started without a Raft log, so
    that the existing backups may be those of a lost cluster.
    """

    def __init__(self, schema: Schema, path: Path, owner: str, *, is_new_server: bool = False) -> None:
        self._schema = schema
        self._path = path.absolute()
        self._owner = quote(owner, safe="")
        self._record_path = self._path / f".{self._owner}.clusters"
        self._is_new_server = is_new_server
        self.clusters: Clusters = {}
        """Result of the last `update_clusters`. It is replaced as a whole, so other threads may read it."""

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

    def delete_old(self, retain: int, newest: Path, cluster: str = UNNAMED) -> None:
        """Record that `newest` is a backup of `cluster`, and delete the backups that `retention.py` selects."""
        self.update_clusters(cluster, newest)
        files = [path.name for path in self._list()]
        for name in retention.select_expired(self.clusters, cluster, files, newest.name, retain):
            (self._path / name).unlink(missing_ok=True)

    def update_clusters(self, current: str = UNNAMED, newest: Path | None = None) -> None:
        """Bring the record of the clusters in line with the files. `newest` is a new backup of the cluster `current`."""
        stored = self._record_path.read_bytes() if self._record_path.exists() else b"{}"
        lost = f"unknown-{runtime.create_uuid()}"
        try:
            clusters = msgspec.json.decode(stored, type=Clusters)
            unrecorded = lost if clusters else UNNAMED
        except msgspec.DecodeError:
            clusters = {}
            unrecorded = lost
        # An empty file must not take the place of a cluster's last backup.
        files = {path.name for path in self._list() if path != newest and path.stat().st_size}
        for cluster in clusters.values():
            cluster.files = [file for file in cluster.files if file in files]
            files.difference_update(cluster.files)
        # These files are from an older release, or were copied here. Each belongs to the cluster that existed at its time.
        for file in sorted(files):
            saved_at = _parse_time(file)
            earlier = [(cluster.first, name) for name, cluster in clusters.items() if cluster.first <= saved_at]
            retention.record(clusters, max(earlier)[1] if earlier else unrecorded, file, saved_at)
        retention.rename_unnamed(clusters, lost if self._is_new_server else current)
        if newest is not None:
            retention.record(clusters, current, newest.name, _parse_time(newest.name))
        clusters = {name: cluster for name, cluster in clusters.items() if cluster.files or name == current}
        if (encoded := msgspec.json.encode(clusters)) != stored:
            atomic_write(self._record_path, encoded)
        self.clusters = clusters
        self._is_new_server = False

    def _list(self) -> list[Path]:
        """Return our backups, the oldest first."""
        return sorted(self._path.glob(f"{self._owner}-{_TIME_PATTERN}.snap"))


def _describe(path: Path) -> BackupFile:
    status = path.stat()
    return BackupFile(path, status.st_mtime, status.st_size)


def _parse_time(name: str) -> float:
    """Return the Unix time in a backup's name, or 0 if its digits are not a date."""
    try:
        return datetime.strptime(name.rpartition("-")[2], f"{_TIME_FORMAT}.snap").replace(tzinfo=UTC).timestamp()
    except ValueError:
        return 0.0


def _verify(schema: Schema, path: Path) -> None:
    """Check the checksums, and the state as a restore does. Raises `RequestFailed`."""
    with path.open("rb") as file:
        archive.verify(file, lambda state: verify_backup(schema, state, path.stat().st_size))
