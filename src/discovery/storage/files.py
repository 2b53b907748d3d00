"""Crash-safe creation and replacement of files and directories."""

import contextlib
import errno
import fcntl
import os
import signal
import stat
import sys
import threading
import time
from pathlib import Path
from typing import Final

from .disk import admit_write

LOG_FILE: Final = "raft.db"
"""Name of the file with the Raft log and vote, in the server's Raft directory."""
SNAPSHOTS: Final = "snapshots"
"""Name of the snapshot directory, in the server's Raft directory."""
INFO_FILE: Final = "peers.info"
"""Name of a file in the Raft directory that the first start writes after creating the log. It proves that a log has existed."""
TEMPORARY_FILES: Final = ".*.tmp"
"""Pattern of the files that a crash can leave in the middle of an atomic write."""
SYNC_BYTES: Final = 4 << 20
"""Number of bytes that are written to a `LargeFile` between two calls of fsync."""
RELEASE_BYTES: Final = 32 << 20
"""Maximum number of bytes of a deleted file that are freed in one step."""
_RELEASE_PAUSE: Final = 0.01


class LargeFile:
    """New file that is synced in small pieces while it is written. The methods block, and raise `OSError`.

    One fsync at the end would occupy the disk for seconds, and each fsync of the Raft log would wait behind it.
    Call either `finish` or `discard` at the end.
    """

    def __init__(self, path: Path, mode: int = 0o600) -> None:
        self.path = path
        self._file = os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb")
        self._unsynced = 0

    def write(self, data: bytes) -> None:
        admit_write(self.path, len(data))
        self._file.write(data)
        self._unsynced += len(data)
        if self._unsynced >= SYNC_BYTES:
            self._sync()

    def flush(self) -> None:
        """Make the written data visible to readers."""
        self._file.flush()

    def finish(self) -> None:
        """Make the content durable, and close the file."""
        self._sync()
        self._file.close()

    def discard(self) -> None:
        """Close and delete the file. This works even on a full disk, and may be called twice."""
        # Closing writes the buffer, which fails again after a failed write. The descriptor is closed nevertheless.
        with contextlib.suppress(OSError):
            self._file.close()
        remove_large_file(self.path)

    def _sync(self) -> None:
        self._file.flush()
        os.fsync(self._file.fileno())
        self._unsynced = 0


def remove_large_file(path: Path) -> None:
    """Delete a file if it exists, and free its space in the background. Raise `OSError`. Open readers are not affected.

    To free a gigabyte at once delays each fsync on the same file system by about 0.2 s.
    """
    try:
        descriptor = os.open(path, os.O_WRONLY)
    except OSError:
        path.unlink(missing_ok=True)
        return
    try:
        path.unlink(missing_ok=True)
    finally:
        if os.fstat(descriptor).st_size > RELEASE_BYTES:
            threading.Thread(target=_release, args=(descriptor,), name="release-file", daemon=True).start()
        else:
            os.close(descriptor)


def _release(descriptor: int) -> None:
    """Free the space of a deleted file by truncating it in steps, and close it.

    If the file is still open elsewhere or a step fails, stop truncating. The system then frees the remaining space when the
    file's last descriptor is closed.
    """
    with contextlib.suppress(OSError), open(descriptor, "wb", buffering=0):
        status = os.fstat(descriptor)
        if sys.platform != "linux" or status.st_nlink:
            return
        # Linux grants this lease only if the file has no other descriptor. Its default signal would end the process.
        fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        for size in range(status.st_size - RELEASE_BYTES, 0, -RELEASE_BYTES):
            os.ftruncate(descriptor, size)
            os.fsync(descriptor)
            time.sleep(_RELEASE_PAUSE)


def has_had_log(directory: Path) -> bool:
    """Return whether a server has run in this Raft directory, even if its log is missing now."""
    return (directory / INFO_FILE).exists() or any((directory / SNAPSHOTS).glob("*.snapshot"))


