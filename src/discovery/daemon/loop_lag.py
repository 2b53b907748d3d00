"""Measurement of event loop lag.

All parts of the agent share one event loop. If it is blocked for long, Raft and gossip miss their deadlines.
"""

import asyncio
import logging
import time
from typing import Final

from discovery.telemetry import Sample, fields
from discovery.telemetry.delays import Delays

_log = logging.getLogger(__name__)

INTERVAL_SECONDS: Final = 0.1
LOG_THRESHOLD_SECONDS: Final = 0.25
"""Lag from which a warning is logged: half of the leader's lease at `raft_multiplier = 1`."""


class LoopLagMonitor:
    """Timer that is due every `INTERVAL_SECONDS` and records in `sample` and `delays` how late the event loop runs it."""

    def __init__(self, loop: asyncio.AbstractEventLoop, sample: Sample, delays: Delays) -> None:
        self._loop = loop
        self._sample = sample
        self._delays = delays
        self._due = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self._due = self._loop.time() + INTERVAL_SECONDS
        self._timer = self._loop.call_at(self._due, self._on_timer)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _on_timer(self) -> None:
        lag = max(0.0, self._loop.time() - self._due)
        self.start()
        self._sample.observe(lag)
        now = time.monotonic()
        self._delays.add(now - lag, now)
        if lag >= LOG_THRESHOLD_SECONDS:
            _log.warning(
                "event loop was blocked, check whether this machine is short of CPU or memory",
                extra=fields(lag=f"{lag * 1000:.0f}ms"),
            )
