"""A server's replica directories. All methods block, and may raise `OSError` or `StorageError`.

A replica that has lost its log could vote twice in one term, and would forget entries that it has acknowledged. The log is
therefore created only once, before the range table marks the replica as started. A started replica without a log never runs.

An old copy of a log is just as dangerous, and cannot be recognized from its contents. So a server that starts without its main
group log *distrusts* all its replicas: they keep their entries, but do not vote until a leader has rebuilt them, as if their logs
were lost (`raft/core.py`).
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
from discovery.storage.replacement import CORRUPT, REPLACEMENT, finish_replacement
from discovery.tasks import runtime
from discovery.telemetry import fields

from ..local_files import DISTRUSTED, REPLICA_NAME
from .addresses import raft_id

_log = logging.getLogger(__name__)

Key = tuple[int, int]
"""Range id and replica id."""


class Directories:
    """Replica directories under `root`. `root` itself is created together with the first replica."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def locate(self, range_id: int, replica_id: int) -> Path:
        return self.root / f"range-{range_id}-replica-{replica_id}"

    def scan(self) -> dict[Key, bool]:
        """Return the replicas that have a directory, and for each whether it has a log."""
        matches = (REPLICA_NAME.fullmatch(path.name) for path in self.root.iterdir()) if self.root.exists() else ()
        return {(int(match[1]), int(match[2])): _has_log(self.root / match[0]) for match in matches if match}

    def require(self, range_id: int, replica_id: int) -> Path:
        """Return a started replica's directory after checking that its log exists.

        Opening a missing log would create an empty one.
        """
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
        """Create an empty log for a replica that has not been started. If the directory holds a used log, rename it first."""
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

    def mark_corrupt(self, range_id: int, replica_id: int) -> None:
        """Mark a replica as corrupt, so that `delete` keeps its files.

        Errors are ignored, because the replica must be replaced even if its disk rejects writes.
        """
        with suppress(OSError):
            (self.locate(range_id, replica_id) / CORRUPT).touch(0o600)

    def delete(self, range_id: int, replica_id: int) -> None:
        """Delete a removed replica's directory.

        If the replica is corrupt, keep the directory instead, replacing any that was kept earlier for the same range.
        """
        directory = self.locate(range_id, replica_id)
        kept = self.root / f"{CORRUPT}-range-{range_id}"
        if (directory / CORRUPT).exists():
            shutil.rmtree(kept, ignore_errors=True)
            directory.rename(kept)
            _log.warning("files of a corrupt replica were kept; delete them when the range is healthy", extra=fields(folder=kept))
        else:
            shutil.rmtree(directory)


def give_up_vote_if_distrusted(directory: Path, storage: Storage, log: logging.Logger) -> Storage:
    """Return a replica's storage, with its vote set to `UNKNOWN_VOTE` if the server started without its main group log."""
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
    # Check the log twice, because the range process may finish replacing it between two checks.
    return any((directory / name).exists() for name in (LOG_FILE, REPLACEMENT, LOG_FILE))
