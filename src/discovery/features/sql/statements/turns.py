"""Limit on the sessions that use the same thing at the same time."""

import contextlib
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from typing import Final

_INTERRUPTION_POLL_SECONDS: Final = 0.1


class Turns:
    """Semaphores by name, each for `size` holders. Any thread may use it."""

    def __init__(self, size: int = 1) -> None:
        self._size = size
        self._holders: Counter[str] = Counter()
        self._released = threading.Condition()

    @contextlib.contextmanager
    def take(self, names: Collection[str], check_interruption: Callable[[], None]) -> Iterator[None]:
        """Wait until all names are free, and hold them. A waiting caller holds none, so it delays no other caller."""
        with self._released:
            while any(self._holders[name] >= self._size for name in names):
                self._released.wait(_INTERRUPTION_POLL_SECONDS)
                check_interruption()
            self._holders.update(names)
        try:
            yield
        finally:
            with self._released:
                self._holders -= Counter(names)
                self._released.notify_all()
