"""Exponential backoff."""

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
