"""The files of etcd in the data directory, as `etcdutl snapshot restore` writes them. They are only ever read.

The first start checks them, and records the SHA-256 and the time of the database before it creates the Raft log. So later starts
can tell the database that they have accepted from one that an operator has put there since.
"""

import fcntl
import hashlib
from pathlib import Path
from typing import Final

from discovery.storage.files import LOG_FILE, atomic_write, has_had_log, read_surviving_text
from discovery.wire.protobuf import InvalidMessage

from .bbolt import BoltFile, CorruptFile
from .database import Database, Member, read_members
from .wal import list_late_changes, read_positions

_FIRST_TERM: Final = 1
"""Term of the entries that create a cluster. An etcd that accepts writes has a later one."""
_ADVICE: Final = (
    'Move the running cluster with "discovery migrate etcd", or save it with "etcdctl snapshot save" and '
    'fill an empty directory with "etcdutl snapshot restore" (see docs/etcd/overview.md)'
)


class UnusableDirectory(Exception):
    """A start on the files of etcd would lose data."""


class EtcdDirectory:
    """Files of etcd in `data_dir`, and in `wal_dir` if that is not empty. There may be none. All methods raise `OSError`."""

    def __init__(self, data_dir: str, wal_dir: str) -> None:
        self._data_dir = root = Path(data_dir)
        self._wal_dirs = [root / "member/wal", *([Path(wal_dir)] if wal_dir else [])]
        self._raft_dirs = [root / "raft", *self._wal_dirs[1:]]
        self._claim = root / "etcd-database.sha256"
        self.database = root / "member/snap/db"

    @property
    def is_claimed(self) -> bool:
        """Whether a start has accepted the database for a takeover."""
        return self._claim.exists() and self.database.exists()

    @property
    def is_new(self) -> bool:
        """Whether there are files of etcd, and no Raft log of ours."""
        has_files = self.database.parent.exists() or self._wal_dirs[0].exists() or bool(self._list_log_files())
        return has_files and not any((each / LOG_FILE).exists() or has_had_log(each) for each in self._raft_dirs)

    def check(self) -> None:
        """Raise `UnusableDirectory` if a start would ignore data of etcd, or take over only a part of it."""
        if self.is_new:
            self._check_takeover()
        elif self.database.exists() and self._is_unexpected():
            raise UnusableDirectory(
                f"{self.database} has appeared or changed since the first start in {self._data_dir}, and would be ignored. "
                f"To use it, stop ALL members, and on each move away everything else in the data directory, and all files "
                f"except *.wal in wal-dir; that loses the current data. To keep the current data, remove "
                f"{self._data_dir / 'member'}"
            )

    def claim(self) -> None:
        """Record a database that `check` has accepted. Call this before the Raft log is created."""
        if self.is_new:
            atomic_write(self._claim, self._identify_database().encode())

    def read_members(self) -> list[Member]:
        """Return the members that `etcdutl snapshot restore` has named. Empty for other directories. Raises `CorruptFile`."""
        if not ((self.is_new or self.is_claimed) and self._is_freshly_restored()):
            return []
        with self.database.open("rb") as file:
            return read_members(BoltFile(file))

    def list_late_changes(self, index: int) -> list[str] | None:
        """Return the result of `wal.list_late_changes`, or None if there is no log. Raises `InvalidMessage`."""
        files = sorted(self._wal_dirs[-1].glob("*.wal"))
        return list_late_changes(files, index) if files else None

    def _is_unexpected(self) -> bool:
        if self.is_claimed:
            return read_surviving_text(self._claim) != self._identify_database()
        # A migration leaves the files of an etcd that has run.
        return self._is_freshly_restored()

    def _check_takeover(self) -> None:
        try:
            reason = self._find_missing_writes()
        except CorruptFile as error:
            advice = "Restore it from a backup, which loses the writes since then"
            raise UnusableDirectory(f"{self.database}: {error.text}. It was left unchanged. {advice}") from None
        except InvalidMessage as error:
            reason = f"its write-ahead log is corrupt ({error})"
        if reason:
            raise UnusableDirectory(f"{self._data_dir} belongs to an etcd server and was left unchanged: {reason}. {_ADVICE}")

    def _find_missing_writes(self) -> str:
        """Return why the database may be missing writes that etcd has acknowledged, or an empty text if it has all."""
        if not self.database.exists():
            return f"{self.database} is missing"
        with self.database.open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return "etcd is still running"
            database = Database(file)
            database.read_store()
            member_count = len(database.read_members())
        last_index = self._find_last_index()
        if not last_index:
            return "its write-ahead log was not found, check wal-dir"
        if last_index > database.consistent_index:
            return f"its write-ahead log ends at index {last_index}, but its database at {database.consistent_index}"
        if member_count != 1 and not self._is_freshly_restored():
            return "etcd has run in it, and other members may have later writes"
        return ""

    def _find_last_index(self) -> int:
        for file in reversed(self._list_log_files()):
            if last := max((position.log_index for position in read_positions(file)), default=0):
                return last
        return 0

    def _is_freshly_restored(self) -> bool:
        # One of the directories may still have the log of the etcd that ran here before.
        return any(map(_has_only_first_term, self._wal_dirs))

    def _list_log_files(self) -> list[Path]:
        return sorted((file for directory in self._wal_dirs for file in directory.glob("*.wal")), key=lambda file: file.name)

    def _identify_database(self) -> str:
        # A second restore of the same snapshot writes the same bytes. Whole seconds survive a copy with tar.
        with self.database.open("rb") as file:
            return f"{hashlib.file_digest(file, 'sha256').hexdigest()} {int(self.database.stat().st_mtime)}"


def _has_only_first_term(wal_dir: Path) -> bool:
    files = list(wal_dir.glob("*.wal"))
    try:
        return len(files) == 1 and all(position.term <= _FIRST_TERM for position in read_positions(files[0]))
    except InvalidMessage:
        return False
