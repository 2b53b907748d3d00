"""Pauses before a retry."""

from collections.abc import Mapping
from random import Random


class Backoff:
    """Pause that doubles with each use, up to a maximum. `seconds` is the next pause, and `count` the number of earlier ones."""

    def __init__(self, *, first_seconds: float, max_seconds: float) -> None:
        self._first_seconds = min(first_seconds, max_seconds)
        self._max_seconds = max_seconds
        self.reset()

    def reset(self) -> None:
        self.seconds = self._first_seconds
        self.count = 0

    def advance(self, jitter: Random | None = None) -> float:
        """Return the next pause in seconds. `jitter` shortens it by up to half, so that agents do not all retry together."""
        seconds = self.seconds
        self.seconds = min(2 * seconds, self._max_seconds)
        self.count += 1
        return seconds if jitter is None else jitter.uniform(seconds / 2, seconds)


def read_retry_after(status: int, headers: Mapping[str, str]) -> int | None:
    """Return the seconds after which an HTTP server wants the same request again, or None if it doesn't ask for that.

    Source: RFC 9110, section 10.2.3; `checkWait` in client-go, which also accepts only a number, with the status 429 or 5xx.
    """
    seconds = headers.get("Retry-After", "")
    return int(seconds) if (status == 429 or status >= 500) and seconds.isdecimal() and len(seconds) < 10 else None
