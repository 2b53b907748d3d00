"""Timers on the caller's clock."""

import heapq
import math
from collections.abc import Callable

import msgspec

Action = Callable[[float], None]
"""Callback of a timer. Its argument is the current time in seconds of the caller's clock."""


class Timer(msgspec.Struct, order=True):
    """Scheduled action. `action` is None after `cancel`."""

    when: float
    _order: int
    """Unique number that orders timers with the same deadline, so that sorting never has to compare their `action`."""
    action: Action | None
    delay: float
    """Seconds for which the timer was set."""

    def cancel(self) -> None:
        self.action = None


class Timers:
    """Scheduled actions in the order of their deadlines. An overdue action runs only once."""

    def __init__(self) -> None:
        self._heap: list[Timer] = []
        self._sequence = 0

    def call_later(self, delay: float, action: Action, now: float) -> Timer:
        """Run `action` after `delay` seconds. A negative delay counts as 0, so that only a stall makes a timer overdue."""
        delay = max(0.0, delay)
        self._sequence += 1
        timer = Timer(now + delay, self._sequence, action, delay)
        heapq.heappush(self._heap, timer)
        return timer

    def next_deadline(self) -> float:
        """Return the next deadline, or infinity if there is none."""
        while self._heap and self._heap[0].action is None:
            heapq.heappop(self._heap)
        return self._heap[0].when if self._heap else math.inf

    def postpone(self, seconds: float, now: float) -> None:
        """Move the deadlines as if the clock had stopped for the last `seconds`.

        No timer gets more than its full delay. The packets that were queued during a stall are processed first, and the timers
        that they set have lost no time.
        """
        for timer in self._heap:
            timer.when = min(timer.when + seconds, now + timer.delay)
        heapq.heapify(self._heap)

    def run_due(self, now: float) -> None:
        while self.next_deadline() <= now:
            action = heapq.heappop(self._heap).action
            if action is not None:
                action(now)
