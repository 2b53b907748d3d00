"""Changes of registration files that must survive a power failure, made without blocking the event loop.

A file is safe only after three steps: fsync of a temporary file with the new content, its rename, and fsync of the directory
(Pillai et al., "All File Systems Are Not Created Equal", OSDI 2014). Each fsync can take many milliseconds. So the event loop
only writes the temporary file, which already reveals a full disk. A thread does the three steps, for all changes that have
collected since its last run. A request calls `flush` before it reports success.

A service is healthy if it has no checks. So no crash may leave the file of a service without the files of its checks. The thread
therefore works in three phases, and syncs the directories after each:

1. It replaces all files other than those of services.
2. It replaces and removes the files of services.
3. It removes all other files.

Each change names its *owners*: the service or check that it belongs to. The file of a service's check has both. If a change
fails, the later changes of its owners wait with it, which preserves this order. The changes of all other owners are made.

To rename at once and sync later would be simpler. But a power failure could then leave an empty file under the final name, even
in place of a registration that was acknowledged long ago.
"""

import asyncio
import logging
import os
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeAlias

from discovery.storage.files import fsync_dir, fsync_file, write_temporary_file
from discovery.tasks import start_task
from discovery.telemetry.rate_limited_log import RateLimitedLog

_limited_log = RateLimitedLog(logging.getLogger(__name__))

RETRY_SECONDS: Final = 5.0
"""Seconds after a failure of the disk at which the changes are tried again, unless a request does that earlier."""
_CLOSE_SECONDS: Final = 5.0
"""Maximum time for which a shutdown waits for the disk."""

Owner: TypeAlias = tuple[str, str]
"""Kind and folded ID of a service or check."""
_Errors: TypeAlias = dict[Owner, OSError]


@dataclass(slots=True)
class _Change:
    path: Path
    data: bytes | None
    """New content of the file. None removes the file."""
    owners: set[Owner]
    temporary: str = ""
    """Path of the temporary file with `data`. It is empty if there is no such file."""
    has_failed: bool = False
    """Whether the last attempt has failed, or has held the change back."""

    def make(self) -> None:
        if self.data is None:
            self.path.unlink(missing_ok=True)
        else:
            os.replace(self.temporary, self.path)
            self.temporary = ""

    def remove_temporary(self) -> None:
        if self.temporary:
            with suppress(OSError):
                os.unlink(self.temporary)
            self.temporary = ""


class PendingFiles:
    """Changes of files that are not durable yet. `services` is the folder with the files of services."""

    def __init__(self, services: Path | None) -> None:
        self._services = services
        self._waiting: dict[Path, _Change] = {}
        self._running: dict[Path, _Change] = {}
        """Changes on which the thread is working."""
        self._task: asyncio.Task[_Errors] | None = None
        self._retry: asyncio.TimerHandle | None = None

    def write(self, path: Path, data: bytes, owners: set[Owner]) -> None:
        """Replace or create a file soon. Raise `OSError`, and change nothing, if the disk does not take the data."""
        self._add(_Change(path, data, owners, write_temporary_file(path, data)))

    def remove(self, path: Path, owners: set[Owner]) -> None:
        """Remove a file soon, if it exists."""
        if self.will_exist(path):
            self._add(_Change(path, None, owners))

    def will_exist(self, path: Path) -> bool:
        """Return whether a file exists once the pending changes are made."""
        change = self._waiting.get(path) or self._running.get(path)
        return os.path.lexists(path) if change is None else change.data is not None

    async def flush(self, owners: Collection[Owner] = ()) -> OSError | None:
        """Wait until all earlier changes were tried. Return an error if one of `owners`, or by default any, is not durable.

        Such a change remains pending, and is tried again until it succeeds.
        """
        errors: _Errors = {}
        for _ in range(bool(self._running) + bool(self._waiting)):
            errors = await asyncio.shield(self._start())
        return next((errors[owner] for owner in owners or errors if owner in errors), None)

    async def close(self) -> None:
        """Make a last attempt to store the changes. A disk that fails or hangs is logged, and does not stop the shutdown."""
        try:
            async with asyncio.timeout(_CLOSE_SECONDS):
                await self.flush()
        except TimeoutError:
            _limited_log.error(
                "the disk of the data directory does not respond, so the latest changes of registrations may be lost;"
                " the process cannot end before the disk responds, so check the disk",
                waited=f"{_CLOSE_SECONDS:g}s",
            )
        self._cancel_retry()

    def _cancel_retry(self) -> None:
        if self._retry is not None:
            self._retry.cancel()
            self._retry = None

    def _add(self, change: _Change) -> None:
        self._enqueue(change)
        self._start()

    def _enqueue(self, change: _Change) -> None:
        if replaced := self._waiting.pop(change.path, None):
            replaced.remove_temporary()
            change.owners |= replaced.owners
        self._waiting[change.path] = change

    def _start(self) -> asyncio.Task[_Errors]:
        if self._task is None:
            self._task = start_task(self._commit_waiting())
        return self._task

    async def _commit_waiting(self) -> _Errors:
        self._cancel_retry()
        changes = list(self._waiting.values())
        errors: _Errors = {}
        self._running, self._waiting = self._waiting, {}
        try:
            await asyncio.to_thread(self._commit, changes, errors)
        finally:
            self._running, self._task = {}, None
        newer = self._waiting
        if errors:
            self._waiting = {change.path: change for change in changes if change.has_failed}
            for change in newer.values():
                self._enqueue(change)
            _limited_log.error(
                "registrations are not on the disk, so a restart would undo their latest changes; check the data directory",
                error=next(iter(errors.values())),
            )
            self._retry = asyncio.get_running_loop().call_later(RETRY_SECONDS, self._start)
        if newer:
            self._start()
        return errors

    def _commit(self, changes: Collection[_Change], errors: _Errors) -> None:
        """Make the changes durable, and add the owners of those that fail to `errors`. This method blocks."""
        try:
            phases: tuple[list[_Change], ...] = ([], [], [])
            for change in changes:
                change.has_failed = False
                phases[1 if change.path.parent == self._services else 2 if change.data is None else 0].append(change)
                if change.data is not None:
                    with _recording_failure([change], errors):
                        change.temporary = change.temporary or write_temporary_file(change.path, change.data)
                        fsync_file(change.temporary)
            for phase in phases:
                directories: dict[Path, list[_Change]] = {}
                for change in phase:
                    with _recording_failure([change], errors):
                        if earlier := next((errors[owner] for owner in change.owners if owner in errors), None):
                            raise earlier
                        change.make()
                        directories.setdefault(change.path.parent, []).append(change)
                for directory, made in directories.items():
                    with _recording_failure(made, errors):
                        fsync_dir(directory)
        finally:
            # After a failed fsync, Linux may report success for the same data. So another attempt must write it again.
            for change in changes:
                change.remove_temporary()


@contextmanager
def _recording_failure(changes: Collection[_Change], errors: _Errors) -> Iterator[None]:
    """Catch an `OSError`, and record it for the changes and their owners."""
    try:
        yield
    except OSError as error:
        for change in changes:
            change.has_failed = True
            errors.update(dict.fromkeys(change.owners, error.with_traceback(None)))
