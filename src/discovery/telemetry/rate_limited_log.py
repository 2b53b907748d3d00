"""Rate-limited logging of events that remote hosts or an outage can trigger repeatedly."""

import logging
from typing import Final

from discovery.tasks import runtime

from .logs import fields

PAUSE: Final = 1.0
"""Seconds between two lines about the same event."""


class RateLimitedLog:
    """Log that writes at most one line per event every `PAUSE` seconds. The next line states how many were suppressed.

    After a quiet time, up to `burst` lines about the same event may follow each other directly.
    """

    def __init__(self, log: logging.Logger, burst: int = 1) -> None:
        self._log = log
        self._debt = PAUSE * (burst - 1)
        """Maximum time in seconds by which a line may be earlier than the regular rate allows. This is what permits a burst."""
        self._events = runtime.PerRuntime[dict[str, tuple[float, int]]](dict)
        """For each event, the time at which the regular rate allows its next line, and the number of suppressed lines."""

    def warning(self, event: str, **values: object) -> None:
        """Log `event`, which must be a constant text, with `values` as fields."""
        self.log(logging.WARNING, event, **values)

    def info(self, event: str, **values: object) -> None:
        """Log `event`, which must be a constant text, at the level INFO, with `values` as fields."""
        self.log(logging.INFO, event, **values)

    def error(self, event: str, **values: object) -> None:
        """Log `event`, which must be a constant text, at the level ERROR, with `values` as fields."""
        self.log(logging.ERROR, event, **values)

    def log(self, level: int, event: str, **values: object) -> None:
        """Log `event`, which must be a constant text, with `values` as fields, unless it was logged too recently."""
        now = runtime.monotonic()
        events = self._events.get()
        next_at, suppressed = events.get(event, (0.0, 0))
        if now < next_at - self._debt:
            events[event] = next_at, suppressed + 1
            return
        events[event] = max(now, next_at) + PAUSE, 0
        if suppressed:
            values["suppressed"] = suppressed
        self._log.log(level, event, extra=fields(**values))
