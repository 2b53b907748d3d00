"""Measurement of how late the event loop runs its timers.

All parts of the agent share one event loop. If it is blocked for long, Raft and gossip miss their deadlines.
The same measurement detects pauses of the process for `tasks/running_time.py`.
"""

import asyncio
import logging
import math
from typing import Final

from discovery.tasks import running_time, runtime
from discovery.tasks.ticks import find_next_tick
from discovery.telemetry import Sample, fields
from discovery.telemetry.delays import Delays

_log = logging.getLogger(__name__)

LAG_INTERVAL_SECONDS: Final = 0.1
LAG_WARNING_SECONDS: Final = 0.25
"""Minimum lag that is logged as a warning. It is half of the leader's lease at `raft_multiplier = 1`."""
_IDLE_SHARE: Final = 0.01
"""Threshold below which the agent counts as idle.

The agent is idle if the event loop's CPU time plus its lag is less than this fraction of the time since the last
measurement.
"""


class LoopLagMonitor:
    """Timer that measures how late the event loop runs it, and records this lag in `sample` and `delays`.

    The timer is due every `LAG_INTERVAL_SECONDS`. On an idle client agent, those wake-ups would cost more than all other work. So
    such an agent measures only when its other periodic tasks wake it anyway (`find_next_tick`). A server always measures often,
    because Raft has short deadlines.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, sample: Sample, delays: Delays, *, is_server: bool) -> None:
        self._loop = loop
        self._clock = running_time.get_clock(loop)
        self._sample = sample
        self._delays = delays
        self._is_server = is_server
        self._due = self._started = self._processor_seconds = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self._schedule(lag=0.0)

    def stop(self) -> None:
        self._clock.expect_wake_up(math.inf)
        if self._timer is not None:
            self._timer.cancel()

    def _schedule(self, lag: float) -> None:
        now = self._loop.time()
        processor_seconds = runtime.thread_time()
        is_idle = processor_seconds - self._processor_seconds + lag < _IDLE_SHARE * (now - self._started)
        self._started = now
        self._processor_seconds = processor_seconds
        self._due = find_next_tick(now) if is_idle and not self._is_server else now + LAG_INTERVAL_SECONDS
        self._timer = self._loop.call_at(self._due, self._on_timer)
        self._clock.expect_wake_up(self._due - now)

    def _on_timer(self) -> None:
        lag = max(0.0, self._loop.time() - self._due)
        self._schedule(lag)
        self._sample.observe(lag)
        now = runtime.monotonic()
        self._delays.add(now - lag, now)
        if lag >= LAG_WARNING_SECONDS:
            _log.warning(
                "event loop was blocked, check whether this machine is short of CPU or memory",
                extra=fields(lag=f"{lag * 1000:.0f}ms"),
            )
