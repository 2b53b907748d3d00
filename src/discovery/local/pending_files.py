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

To rename at once and sync later would be simpler. But a power failure could then leave an empty file under the final name, even
in place of a registration that was acknowledged long ago.
"""

import asyncio
import logging
import os
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from discovery.storage.files import fsync_dir, fsync_file, write_temporary_file
from discovery.tasks import start_task
from discovery.telemetry.rate_limited_log import RateLimitedLog

_limited_log = RateLimitedLog(logging.getLogger(__name__))

RETRY_SECONDS: Final = 5.0
"""Seconds after a failure of the disk at which the changes are tried again, unless a request does that earlier."""
_CLOSE_SECONDS: Final = 5.0
"""Maximum time for which a shutdown waits for the disk."""


@dataclass(slots=True)
class _Change:
    path: Path
    data: bytes | None
    """New content of the file. None removes the file."""
    temporary: str = ""
    """Path of the temporary file with `data`. It is empty if there is no such file."""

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
        self._task: asyncio.Task[OSError | None] | None = None
        self._retry: asyncio.TimerHandle | None = None

    def write(self, path: Path, data: bytes) -> None:
        """Replace or create a file soon. Raise `OSError`, and change nothing, if the disk does not take the data."""
        self._add(_Change(path, data, write_temporary_file(path, data)))

    def remove(self, path: Path) -> None:
        """Remove a file soon, if it exists."""
        if self.will_exist(path):
            self._add(_Change(path, None))

    def will_exist(self, path: Path) -> bool:
        """Return whether a file exists once the pending changes are made."""
        change = self._waiting.get(path) or self._running.get(path)
        return os.path.lexists(path) if change is None else change.data is not None

    async def flush(self) -> OSError | None:
        """Wait until all earlier changes are durable, and return None. If the disk fails, return its error.

        The changes then remain pending, and are tried again until they succeed.
        """
        for _ in range(bool(self._running) + bool(self._waiting)):
            if error := await asyncio.shield(self._start()):
                return error
        return None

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
        if replaced := self._waiting.pop(change.path, None):
            replaced.remove_temporary()
        self._waiting[change.path] = change
        self._start()

    def _start(self) -> asyncio.Task[OSError | None]:
        if self._task is None:
            self._task = start_task(self._commit_waiting())
        return self._task

    async def _commit_waiting(self) -> OSError | None:
        self._cancel_retry()
        self._running, self._waiting = self._waiting, {}
        try:
            await asyncio.to_thread(self._commit, self._running.values())
        except OSError as error:
            self._waiting = self._running | self._waiting
            _limited_log.error(
                "registrations are not on the disk, so a restart would undo their latest changes; check the data directory",
                error=error,
            )
            self._retry = asyncio.get_running_loop().call_later(RETRY_SECONDS, self._start)
            return error.with_traceback(None)
        finally:
            self._running, self._task = {}, None
        if self._waiting:
            self._start()
        return None

    def _commit(self, changes: Collection[_Change]) -> None:
        """Make the changes durable. This method blocks, and raises `OSError`."""
        try:
            phases: tuple[list[_Change], ...] = ([], [], [])
            for change in changes:
                phases[1 if change.path.parent == self._services else 2 if change.data is None else 0].append(change)
                if change.data is not None:
                    change.temporary = change.temporary or write_temporary_file(change.path, change.data)
                    fsync_file(change.temporary)
            for phase in phases:
                for change in phase:
                    if change.data is None:
                        change.path.unlink(missing_ok=True)
                    else:
                        os.replace(change.temporary, change.path)
                        change.temporary = ""
                for directory in dict.fromkeys(change.path.parent for change in phase):
                    fsync_dir(directory)
        finally:
            # After a failed fsync, Linux may report success for the same data. So another attempt must write it again.
            for change in changes:
                change.remove_temporary()
