"""Replacement of a server's log and snapshots, which keeps the previous files in a directory next to them.

1. The new files are written to `replacement.partial/new`, next to an empty directory for the previous ones.
2. The directory is renamed to `replacement`. A crash before this changes nothing, and after it the next start does the rest.
3. The previous files move into their directory, and that moves out of `replacement`.
4. The new files move into their place.

All functions block, and raise `OSError` or `StorageError`. The log must be closed.
"""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

from discovery.base.identifiers import ServerId
from discovery.raft.messages import UNKNOWN_VOTE, HardState

from .acknowledged_writes import AcknowledgedWrites
from .corrupt_log import CorruptLogReader
from .errors import DataDirectoryOwnerMismatch
from .files import LOG_FILE, SNAPSHOTS, fsync_dir, make_directory
from .log import LogStore, lock_log
from .salvage import Remains, salvage_without_loss
from .snapshots import SnapshotStore

CORRUPT: Final = "damaged"
"""Prefix of the directories with files that have failed an integrity check. `operator recover` reads only these directories."""
REPLACEMENT: Final = "replacement"
_NEW: Final = "new"
_EMPTY_LOG_BYTES: Final = 256 << 10
_FILES: Final = (LOG_FILE, f"{LOG_FILE}-wal", f"{LOG_FILE}-shm", f"{LOG_FILE}-journal", f"{LOG_FILE}.mark", SNAPSHOTS)


def set_aside(directory: Path, server_id: ServerId, reason: str = CORRUPT) -> Path:
    """Move the log and the snapshots to the directory `<reason>-<number>` in `directory`, and return that directory.

    The server gets an empty log with `UNKNOWN_VOTE`. So it does not bootstrap a new cluster, and votes only after a leader has
    rebuilt it. Earlier directories with the same `reason` are deleted, except for the one with the latest log entry, if the new
    directory does not have that entry.
    """

    def create_empty_log(new: Path) -> None:
        with closing(LogStore(new / LOG_FILE)) as log:
            log.claim(server_id)
            log.append([], HardState(1, UNKNOWN_VOTE))

    return _keep_files(directory, reason, create_empty_log)


def repair_alone(directory: Path, server_id: ServerId) -> Path | None:
    """Repair the corrupt files without help from other servers, if their intact parts have all that the server needs.

    The server keeps its vote. Return the directory to which the corrupt files were moved, or None if such a repair would lose
    data. Raise `DataDirectoryOwnerMismatch`.
    """
    remains = Remains(directory)
    if (owner := remains.log.owner) not in (None, server_id):
        raise DataDirectoryOwnerMismatch(directory, str(owner), server_id)
    if (log := salvage_without_loss(remains)) is None:
        return None
    return _keep_files(directory, CORRUPT, lambda new: log.write(new, server_id, remains.log.hard_state))


def trust_without_count(directory: Path, server_id: ServerId, *, can_rebuild: bool) -> bool:
    """Accept a log whose count of acknowledged writes is missing, if that is safe. Return whether it was accepted.

    An accepted log gets a new count. Such a log may have lost its newest writes, which cannot harm another server in two cases:

    - The server is the only one in its cluster, and no snapshot is ahead of the log. There is no leader that could rebuild it.
    - The log has no term, and `can_rebuild` is true. The server then starts like a server without a log, and may still bootstrap
      a new cluster.
    """
    with _locked(directory):
        remains = Remains(directory)
        is_alone = remains.configuration.ids() == {server_id} and remains.order[1] <= remains.log.last_index
        if not (is_alone if remains.log.hard_state.term else can_rebuild):
            return False
        with closing(AcknowledgedWrites(directory / LOG_FILE)) as count:
            count.reset()
    return True


def estimate_repair_bytes(directory: Path) -> int:
    """Return how many bytes of free space a repair needs at most.

    A repair writes one snapshot and two copies of the entries: one in the new database, and one in its write-ahead log.
    """
    snapshot = max((path.stat().st_size for path in directory.glob(f"{SNAPSHOTS}/*")), default=0)
    return snapshot + 2 * sum(path.stat().st_size for path in directory.glob(f"{LOG_FILE}*")) + _EMPTY_LOG_BYTES


def _keep_files(directory: Path, reason: str, create: Callable[[Path], None]) -> Path:
    finish_replacement(directory)
    number = max(map(_get_number, list_set_aside(directory, reason)), default=0) + 1
    kept = replace_files(directory, f"{reason}-{number}", create)
    _prune(list_set_aside(directory, reason))
    return kept


def list_set_aside(directory: Path, reason: str = CORRUPT) -> list[Path]:
    """Return the directories that `set_aside` has created for this reason, oldest first."""
    return sorted((path for path in directory.glob(f"{reason}-*") if _get_number(path) and path.is_dir()), key=_get_number)


def replace_files(directory: Path, name: str, create: Callable[[Path], None]) -> Path:
    """Replace the log and the snapshots with new ones. Move the old files to the directory `name`, and return that directory.

    `create` receives the path of a new directory, and must write the new files there durably.
    """
    partial = directory / f"{REPLACEMENT}.partial"
    with _locked(directory):
        _finish(directory)
        try:
            make_directory(partial / name)
            create(partial / _NEW)
            fsync_dir(partial / _NEW)
            partial.rename(directory / REPLACEMENT)
        finally:
            shutil.rmtree(partial, ignore_errors=True)
        fsync_dir(directory)
        _finish(directory)
    return directory / name


def finish_replacement(directory: Path) -> None:
    """Finish or undo a replacement that a crash has interrupted. Call this before the log is opened."""
    if any(directory.glob(f"{REPLACEMENT}*")):
        with _locked(directory):
            _finish(directory)


def _finish(directory: Path) -> None:
    replacement = directory / REPLACEMENT
    shutil.rmtree(replacement.with_suffix(".partial"), ignore_errors=True)
    if not replacement.exists():
        return
    for previous in [path for path in replacement.iterdir() if path.name != _NEW]:
        _move(_FILES, directory, previous)
        _move((previous.name,), replacement, directory)
    # The database leaves first and arrives last, so that it is never opened without its other files.
    _move(_FILES[::-1], replacement / _NEW, directory)
    shutil.rmtree(replacement)
    fsync_dir(directory)


def _move(names: tuple[str, ...], source: Path, target: Path) -> None:
    for name in names:
        if os.path.lexists(source / name):
            (source / name).rename(target / name)
            fsync_dir(target)
            fsync_dir(source)


def _prune(directories: list[Path]) -> None:
    """Delete all of these directories of old files, except the newest one and the one that has the latest log entry.

    If the files were set aside twice without a rebuild in between, the newest directory is almost empty and an older one has the
    data.
    """
    if len(directories) > 1:
        latest = max(reversed(directories), key=_find_last_entry)
        for kept in directories[:-1]:
            if kept != latest:
                shutil.rmtree(kept)


def _find_last_entry(kept: Path) -> tuple[int, int]:
    entries = [(term, index) for index, term in CorruptLogReader(kept / LOG_FILE).terms.items()]
    snapshots = [(meta.term, meta.index) for meta in SnapshotStore(kept / SNAPSHOTS).list()]
    return max(entries + snapshots, default=(0, 0))


def _get_number(path: Path) -> int:
    """Return the number at the end of a name, or 0."""
    number = path.name.rpartition("-")[2]
    return int(number) if number.isdecimal() else 0


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    descriptor = lock_log(directory / LOG_FILE)
    try:
        yield
    finally:
        os.close(descriptor)