def fsync_dir(directory: Path) -> None:
    """Make created, renamed and removed files in `directory` durable."""
    fsync_file(str(directory))


def fsync_file(path: str) -> None:
    """Make the content of a closed file durable."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def make_directory(directory: Path) -> None:
    """Create `directory` and its missing parents durably."""
    missing = [path for path in (directory, *directory.parents) if not path.exists()]
    for path in reversed(missing):
        path.mkdir(mode=0o700, exist_ok=True)
        fsync_dir(path.parent)


def create_private_file(path: Path) -> None:
    """Create an empty file that only its owner may use, unless it exists. Raise `OSError`."""
    with contextlib.suppress(FileExistsError):
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))


def restrict_to_owner(path: Path) -> None:
    """Remove all permissions of group and others from a file, or from all files below a directory. Raise `OSError`.

    Links are not followed, except `path` itself if it leads to a directory. Files of other users remain as they are.
    """
    files = [os.path.join(directory, name) for directory, _, names in os.walk(path) for name in names] or [str(path)]
    for file in files:
        with contextlib.suppress(FileNotFoundError, PermissionError):
            mode = os.lstat(file).st_mode
            if stat.S_ISREG(mode) and mode & 0o077:
                os.chmod(file, mode & 0o700)


def atomic_write(
    path: Path,
    data: bytes,
    mode: int = 0o600,
    *,
    like: os.stat_result | None = None,
    may_replace: bool = True,
    is_durable: bool = True,
) -> None:
    """Write a file atomically: even after a crash, it has either its old or its new content. Raise `OSError`.

    The file gets `mode`, reduced by the umask, or the mode and owner of `like`. If `may_replace` is false and the file exists,
    raise `FileExistsError`. If `is_durable` is false, skip fsync: a power loss may then corrupt the file, and its reader must
    handle that.
    """
    temporary = write_temporary_file(path, data, mode, like=like, is_durable=is_durable)
    try:
        if not may_replace and os.path.lexists(path):
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST))
        os.replace(temporary, path)
    except BaseException as error:
        _abandon(temporary, path, error)
        raise
    if is_durable:
        # A user may be allowed to create files in a directory, but not to open it.
        with contextlib.suppress(PermissionError):
            fsync_dir(path.parent)


def write_temporary_file(
    path: Path, data: bytes, mode: int = 0o600, *, like: os.stat_result | None = None, is_durable: bool = False
) -> str:
    """Write the next content of `path` to a new file next to it, and return the path of that file. Raise `OSError`.

    The new name matches `TEMPORARY_FILES`. The arguments are those of `atomic_write`.
    """
    # Each registration gets here, so this avoids the cost of `Path` objects and of a buffered file.
    directory, slash, name = str(path).rpartition("/")
    temporary = f"{directory}{slash}.{name:.50}.{os.urandom(4).hex()}.tmp"
    try:
        admit_write(path, len(data))
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        try:
            while data:
                data = data[os.write(descriptor, data) :]
            if like is not None:
                # In a setgid directory, a new file does not have the group of this process.
                created = os.fstat(descriptor)
                if (like.st_uid, like.st_gid) != (created.st_uid, created.st_gid):
                    os.fchown(descriptor, like.st_uid, like.st_gid)
                os.fchmod(descriptor, like.st_mode & 0o777)
            if is_durable:
                os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except BaseException as error:
        _abandon(temporary, path, error)
        raise
    return temporary


def _abandon(temporary: str, path: Path, error: BaseException) -> None:
    """Remove the temporary file of a failed write, and let the error name the file that the user knows."""
    with contextlib.suppress(OSError):
        os.unlink(temporary)
    if isinstance(error, OSError):
        error.filename = str(path)


def read_surviving_text(path: Path) -> str:
    """Return the text of a file before its first zero byte, without surrounding whitespace. Raise `OSError`.

    After a power loss, a file may contain zero bytes in place of data that had not reached the disk.
    """
    return path.read_bytes().partition(b"\0")[0].decode(errors="replace").strip()
