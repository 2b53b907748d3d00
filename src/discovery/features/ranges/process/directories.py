"""Directories of the replicas of one server. All methods block, and raise `OSError` or `StorageError`.

A replica that has lost its log would vote twice in a term, and forget entries that it has acknowledged. So the log is created
once, before the range table marks the replica as started, and a started replica without a log never runs.

An older copy of a log does the same harm, and nothing in it shows its age. So a server that starts without its main log distrusts
all its replicas. They keep their entries but give up their votes, and the rule for lost logs applies (`raft/core.py`).
"""

import errno
import logging
import shutil
from contextlib import closing, suppress
from pathlib import Path

from msgspec.structs import replace

from discovery.raft.messages import UNKNOWN_VOTE, HardState
from discovery.replication.raft_node import Storage
from discovery.storage.errors import CorruptLog
from discovery.storage.files import LOG_FILE, fsync_dir
from discovery.storage.log import LogStore
from discovery.storage.replacement import DAMAGED, REPLACEMENT, finish_replacement
from discovery.tasks import runtime
from discovery.telemetry import fields

from ..local_files import DISTRUSTED, REPLICA_NAME
from .addresses import raft_id

_log = logging.getLogger(__name__)

Key = tuple[int, int]
"""Ids of a range and of its replica."""


class Directories:
    """Directories below `root`, which is created with the first one."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def locate(self, range_id: int, replica_id: int) -> Path:
        return self.root / f"range-{range_id}-replica-{replica_id}"

    def scan(self) -> dict[Key, bool]:
        """Return the replicas that have a directory, and for each whether it has a log."""
        matches = (REPLICA_NAME.fullmatch(path.name) for path in self.root.iterdir()) if self.root.exists() else ()
        return {(int(match[1]), int(match[2])): _has_log(self.root / match[0]) for match in matches if match}

    def require(self, range_id: int, replica_id: int) -> Path:
        """Return the directory of a started replica if it still has its log. To open it would create an empty one."""
        directory = self.locate(range_id, replica_id)
        finish_replacement(directory)
        if not (directory / LOG_FILE).exists():
            raise FileNotFoundError(errno.ENOENT, "the Raft log is missing", str(directory))
        try:
            with closing(LogStore(directory / LOG_FILE)) as log_store:
                is_empty = log_store.read_owner() is None
        except CorruptLog:
            # `open_storage` repairs or reports it.
            return directory
        # `create` stored the owner before the replica was marked as started. An emptied file opens like a new log.
        if is_empty:
            raise CorruptLog(directory / LOG_FILE, None, "it has lost its content")
        return directory

    def create(self, range_id: int, replica_id: int) -> None:
        """Create the empty log of a replica that has not been started. A used log with its name is renamed."""
        directory = self.locate(range_id, replica_id)
        with closing(LogStore(directory / LOG_FILE)) as log_store:
            is_used = log_store.last_index > 0
            if not is_used:
                log_store.claim(raft_id(replica_id))
        if is_used:
            renamed = directory.rename(directory.with_name(f"{directory.name}.old-{runtime.time_ns()}"))
            _log.warning(
                "directory has a range of another cluster; delete it unless you need it, which loses this copy of its keys",
                extra=fields(directory=renamed),
            )
            self.create(range_id, replica_id)
        fsync_dir(directory)
        fsync_dir(self.root)

    def mark_damaged(self, range_id: int, replica_id: int) -> None:
        """Make `delete` keep the files. Raise nothing: the replica must be replaced even if its disk rejects writes."""
        with suppress(OSError):
            (self.locate(range_id, replica_id) / DAMAGED).touch(0o600)

    def delete(self, range_id: int, replica_id: int) -> None:
        """Delete the directory of a removed replica. That of a corrupt one replaces the previous such directory of its range."""
        directory = self.locate(range_id, replica_id)
        kept = self.root / f"{DAMAGED}-range-{range_id}"
        if (directory / DAMAGED).exists():
            shutil.rmtree(kept, ignore_errors=True)
            directory.rename(kept)
            _log.warning("files of a corrupt replica were kept; delete them when the range is healthy", extra=fields(folder=kept))
        else:
            shutil.rmtree(directory)


def give_up_vote_if_distrusted(directory: Path, storage: Storage, log: logging.Logger) -> Storage:
    """Return the open files of a replica, with `UNKNOWN_VOTE` if its server has started without its main log."""
    if not (directory / DISTRUSTED).exists():
        return storage
    try:
        # A log without a term has no vote either.
        if term := storage.recovered.hard_state.term:
            hard_state = HardState(term, UNKNOWN_VOTE)
            storage.log_store.append([], hard_state)
            storage = storage._replace(recovered=replace(storage.recovered, hard_state=hard_state))
            log.warning("server has lost its main log, so this replica does not vote until a leader has rebuilt it")
        (directory / DISTRUSTED).unlink()
        fsync_dir(directory)
    except BaseException:
        storage.log_store.close()
        raise
    return storage


def _has_log(directory: Path) -> bool:
    # The range process may finish a replacement between two of these checks.
    return any((directory / name).exists() for name in (LOG_FILE, REPLACEMENT, LOG_FILE))
