"""Replacement of a file that must pass a check in its final place, and of which another program must then be notified.

The watch may be killed at any point, so each unfinished step has a marker in the directory `.NAME.watch` next to the file.
Patterns such as nginx's `include *` skip that name, because it begins with a dot.

1. `previous` is a copy of the old file, or `absent` says that there was none. The new file is then installed.
2. The check passes. `changed` is created, and only then is the marker of step 1 removed.
3. The notification succeeds, and `changed` is removed.

Comparing the handler's output with the file would not be enough: after a kill in step 2 or 3, they are equal.
"""

import contextlib
import errno
import fcntl
import json
import math
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

from discovery.cli.errors import CommandError, format_file_error
from discovery.storage.files import TEMPORARY_FILES, atomic_write, fsync_dir, make_directory
from discovery.syntax.user_files import InvalidFile, decode_json


class OutputFile:
    """File and its markers. Get it from `open_output`. The methods raise `OSError` and `CommandError`."""

    def __init__(self, path: Path, state: Path) -> None:
        self._path = path
        self._state = state
        self._previous = state / "previous"
        self._absent = state / "absent"
        self._changed = state / "changed"

    def install(self, content: bytes, check: Callable[[], object]) -> None:
        """Install `content` if it differs, and restore the old file if `check` raises an exception."""
        status = self._path.stat() if self._path.exists() else None
        old = self._path.read_bytes() if status else b""
        if status and content == old:
            return
        staged = self._state / "next"
        try:
            atomic_write(staged, content, 0o666, like=status)
        except PermissionError as error:
            if status is None or error.errno != errno.EPERM:
                raise
            raise CommandError(
                f"this user cannot give the new file the owner and group {status.st_uid}:{status.st_gid} of {self._path}. "
                "Change them with chown, or run the watch as root"
            ) from None
        atomic_write(self._previous if status else self._absent, old, like=status)
        try:
            for copy in (staged, self._previous) if status else ():
                # Without its POSIX ACL or SELinux label, the file would have other readers.
                shutil.copystat(self._path, copy)
                os.utime(copy)
            self._move_into_place(staged)
            check()
            atomic_write(self._changed, b"")
            self._remove(self._previous, self._absent)
        finally:
            self._restore()

    def notify(self, action: Callable[[], object]) -> None:
        """Call `action` unless it has returned since the last change of the file."""
        if self._changed.exists():
            action()
            self._remove(self._changed)

    def recover(self) -> None:
        """Undo an installation whose check never finished."""
        for leftover in self._state.glob(TEMPORARY_FILES):
            leftover.unlink()
        if self._previous.exists() or self._absent.exists():
            # The other program may have started with the unchecked file in the meantime.
            atomic_write(self._changed, b"")
            self._restore()

    def check_index(self, query: str, index: int, *, is_empty: bool) -> None:
        """Record a result's index. Raise `CommandError` for an empty result from servers that have lost their data.

        A deletion raises the index, so an empty result with a lower one is from a new cluster. That cluster's index also grows,
        so only a result with contents restores trust. A client agent has a similar protection, but a server cannot have one.
        A deletion that the watch has missed until its tombstone expired looks the same, and needs the operator's confirmation.
        """
        path = self._state / "index"
        # Watches with other queries may write the same file.
        indexes = decode_json(str(path), path.read_bytes()) if path.exists() else {}
        last = indexes.get(query, 0)
        is_lost = is_empty and index < last
        required = math.inf if is_lost else index * (not is_empty)
        if required != last:
            atomic_write(path, json.dumps(indexes | {query: required}).encode())
        if is_lost:
            raise CommandError(
                "the result is empty and has a lower index than before, so the servers may have lost their data. "
                f"If the result is correct, delete {path} to accept it. The file then loses its current content"
            )

    def _restore(self) -> None:
        if self._previous.exists():
            self._move_into_place(self._previous)
        elif self._absent.exists():
            self._remove(self._path, self._absent)

    def _move_into_place(self, source: Path) -> None:
        source.replace(self._path)
        fsync_dir(self._path.parent)

    def _remove(self, *paths: Path) -> None:
        for path in paths:
            path.unlink(missing_ok=True)
            fsync_dir(path.parent)


@contextlib.contextmanager
def open_output(name: str) -> Iterator[OutputFile]:
    """Lock and recover a file, or the target of a symlink. Raise `CommandError`, also for an `OSError` within the context."""
    path = Path(os.path.realpath(name))
    if name.endswith("/") or (os.path.lexists(path) and not path.is_file()) or not path.parent.is_dir():
        raise CommandError(f"-output must name a regular file in an existing directory, but is {name}")
    state = path.with_name(f".{path.name}.watch")
    try:
        make_directory(state)
        with (state / "lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            file = OutputFile(path, state)
            file.recover()
            yield file
    except OSError as error:
        if error.errno == errno.EBUSY:
            raise CommandError(f"{path} is a mount point, so it cannot be replaced. Mount its directory instead") from None
        error.filename = error.filename or path
        raise CommandError(format_file_error("write", error)) from None
    except InvalidFile as error:
        raise CommandError(str(error)) from None
