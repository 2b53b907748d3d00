"""Files of the audit log.

A response waits until its record is written, so that a crash of the agent cannot hide a request that was answered. A hung disk
must not stop the API, so that wait is limited, and responses do not wait at all for a sink that is stalled.
"""

import asyncio
import logging
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

from discovery.config.audit import AuditSink
from discovery.tasks import ThreadPool, runtime
from discovery.telemetry import fields
from discovery.telemetry.log_outputs import LogFile
from discovery.telemetry.log_writer import LogWriter
from discovery.telemetry.rate_limited_log import RateLimitedLog

_log = logging.getLogger(__name__)
_limited_log = RateLimitedLog(_log)

_MAX_WAIT_SECONDS: Final = 0.95
"""Maximum time that a response waits for its record. It leaves a margin to the documented second."""
_STALLED_SECONDS: Final = 0.9
"""Delay from which a sink counts as stalled. It is shorter than the wait, so that the request after a timeout never waits."""


class AuditFiles:
    """All sinks of the audit log. Use this class only on the event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        # Closing needs a second thread if the first one hangs while it opens a file.
        self._threads = ThreadPool("audit-files", 2)
        self._writers: list[LogWriter] = []
        self._waiters: list[asyncio.Future[None]] = []
        """Futures of the records from this iteration of the event loop, which share one timer and one wake-up."""

    async def open(self, sinks: Sequence[AuditSink]) -> None:
        """Create the files. Raises `OSError`."""
        for sink in sinks:
            file = await self._threads.run(_open_file, sink)
            self._writers.append(LogWriter(sink.path, file, _report_failure, _report_loss))

    def write(self, line: str) -> asyncio.Future[None] | None:
        """Queue a record for all sinks. Return a future that the response must wait for, or None if it need not wait.

        The future never fails, and is done within a second. Cancelling it does not affect the record.
        """
        data = f"{line}\n".encode()
        for writer in self._writers:
            writer.enqueue(data)
        if not self._waiters:
            if not any(map(_is_worth_waiting_for, self._writers)):
                self._wake_writers()
                return None
            self._loop.call_soon(self._start_writing)
        self._waiters.append(self._loop.create_future())
        return self._waiters[-1]

    def _wake_writers(self) -> None:
        for writer in self._writers:
            writer.wake()

    def _start_writing(self) -> None:
        self._watch_writers()
        # A thread that woke earlier would take the GIL from the event loop at each system call, and write the lines one by one.
        self._wake_writers()

    def _watch_writers(self) -> None:
        waiters = self._waiters
        self._waiters = []
        pending = set(filter(_is_worth_waiting_for, self._writers))
        if not pending:
            _release(waiters)
            return
        timer = self._loop.call_later(_MAX_WAIT_SECONDS, _release_after_timeout, waiters)

        def confirm(writer: LogWriter) -> None:
            pending.remove(writer)
            if not pending:
                timer.cancel()
                _release(waiters)

        for writer in pending:
            writer.call_when_written(partial(self._loop.call_soon_threadsafe, confirm, writer))

    def count_lost_records(self) -> int:
        return sum(writer.dropped_lines for writer in self._writers)

    async def close(self) -> None:
        """Write the queued records within a time limit, and close the files."""
        started_at = runtime.monotonic()
        for writer in self._writers:
            writer.close()
        for writer in self._writers:
            await self._threads.run(writer.flush, started_at)
            writer.report_dropped_lines()


def _open_file(sink: AuditSink) -> LogFile:
    Path(sink.path).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    return LogFile(
        sink.path,
        max_bytes=sink.rotate_bytes,
        max_age=sink.rotate_duration.seconds,
        max_files=sink.rotate_max_files,
        permissions=int(sink.mode, 8),
        always_dated=True,
    )


def _is_worth_waiting_for(writer: LogWriter) -> bool:
    delay_seconds = writer.delay_seconds
    return delay_seconds is not None and delay_seconds < _STALLED_SECONDS


def _release(waiters: Sequence[asyncio.Future[None]]) -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(None)


def _release_after_timeout(waiters: Sequence[asyncio.Future[None]]) -> None:
    _limited_log.warning("audit sink is stalled, requests proceed without waiting for it; check its disk")
    _release(waiters)


def _report_failure(sink: str, error: Exception) -> None:
    _limited_log.error("audit event lost, the file cannot be written", sink=sink, error=error)


def _report_loss(sink: str, count: int) -> None:
    _log.error("audit records were lost", extra=fields(sink=sink, records=count))
