"""Thread that writes the Raft log, so that fsync does not block the event loop.

A write that finds no space is repeated until it succeeds: for Raft, this is the same as a very slow disk. Any other failed write
stops the server, because an fsync that failed once cannot be trusted a second time. No acknowledged write is lost:
acknowledged entries are also on the disks of other servers.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from discovery.storage.errors import DiskFull
from discovery.tasks import runtime

HANG_SECONDS: Final = 5
_RETRY_SECONDS: Final = 0.5
"""Pause before a write to a full disk is repeated."""
_MAX_OVERTAKING_JOBS: Final = 4
"""Maximum number of normal jobs that may overtake a waiting deferred job, such as a compaction of the log.

Without the limit, a server that writes without a pause would never compact its log.
"""

Job = Callable[[], None]


class LogWriter:
    """Runs one job at a time in its own thread, which is a worker of the runtime.

    After each job, `on_idle` is called on the event loop. If a job fails, `on_failure` is called there with the exception, and no
    further job runs. `on_full` and `on_writable` are called there when the disk is full and when it can be written again.
    `on_hang` is called each second while `hanging_seconds` is not 0.
    """

    def __init__(
        self, *, on_idle: Job, on_failure: Callable[[BaseException], None], on_full: Job, on_writable: Job, on_hang: Job
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._queued: deque[tuple[Job, Job]] = deque()
        self._deferred: deque[tuple[Job, Job]] = deque()
        self._overtaking_jobs = 0
        self._stopped = False
        self._running = False
        self.busy = False
        """Whether a job is running or queued. Deferred jobs do not count until they run."""
        self._on_idle = on_idle
        self._on_failure = on_failure
        self._on_full = on_full
        self._on_writable = on_writable
        self._on_hang = on_hang
        self._is_full = False
        self._timer: asyncio.TimerHandle | None = None
        self._job_seconds = 0
        """Whole seconds for which the current job has been running, as counted by `_count_second`."""
        self.hanging_seconds = 0
        """Seconds for which the current job has been running, if that is at least `HANG_SECONDS`. Otherwise 0."""
        self._worker = runtime.current().start_worker("raft-log")

    def submit(self, job: Job, done: Job) -> None:
        """Run `job` in the thread after all queued jobs, then call `done` on the event loop.

        The job starts at the end of this loop iteration. Until then the thread would only compete for the interpreter lock.
        """
        self._queued.append((job, done))
        self.busy = True
        self._loop.call_soon(self._start)

    def submit_deferred(self, job: Job, done: Job) -> None:
        """Run `job` like `submit`, but let a few later jobs run first."""
        self._deferred.append((job, done))
        self._loop.call_soon(self._start)

    def stop(self) -> None:
        """Wait for the running job, and drop the queued ones. Blocks the calling thread."""
        self._stopped = True
        self._worker.stop()

    def _count_second(self) -> None:
        """Add one second to the running time of the current job. One timer serves all jobs, because thousands run in a second."""
        self._timer = self._loop.call_later(1, self._count_second) if self._running and not self._stopped else None
        if self._timer is not None:
            self._job_seconds += 1
            self.hanging_seconds = self._job_seconds if self._job_seconds >= HANG_SECONDS else 0
            if self.hanging_seconds and not self._is_full:
                self._on_hang()

    def _start(self) -> None:
        if self._running or self._stopped:
            return
        if self._timer is None:
            self._timer = self._loop.call_later(1, self._count_second)
        if self._queued and self._overtaking_jobs < _MAX_OVERTAKING_JOBS:
            self._running = True
            self._overtaking_jobs += bool(self._deferred)
            self._worker.submit(partial(self._run, *self._queued.popleft()))
        elif self._deferred:
            self._running = self.busy = True
            self._overtaking_jobs = 0
            self._worker.submit(partial(self._run, *self._deferred.popleft()))

    def _run(self, job: Job, done: Job) -> None:
        """Run a job in the thread. No other one starts until it has succeeded."""
        try:
            job()
        except DiskFull:
            self._call_on_loop(self._on_disk_full, job, done)
        except BaseException as error:
            self._call_on_loop(self._on_failure, error)
        else:
            self._call_on_loop(self._on_completed, done)

    def _on_disk_full(self, job: Job, done: Job) -> None:
        self._loop.call_later(_RETRY_SECONDS, self._retry, job, done)
        if not self._is_full:
            self._is_full = True
            self._on_full()

    def _retry(self, job: Job, done: Job) -> None:
        if not self._stopped:
            self._worker.submit(partial(self._run, job, done))

    def _call_on_loop(self, callback: Callable[..., None], *arguments: object) -> None:
        try:
            self._loop.call_soon_threadsafe(callback, *arguments)
        except RuntimeError:
            # The event loop was closed while the last job ran.
            return

    def _on_completed(self, done: Job) -> None:
        """Call `done` for a finished job, and start the next queued job at once.

        A deferred job starts only in the next loop iteration, so that the replica can submit a normal job first.
        """
        if self._is_full:
            self._is_full = False
            self._on_writable()
        self._running = False
        self.busy = bool(self._queued)
        self._job_seconds = self.hanging_seconds = 0
        if self._queued:
            self._start()
        done()
        self._on_idle()
        if self._deferred:
            self._loop.call_soon(self._start)
