"""Clean exit of an agent that is about to run out of address space.

`ulimit -v` or `LimitAS=` limits the address space. The agent exits early because not all C extensions survive a failed
allocation: msgspec's encoder causes a segmentation fault if its buffer cannot grow.
"""

import asyncio
import logging
import mmap
import resource
from collections.abc import Callable
from pathlib import Path
from typing import Final

from discovery.tasks.ticks import find_next_tick
from discovery.telemetry import fields

_log = logging.getLogger(__name__)

INTERVAL_SECONDS: Final = 0.2
RESERVE_BYTES: Final = 32 << 20
"""Minimum of free address space. If less is left, the agent ends."""
_STATM: Final = Path("/proc/self/statm")


def read_available_bytes() -> int | None:
    """Return how much more address space this process may use, or None if there is no limit."""
    limit, _ = resource.getrlimit(resource.RLIMIT_AS)
    if limit == resource.RLIM_INFINITY or not _STATM.exists():
        return None
    return limit - int(_STATM.read_bytes().split()[0]) * mmap.PAGESIZE


class MemoryLimitMonitor:
    """Timer that checks the free address space, and calls `on_exhausted` once if less than `RESERVE_BYTES` is left."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        on_exhausted: Callable[[], None],
        read_available: Callable[[], int | None] = read_available_bytes,
    ) -> None:
        self._loop = loop
        self._on_exhausted = on_exhausted
        self._read_available = read_available
        self._has_limit = True
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        now = self._loop.time()
        # Most agents have no limit. They only look for one that is set later, with `prlimit`, and that is not urgent.
        self._timer = self._loop.call_at(now + INTERVAL_SECONDS if self._has_limit else find_next_tick(now), self._on_timer)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _on_timer(self) -> None:
        self.start()
        available = self._read_available()
        self._has_limit = available is not None
        if available is None or available >= RESERVE_BYTES:
            return
        self.stop()
        _log.critical(
            "address space is almost exhausted, the agent stops; raise the limit (ulimit -v, LimitAS)",
            extra=fields(available_bytes=available, required_bytes=RESERVE_BYTES),
        )
        self._on_exhausted()
