"""Records from which the log explains a slow request. Times are seconds of the monotonic clock."""

from collections import deque
from collections.abc import Callable
from typing import Final, Literal, NamedTuple

from discovery.tasks import runtime

SLOW_SECONDS: Final = 1.0
"""Duration above which a request is logged as slow."""
_MIN_DELAY_SECONDS: Final = 0.02
_MAX_DELAYS: Final = 256

Period = tuple[float, float]
"""Start and end of a period, in seconds of the monotonic clock."""
RequestKind = Literal["write", "read", "other"]
"""What a request needs from the leader of this datacenter. Stale reads and requests to other datacenters are `other`."""


class SlowRequest(NamedTuple):
    """Slow request that has just ended.

    `seconds` is its total duration, and `server_seconds` the part spent waiting for servers. `fields` are for its log line.
    """

    fields: dict[str, object]
    kind: RequestKind
    seconds: float
    server_seconds: float


ReportSlowRequest = Callable[[SlowRequest], None]


class Delays:
    """Latest periods in which the agent waited for one resource. Short ones are not stored."""

    def __init__(self) -> None:
        self._periods: deque[Period] = deque(maxlen=_MAX_DELAYS)
        self._operation: int | None = None
        self._started = 0.0

    def add(self, start: float, end: float) -> None:
        if end - start >= _MIN_DELAY_SECONDS:
            self._periods.append((start, end))

    def track(self, operation: int | None) -> None:
        """Record which operation is waiting now, by its number, or None if none is.

        A change of the number ends the current period of waiting, and a new number starts the next period.
        """
        if operation != self._operation:
            now = runtime.monotonic()
            if self._operation is not None:
                self.add(self._started, now)
            self._operation = operation
            self._started = now

    def relative_to(self, now: float) -> list[Period]:
        """Return the periods, including an unfinished one, as offsets from `now`.

        Unlike times of the monotonic clock, offsets can be sent to another machine.
        """
        unfinished = [] if self._operation is None else [(self._started, now)]
        return [(start - now, end - now) for start, end in (*self._periods, *unfinished)]
