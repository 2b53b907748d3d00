"""The processes that serve one instance."""

import multiprocessing
import os
import tempfile
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final
lazy import fcntl

lazy import psutil

_MEMBERS_BYTE: Final = 0


class WorkerGroup:
    """Membership in a group of processes, as POSIX locks on an empty file. They end with the process, and forks inherit none.

    Members share a lock on the first byte. Each process that has joined also locks the byte at its process ID until it exits.
    Raises `OSError` if the temporary directory is unusable.
    """

    def __init__(self, key: str) -> None:
        path = Path(tempfile.gettempdir(), f"discovery-{os.geteuid()}-{key}.lock")
        self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        if os.fstat(self._file).st_uid != os.geteuid():
            os.close(self._file)
            raise PermissionError(f"{path} belongs to a different user: remove it, or set TMPDIR")
        # Uvicorn spawns its workers with `multiprocessing`. A forked child is not known to be replaced.
        is_spawned = multiprocessing.parent_process() and multiprocessing.get_start_method(allow_none=True) != "fork"
        # Gunicorn's master loads the application outside `gunicorn.workers`.
        modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(None))
        is_worker = is_spawned or any(module.startswith("gunicorn.workers.") for module in modules)
        self._supervisor_id = os.getppid() if is_worker else None

    def join(self) -> None:
        """Become a member. This waits while the last member of an earlier group deregisters the instance."""
        fcntl.lockf(self._file, fcntl.LOCK_SH, 1, _MEMBERS_BYTE)
        fcntl.lockf(self._file, fcntl.LOCK_EX, 1, os.getpid())

    def refresh(self) -> None:
        """Prevent that the system removes the file as unused."""
        os.utime(self._file)

    def leave(self) -> None:
        fcntl.lockf(self._file, fcntl.LOCK_UN, 1, _MEMBERS_BYTE)

    @contextmanager
    def lock_if_empty(self) -> Iterator[bool]:
        """Yield whether the group has no members. If so, no process can join during the block. Call `leave` first."""
        try:
            yield self._try_lock(fcntl.LOCK_EX, _MEMBERS_BYTE)
        finally:
            self.leave()

    def has_supervisor(self) -> bool:
        """Return whether a server's main process is running, which replaces this process when it exits."""
        return os.getppid() == self._supervisor_id

    def has_starting_worker(self) -> bool:
        """Return whether the supervisor has started a later worker that has not joined yet, as during a reload."""
        if not self.has_supervisor():
            return False
        own = psutil.Process()
        with suppress(psutil.Error):
            for other in psutil.Process(self._supervisor_id).children():
                with suppress(psutil.Error):
                    is_later = (other.create_time(), other.pid) > (own.create_time(), own.pid)
                    if is_later and other.status() != psutil.STATUS_ZOMBIE and self._try_lock(fcntl.LOCK_SH, other.pid):
                        fcntl.lockf(self._file, fcntl.LOCK_UN, 1, other.pid)
                        return True
        return False

    def _try_lock(self, kind: int, position: int) -> bool:
        try:
            fcntl.lockf(self._file, kind | fcntl.LOCK_NB, 1, position)
        except BlockingIOError, PermissionError:
            return False
        return True
