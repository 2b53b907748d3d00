"""Monotonic clock that leaves out the time for which a busy machine holds up the tests.

It is for tests whose parties all run on one asyncio loop and have short timeouts. The time counts in full while the loop waits,
so a timeout expires only if no party had anything to do. Unlike in virtual time, threads and other processes keep working, but
waiting for them counts too. uvloop has its own clock, and a test that measures pauses of the loop needs the real one.
"""

import contextlib
import math
import selectors
import threading
import time
from collections.abc import Iterator
from typing import Any, Final
from unittest import mock

_MAX_STEP_SECONDS: Final = 0.002
"""Most that the clock advances between two readings, unless the loop waits."""

_read_real_clock: Final = time.monotonic
_select: Final = selectors.DefaultSelector.select


class _Clock:
    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._now = self._real = _read_real_clock()
        self.waits_until = -math.inf

    def read(self) -> float:
        with self._lock:
            previous, self._real = self._real, _read_real_clock()
            self._now += min(self._real - previous, max(_MAX_STEP_SECONDS, self.waits_until - self._now))
            return self._now


@contextlib.contextmanager
def use_steady_clock() -> Iterator[None]:
    """Replace `time.monotonic`, and thus the clock of the asyncio loop in this thread. Inner uses have no effect."""
    if time.monotonic is not _read_real_clock:
        yield
        return
    clock, thread = _Clock(), threading.get_ident()

    def select(selector: Any, timeout: float | None = None) -> Any:
        if threading.get_ident() != thread:
            return _select(selector, timeout)
        if (ready := _select(selector, 0)) or timeout == 0:
            return ready
        clock.waits_until = clock.read() + (math.inf if timeout is None else timeout)
        try:
            return _select(selector, timeout)
        finally:
            clock.read()
            clock.waits_until = -math.inf

    try:
        with mock.patch("time.monotonic", clock.read), mock.patch.object(selectors.DefaultSelector, "select", select):
            yield
    finally:
        # A module that was imported meanwhile may keep this clock as a default argument.
        clock.waits_until = math.inf
