"""Running time: a monotonic clock that excludes the pauses of this process, for deadlines that other processes must meet.

A paused process (SIGSTOP, a frozen VM, swapping) cannot receive renewals. With ordinary timers, it would expire all sessions and
TTL checks when it resumes. So the loop lag monitor tells this clock when it is due, and the clock stops while the monitor is
overdue. This needs no extra wake-up, and does not depend on which callback runs first after the pause.

1. A session is due to expire at 60 s.
2. The leader is paused from 10 s to 80 s, and the running time stays at about 10 s.
3. The session expires at about 130 s, unless its holder renews it.

The clock never runs faster than real time, so a lock never expires earlier than its holder expects. Restarting the timers after a
pause does not work: a leader that keeps stalling would never release a dead holder's lock.
"""

import asyncio
import math
from collections.abc import Callable
from typing import Final
from weakref import WeakKeyDictionary

from . import runtime

_MAX_LAG_SECONDS: Final = 0.25
"""Part of each delay that counts as running time, so that the clock also advances on an overloaded event loop."""
_LONG_PAUSE_SECONDS: Final = 0.25
"""Length from which a pause, without its `_MAX_LAG_SECONDS`, may have made callers time out."""
_RESOLUTION_SECONDS: Final = 0.001
"""Resolution of the event loop's timers."""


class RunningClock:
    """Running time of one event loop, in seconds. It measures no pauses until `expect_wake_up` is called."""

    def __init__(self) -> None:
        self.paused_seconds = 0.0
        """Total duration of the pauses before the last call of `expect_wake_up`."""
        self._stops_at = math.inf
        self._long_pause_at = -math.inf

    def now(self) -> float:
        return min(runtime.monotonic(), self._stops_at) - self.paused_seconds

    def measure_pauses(self) -> float:
        """Return the total duration of all pauses so far."""
        return self.paused_seconds + max(0.0, runtime.monotonic() - self._stops_at)

    def measure_since_pause(self) -> float:
        """Return the running time since the last long pause, which is infinite if there was none."""
        now = runtime.monotonic()
        return 0.0 if now - self._stops_at >= _LONG_PAUSE_SECONDS else now - self.paused_seconds - self._long_pause_at

    def expect_wake_up(self, seconds: float) -> None:
        """Expect the next call in `seconds`, which may be infinite, and count its delay as a pause."""
        now = runtime.monotonic()
        if now - self._stops_at >= _LONG_PAUSE_SECONDS:
            self._long_pause_at = self.now()
        self.paused_seconds += max(0.0, now - self._stops_at)
        self._stops_at = now + seconds + _MAX_LAG_SECONDS


_clocks: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, RunningClock]] = WeakKeyDictionary()


def get_clock(loop: asyncio.AbstractEventLoop | None = None) -> RunningClock:
    """Return the clock of `loop`, by default of the running event loop."""
    loop = loop or asyncio.get_running_loop()
    return _clocks.get(loop) or _clocks.setdefault(loop, RunningClock())


def now() -> float:
    return get_clock().now()


class Timer:
    """Timer that calls `callback` after `seconds` of running time."""

    __slots__ = ("_deadline", "_handle")

    def __init__(self, seconds: float, callback: Callable[[], None]) -> None:
        self._deadline = now() + seconds
        # Only the handle stores the callback, so that cancelling it breaks all reference cycles.
        self._handle = asyncio.get_running_loop().call_later(seconds, self._on_timer, callback)

    def when(self) -> float:
        """Return the deadline in running time."""
        return self._deadline

    def postpone(self, deadline: float) -> None:
        """Move the deadline to a later running time. That is cheaper than a new timer."""
        self._deadline = deadline

    def cancel(self) -> None:
        self._handle.cancel()

    def _on_timer(self, callback: Callable[[], None]) -> None:
        self.cancel()
        remaining_seconds = self._deadline - now()
        if remaining_seconds > _RESOLUTION_SECONDS:
            self._handle = asyncio.get_running_loop().call_later(remaining_seconds, self._on_timer, callback)
        else:
            callback()
