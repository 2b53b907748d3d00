"""TTL checks: the service reports its own status. The check becomes critical if no report arrives in time."""

import math
from typing import Final

from discovery.model.records import CRITICAL
from discovery.tasks import running_time, runtime

from .result import Publish, critical_on_failure, truncate

_EXPIRED: Final = "TTL expired"


class TtlCheck:
    """Runner of a TTL check. `ttl` is in seconds. `output` is the last reported output, with at most `limit` bytes."""

    def __init__(self, ttl: float, limit: int, publish: Publish, output: str = "") -> None:
        self.ttl = ttl
        self._limit = limit
        self._publish = publish
        self._last_output = output
        self._timer: running_time.Timer | None = None
        self.due_at = math.inf
        """Monotonic time at which the last report is `ttl` old. A pause or a restart of the agent extends the timer beyond it."""

    def start(self) -> None:
        """Start or restart the timer."""
        self.stop()
        self.due_at = runtime.monotonic() + self.ttl
        self._timer = running_time.Timer(self.ttl, self._expire)

    def revoke_extension(self) -> None:
        """Let the check expire at `due_at`, or now if that time has passed."""
        self.stop()
        if (seconds := self.due_at - runtime.monotonic()) <= 0:
            self._expire()
        elif seconds < math.inf:
            self._timer = running_time.Timer(seconds, self._expire)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def update(self, status: str, output: str) -> str:
        """Publish a report and restart the timer. Return the output, cut to `limit` bytes."""
        self._last_output = truncate(output, self._limit)
        self.start()
        with critical_on_failure(self._publish):
            self._publish(status, self._last_output)
        return self._last_output

    def _expire(self) -> None:
        self.due_at = math.inf
        text = f"{_EXPIRED} (last output before timeout follows): {self._last_output}" if self._last_output else _EXPIRED
        with critical_on_failure(self._publish):
            self._publish(CRITICAL, text)
