"""Bounded queue and thread for one log output, so that the code that logs never waits.

A write to a pipe, a file or syslog can block forever. So each output has its own `LogWriter`:

1. `write` adds a line to the queue. If the queue is full, it drops the line and counts it.
2. The thread passes the queued lines to the output in batches. After each system call it must wait for the GIL, so with one call
   per line it could not keep up with a busy event loop.
3. When the output has caught up, the writer reports how many lines it has dropped.

One thread for all outputs, as in `logging.handlers.QueueListener`, would let a stalled output stop the others. Non-blocking file
descriptors have no effect on files, and would also change the pipe for the other processes that share it.
"""

import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple, Protocol

from discovery.tasks import runtime

MAX_QUEUE_BYTES: Final = 8 << 20
_LINE_OVERHEAD_BYTES: Final = 128
"""Memory that a queued line needs in addition to its text."""
_MIN_BATCH_LINES: Final = 128
_FLUSH_PROGRESS_SECONDS: Final = 2.0
"""Maximum time that a flush waits for an output that makes no progress."""
_FLUSH_SECONDS: Final = 5.0
"""Maximum time that a flush waits for a slow output."""


class WriteFailure(NamedTuple):
    error: Exception
    lost_lines: int


class LogOutput(Protocol):
    """Destination of log lines. Its methods may block."""

    def write(self, lines: Sequence[bytes]) -> Iterator[WriteFailure]:
        """Write as many of the lines as possible, and yield the failures."""

    def close(self) -> None: ...


class _Line(NamedTuple):
    data: bytes
    queued_at: float


class LogWriter:
    """Writer of one output. Any thread may call its methods and run its callbacks.

    `report_failure` gets the writer's name and each error. `report_loss` gets the name and the number of dropped lines, once the
    output works again. Both may log.
    """

    def __init__(
        self,
        name: str,
        output: LogOutput,
        report_failure: Callable[[str, Exception], None],
        report_loss: Callable[[str, int], None],
    ) -> None:
        self._name = name
        self._output = output
        self._report_failure = report_failure
        self._report_loss = report_loss
        self._runtime = runtime.current()
        self._now = self._runtime.clock.monotonic
        # The lock is reentrant, which matters because a finalizer or a signal handler can log at any time.
        self._changed = threading.Condition()
        self._queue: deque[_Line] = deque()
        """Lines that are not written yet, including the current batch."""
        self._queue_bytes = 0
        self._finished_lines = 0
        self._progress_at = self._now()
        self._callbacks: deque[tuple[int, Callable[[], object]]] = deque()
        """Callbacks, each with the value of `_finished_lines` at which it is due."""
        self.dropped_lines = 0
        self._reported_lines = 0
        self._is_closed = False
        self._is_abandoned = False
        if self._runtime.has_log_threads:
            threading.Thread(target=self._run, name="log-writer", daemon=True).start()

    def write(self, line: bytes) -> None:
        """Queue a line, or drop it if the queue is full."""
        self.enqueue(line)
        self.wake()

    def wake(self) -> None:
        """Let the thread write the queued lines."""
        with self._changed:
            self._changed.notify_all()

    def enqueue(self, line: bytes) -> None:
        """Queue a line like `write`, but leave the thread asleep, so that several lines can share one call of `wake`."""
        if not self._runtime.has_log_threads:
            if self._write_batch([line]):
                self.report_dropped_lines()
            return
        with self._changed:
            if self._queue_bytes < MAX_QUEUE_BYTES:
                self._queue.append(_Line(line, self._now()))
                self._queue_bytes += len(line) + _LINE_OVERHEAD_BYTES
                return
        self._record_failure(WriteFailure(BufferError("the output is stalled or too slow, and its queue is full"), 1))

    @property
    def delay_seconds(self) -> float | None:
        """Age of the oldest line that is not written yet, or None if there is no such line."""
        with self._changed:
            return self._now() - self._queue[0].queued_at if self._queue else None

    def call_when_written(self, callback: Callable[[], object]) -> None:
        """Call `callback` once the lines that are queued now are written or lost, unless the writer is closed before that."""
        with self._changed:
            if self._queue:
                self._callbacks.append((self._finished_lines + len(self._queue), callback))
            else:
                callback()

    def flush(self, started_at: float) -> None:
        """Block until the queue is empty.

        The time limits count from the monotonic time `started_at`, so that several writers can share them. If the output misses
        a limit, its queued lines count as dropped, and later calls do not wait for it.
        """
        with self._changed:
            while self._queue and not self._is_abandoned:
                deadline = min(max(started_at, self._progress_at) + _FLUSH_PROGRESS_SECONDS, started_at + _FLUSH_SECONDS)
                if not self._changed.wait(deadline - self._now()):
                    self._is_abandoned = True
                    self.dropped_lines += len(self._queue)

    def close(self) -> None:
        """Close the output after the queued lines, without waiting for that."""
        with self._changed:
            self._is_closed = True
            self._callbacks.clear()
            self._changed.notify_all()
        if not self._runtime.has_log_threads:
            self._output.close()

    def _run(self) -> None:
        with runtime.use_runtime(self._runtime):
            while self._write_next_batch():
                pass
            self._output.close()

    def _write_next_batch(self) -> bool:
        with self._changed:
            self._changed.wait_for(lambda: self._queue or self._is_closed)
            # A batch is only a part of a long queue, so that a flush can tell a slow output from a stalled one.
            batch = list(islice(self._queue, max(_MIN_BATCH_LINES, len(self._queue) // 8)))
        if not batch:
            return False
        has_succeeded = self._write_batch([line.data for line in batch])
        batch_bytes = sum(len(line.data) + _LINE_OVERHEAD_BYTES for line in batch)
        with self._changed:
            self._queue_bytes -= batch_bytes
        # The report is a log line too. It needs room in the queue, and must be there before a flush sees an empty queue.
        if has_succeeded and self._queue_bytes < MAX_QUEUE_BYTES // 2:
            self.report_dropped_lines()
        with self._changed:
            for _ in batch:
                self._queue.popleft()
            self._finished_lines += len(batch)
            self._progress_at = self._now()
            while self._callbacks and self._callbacks[0][0] <= self._finished_lines:
                self._callbacks.popleft()[1]()
            self._changed.notify_all()
        return True

    def _write_batch(self, lines: Sequence[bytes]) -> bool:
        """Pass lines to the output, and return whether it had no failure."""
        try:
            failures = list(self._output.write(lines))
        except Exception as error:
            failures = [WriteFailure(error, len(lines))]
        for failure in failures:
            self._record_failure(failure)
        return not failures

    def _record_failure(self, failure: WriteFailure) -> None:
        with self._changed:
            self.dropped_lines += failure.lost_lines
        self._report_failure(self._name, failure.error)

    def report_dropped_lines(self) -> None:
        """Report the lines that were dropped since the last report, if there are any."""
        with self._changed:
            count = self.dropped_lines - self._reported_lines
            self._reported_lines = self.dropped_lines
        if count:
            self._report_loss(self._name, count)
