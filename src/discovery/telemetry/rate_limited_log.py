"""Rate-limited logging of events that remote hosts or an outage can trigger repeatedly."""

import logging
from typing import Final

from discovery.tasks import runtime

from .logs import fields

PAUSE: Final = 1.0
"""Seconds between two lines about the same event."""


class RateLimitedLog:
    """Logs at most one line per event and `PAUSE`. The next line states how many were suppressed.

    After a time without lines, `burst` lines about the same event may follow each other directly.
    """

    def __init__(self, log: logging.Logger, burst: int = 1) -> None:
        self._log = log
        self._debt = PAUSE * (burst - 1)
        """Time in seconds by which the lines may be ahead of their usual distance."""
        self._events = runtime.PerRuntime[dict[str, tuple[float, int]]](dict)
        """Time of the next line without a burst, and number of suppressed lines, by event."""

    def warning(self, event: str, **values: object) -> None:
        """Log `event`, which must be a constant text, with `values` as fields."""
        self.log(logging.WARNING, event, **values)

    def info(self, event: str, **values: object) -> None:
        """Like `warning`, at the level INFO."""
        self.log(logging.INFO, event, **values)

    def error(self, event: str, **values: object) -> None:
        """Like `warning`, at the level ERROR."""
        self.log(logging.ERROR, event, **values)

    def log(self, level: int, event: str, **values: object) -> None:
        """Like `warning`, at any level."""
        now, events = runtime.monotonic(), self._events.get()
        next_at, suppressed = events.get(event, (0.0, 0))
        if now < next_at - self._debt:
            events[event] = next_at, suppressed + 1
            return
        events[event] = max(now, next_at) + PAUSE, 0
        if suppressed:
            values["suppressed"] = suppressed
        self._log.log(level, event, extra=fields(**values))
