"""Handling of low memory: a warning before the data outgrows the memory, and a clean exit before the address space ends.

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

from discovery.tasks import runtime
from discovery.tasks.ticks import find_next_tick
from discovery.telemetry import fields
from discovery.telemetry.process_memory import HIGH_MEMORY_USAGE, read_memory_limit, read_resident_bytes

_log = logging.getLogger(__name__)

INTERVAL_SECONDS: Final = 0.2
RESERVE_BYTES: Final = 32 << 20
"""Minimum of free address space. If less is left, the agent ends."""
_STATM: Final = Path("/proc/self/statm")
_WARNING_INTERVAL_SECONDS: Final = 2.0
_REPEAT_SECONDS: Final = 3600.0
_REPEAT_GROWTH: Final = 0.05
"""Growth of memory use since the last warning, as a fraction of the limit, that causes another warning without delay."""


async def warn_of_low_memory(interval_seconds: float = _WARNING_INTERVAL_SECONDS) -> None:
    """Log a warning while this process uses more than `HIGH_MEMORY_USAGE` of its limit. Run until cancelled."""
    warned_usage = warned_at = 0.0
    while True:
        await asyncio.sleep(interval_seconds)
        used = read_resident_bytes()
        limit = read_memory_limit()
        now = runtime.monotonic()
        usage = used / limit
        if usage > HIGH_MEMORY_USAGE and (usage > warned_usage + _REPEAT_GROWTH or now > warned_at + _REPEAT_SECONDS):
            warned_usage = usage
            warned_at = now
            _log.warning(
                "memory is running out, and every server holds all data in memory; delete data or give all servers more memory",
                extra=fields(used_mib=used >> 20, limit_mib=limit >> 20),
            )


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
