"""Execution of one connection's work in threads, with a limit on its time."""

import asyncio
import logging
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final, Protocol

from discovery.daemon.children.child import end_process
from discovery.telemetry import fields

from .memory import MemoryLimit

_log = logging.getLogger(__name__)


_CHECK_SECONDS: Final = 0.25
_IGNORED_PROCESSOR_SECONDS: Final = 2.0
"""CPU time after which an interruption counts as ignored. A wait for the agent or for a busy machine harms no client."""
_IGNORED_SECONDS: Final = 120.0
"""The same for work that does not use the CPU."""


class Interruptible(Protocol):
    def interrupt(self, *, is_timeout: bool = False) -> None:
        """Make the current statement fail. Any thread may call this."""


class Threads:
    """Threads of all connections. There is one for each running call, so that no statement waits for another."""

    def __init__(self, memory: MemoryLimit) -> None:
        self._memory = memory
        self._pool = ThreadPoolExecutor(sys.maxsize, "statement")
        self.running = 0

    def start[T](self, function: Callable[[], T]) -> asyncio.Future[T]:
        self._memory.adjust()
        future = asyncio.get_running_loop().run_in_executor(self._pool, function)
        self.running += 1
        future.add_done_callback(self._count_end)
        return future

    def _count_end[T](self, future: asyncio.Future[T]) -> None:
        self.running -= 1
        # The connection may have ended meanwhile. Then asyncio would report the exception as unhandled.
        future.exception()


class Worker:
    """Runs the calls of one session, one at a time. `report` receives the duration of each in seconds."""

    def __init__(
        self, threads: Threads, session: Interruptible, accessor: str, timeout_seconds: float, report: Callable[[float], None]
    ) -> None:
        self._threads = threads
        self._session = session
        self._accessor = accessor
        self._timeout_seconds = timeout_seconds
        self._report = report
        self._call: asyncio.Future[Any] | None = None
        self._thread_id: int | None = None
        self._is_interrupted = False

    async def run[T](self, function: Callable[[], T]) -> T:
        """Return the result of `function`. If this is cancelled, the call continues: use `finish`."""

        def call() -> T:
            self._thread_id = threading.get_ident()
            return function()

        self._thread_id = None
        self._is_interrupted = False
        started = time.monotonic()
        future = self._threads.start(call)
        self._call = future
        timer = asyncio.get_running_loop().call_later(self._timeout_seconds, partial(self.interrupt, is_timeout=True))
        try:
            return await asyncio.shield(future)
        finally:
            timer.cancel()
            self._report(time.monotonic() - started)

    def interrupt(self, *, is_timeout: bool = False) -> None:
        """Interrupt the running call, if there is one. If it goes on nevertheless, end the process."""
        call = self._call
        if call is None or self._is_interrupted:
            return
        self._is_interrupted = True
        deadline = time.monotonic() + _IGNORED_SECONDS
        first_reading: float | None = None

        def repeat() -> None:
            nonlocal first_reading
            if call.done():
                return
            # The engine forgets an interruption that arrives between two of its queries.
            self._session.interrupt(is_timeout=is_timeout)
            if self._thread_id is not None:
                reading = _read_processor_seconds(self._thread_id)
                first_reading = reading if first_reading is None else first_reading
                if reading - first_reading > _IGNORED_PROCESSOR_SECONDS or time.monotonic() > deadline:
                    _log.error(
                        "statement ignores its interruption, ending the SQL process", extra=fields(accessor=self._accessor)
                    )
                    end_process()
            asyncio.get_running_loop().call_later(_CHECK_SECONDS, repeat)

        repeat()

    async def finish(self) -> None:
        """Interrupt the running call, and wait until it has returned."""
        self.interrupt()
        if self._call is not None:
            await asyncio.wait([self._call])


def _read_processor_seconds(thread_id: int) -> float:
    if sys.platform == "linux":
        return time.clock_gettime(time.pthread_getcpuclockid(thread_id))
    return time.process_time()
