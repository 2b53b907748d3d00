"""Small files in the data directory, written by a thread so that a hung disk cannot block the event loop.

The agent's memory is the source of truth, and the files only matter at the next start. So a caller changes its state at once and
queues the file's new content. A thread writes all queued changes as one batch, and changes that arrive meanwhile form the next
batch. A caller that promises durability waits for `flush`, which has a deadline. A failed change is retried until it succeeds.

The queue cannot outgrow the agent's state, however long the disk hangs: it keeps only the latest change of each file, and
forgets a file that is removed before it was ever written.
"""

import asyncio
import errno
import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from discovery.tasks import DATA_THREADS, start_task
from discovery.telemetry.rate_limited_log import RateLimitedLog

from .files import atomic_write

RETRY_SECONDS: Final = 5.0
"""Time after which a failed change is retried, unless another change or `flush` does that earlier."""
FLUSH_SECONDS: Final = 10.0
"""Time after which a batch counts as hung, so that callers stop waiting for it."""
CLOSE_SECONDS: Final = 3.0
"""Replacement for `FLUSH_SECONDS` during a shutdown."""
_LAZY_SECONDS: Final = 1.0

type Owner = tuple[str, str]
"""Kind and ID of an object that a file belongs to, such as a service."""


@dataclass(slots=True)
class FileChange:
    path: Path
    data: bytes | None
    """New content of the file. None removes the file."""
    owners: set[Owner]
    error: OSError | None = None
    """Reason why the last attempt failed."""


def write_each(changes: Sequence[FileChange], *, is_durable: bool = True) -> None:
    """Apply changes that do not depend on each other, and set the `error` of those that fail. This function blocks."""
    for change in changes:
        try:
            if change.data is None:
                change.path.unlink(missing_ok=True)
            else:
                atomic_write(change.path, change.data, is_durable=is_durable)
        except OSError as error:
            change.error = error.with_traceback(None)


class PendingFiles:
    """Queue of file changes. `subject` names the files in the log, in the plural. `write_batch` works like `write_each`."""

    def __init__(self, subject: str, write_batch: Callable[[Sequence[FileChange]], None] = write_each) -> None:
        self._subject = subject
        self._log = RateLimitedLog(logging.getLogger(__name__))
        self._write_batch = write_batch
        self._existing: set[str] = set()
        """Paths of the files that may be on disk."""
        self._waiting: dict[Path, FileChange] = {}
        self._running: dict[Path, FileChange] = {}
        self._batch: asyncio.Task[list[tuple[set[Owner], OSError]]] | None = None
        self._batch_started_at = 0.0
        self._is_due = False
        """Whether a waiting change should start as soon as possible, rather than with `_timer`."""
        self._timer: asyncio.TimerHandle | None = None

    def add_existing(self, paths: Iterable[Path]) -> None:
        """Record files that this queue has not written. `remove` ignores all others."""
        self._existing.update(map(str, paths))

    def write(self, path: Path, data: bytes, owners: Iterable[Owner] = (), *, is_lazy: bool = False) -> None:
        """Create or replace a file in the background. A lazy write may wait for a second to share a batch with others."""
        self._enqueue(FileChange(path, data, set(owners)))
        if is_lazy:
            self._start_later(_LAZY_SECONDS)
        else:
            self._start_soon()

    def remove(self, path: Path, owners: Iterable[Owner] = ()) -> None:
        """Remove a file in the background, if it exists."""
        if str(path) not in self._existing:
            self._waiting.pop(path, None)
        else:
            self._enqueue(FileChange(path, None, set(owners)))
            self._start_soon()

    def is_being_removed(self, path: Path) -> bool:
        change = self._waiting.get(path) or self._running.get(path)
        return change is not None and change.data is None

    async def flush(self, owners: Collection[Owner] = (), *, seconds: float = FLUSH_SECONDS) -> OSError | None:
        """Wait for the earlier changes of `owners`, or by default for all. Return the reason if one is not on disk.

        The wait covers at most two batches, and ends with a `TimeoutError` once a batch has taken `seconds`.
        """

        def is_wanted(others: set[Owner]) -> bool:
            return not owners or not others.isdisjoint(owners)

        if any(is_wanted(change.owners) for change in reversed(self._waiting.values())):
            batches = 2 if self._running else 1
        else:
            batches = int(any(is_wanted(change.owners) for change in self._running.values()))
        failures = []
        for _ in range(batches):
            batch = self._start()
            await asyncio.wait([batch], timeout=self._batch_started_at + seconds - asyncio.get_running_loop().time())
            if not batch.done():
                return TimeoutError(errno.ETIMEDOUT, f"the disk has not responded for {seconds:g}s")
            failures = batch.result()
        return next((error for others, error in failures if is_wanted(others)), None)

    async def close(self) -> None:
        """Make a last attempt to store the changes. A disk that fails or hangs is logged, and does not stop the shutdown."""
        if isinstance(await self.flush(seconds=CLOSE_SECONDS), TimeoutError):
            self._report_hang()
        self._cancel_timer()

    def _enqueue(self, change: FileChange) -> None:
        if replaced := self._waiting.pop(change.path, None):
            change.owners |= replaced.owners
        self._waiting[change.path] = change

    def _start_later(self, seconds: float) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(seconds, self._start_soon)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _start_soon(self) -> None:
        self._is_due = True
        self._start()

    def _start(self) -> asyncio.Task[list[tuple[set[Owner], OSError]]]:
        if self._batch is None:
            self._batch = start_task(self._run_batch())
            self._batch_started_at = asyncio.get_running_loop().time()
        return self._batch

    async def _run_batch(self) -> list[tuple[set[Owner], OSError]]:
        """Write the waiting changes. Return the owners and the error of each one that failed."""
        self._cancel_timer()
        self._is_due = False
        self._running = self._waiting
        self._waiting = {}
        self.add_existing(self._running)
        changes = list(self._running.values())
        warning = asyncio.get_running_loop().call_later(FLUSH_SECONDS, self._report_hang)
        try:
            # An empty batch must not take time, because `flush` does not count it.
            if changes:
                await DATA_THREADS.run(self._write_batch, changes)
        except RuntimeError as error:
            # The process is at its thread limit.
            for change in changes:
                change.error = OSError(errno.EAGAIN, str(error))
        finally:
            warning.cancel()
            self._running = {}
            self._batch = None
        self._existing -= {str(change.path) for change in changes if change.data is None and change.error is None}
        if failed := [change for change in changes if change.error]:
            self._retry(failed)
        if self._is_due:
            self._start()
        return [(change.owners, change.error) for change in failed if change.error]

    def _retry(self, failed: list[FileChange]) -> None:
        self._log.error(
            f"{self._subject} are not on the disk, so a restart would undo their latest changes; check the data directory",
            error=failed[0].error,
        )
        newer = self._waiting
        self._waiting = {change.path: FileChange(change.path, change.data, change.owners) for change in failed}
        for change in newer.values():
            self._enqueue(change)
        self._start_later(RETRY_SECONDS)

    def _report_hang(self) -> None:
        self._log.error(
            "the disk of the data directory does not respond, so a restart would undo recent changes; check the disk",
            files=self._subject,
        )
