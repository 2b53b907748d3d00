"""Memory watermark: a server that runs short of memory rejects growth, instead of being killed.

Every server holds all data in memory, so a write that kills one server kills all of them, again at each start. Limits on single
fields and objects cannot prevent that: each one predicts a cost, and one wrong prediction is enough. So the server measures.

Terms:

- The *limit* is `limits.max_memory`, or else the memory of the cgroup or the machine.
- The *used* memory is what the allocators have handed out. Unlike the resident memory, it falls after deletions.
- The *level* is the used memory in percent of the limit, without short peaks.
- A *watermark* is a level from which one kind of growth is rejected (`state/growth.py`).

This module measures the level, and sizes the budget for requests. `memory_admission.py` decides which commands are rejected.

For example, a client writes new keys in a loop:

1. At 70 %, the servers reject new xDS streams, and imports from peers stop growing.
2. At 75 %, the client's writes fail with status 503. Other clients still log in and take locks, until the level reaches 85 %.
3. The operator deletes the keys. The allocator keeps its pages, but the used memory falls, and so writes resume.

The allocator cannot reuse the pages of small objects for large ones, so the resident memory can grow while the level is low.
Therefore it has a ceiling of its own, which counts as the last watermark.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from discovery.base.errors import LowMemory
from discovery.state.growth import Watermark
from discovery.syntax.byte_sizes import format_size, parse_size
from discovery.tasks import runtime
from discovery.tasks.request_budget import MEMORY_FRACTION, get_request_budget
from discovery.tasks.ticks import sleep_until_tick
from discovery.telemetry import fields, process_memory

from .proposals import MAX_BLOCK_BYTES

WATERMARKS: Final = (Watermark.FIRST, Watermark.DATA, Watermark.LAST)
EFFECTS: Final = (
    "memory is sufficient again, all writes are accepted",
    "memory is low, new xDS streams and new imports are rejected",
    "memory is low, writes that add data are rejected",
    "memory is exhausted, new sessions, locks and logins are rejected too",
)
"""What happens, by the number of watermarks that the level has reached."""
AMPLE_PERCENT: Final = 60
"""Level below which a server has clearly more free memory than one at `Watermark.DATA`."""

_CEILING_PERCENT: Final = 92
_AMPLE_CEILING_PERCENT: Final = 96
"""Ceiling while the used memory is below `AMPLE_PERCENT`. Snapshots and new rows then mostly reuse free pages.

It is higher so that a server whose pages stay fragmented after it has reached the usual ceiling accepts writes again.
"""
_MIN_REQUESTS_PERCENT: Final = 3
"""Memory that requests in flight may use even if the data leaves none. It is also their distance to the ceiling."""
_HYSTERESIS_PERCENT: Final = 2
_PEAK_PERCENT_PER_SECOND: Final = 0.5
"""Rate at which the level follows growth that no write explains, such as the result of a large read."""
_MAX_BYTES_PER_LOG_BYTE: Final = 32
"""Memory that one byte of a command may explain. Small rows need about ten times their size, with indexes."""
_UNMEASURED_PERCENT: Final = 5
"""Growth that commands may explain before the next measurement is due."""
COPIES_IN_FLIGHT: Final = 4
"""Copies of a command that exist until it is applied: in its block, in frames for followers, in the log's writer, and decoded."""
_NEAR_BYTES: Final = 256 << 20
"""Distance to the first watermark that fast writers can cover between two idle ticks."""
_NEAR_SECONDS: Final = 0.1
_LIMIT_SECONDS: Final = 10.0
_PAUSE_FACTOR: Final = 50
"""Pause after an inspection of the allocators or a release of their pages, as a multiple of its CPU time."""


class MemoryUse(NamedTuple):
    used_bytes: int = 0
    resident_bytes: int = 0


class Level:
    """Level of memory use in percent. It rises at once only as far as writes explain, and falls with hysteresis."""

    def __init__(self) -> None:
        self.percent = 0
        self._exact = math.inf

    def restart(self) -> None:
        """Accept the next measurement as it is."""
        self._exact = math.inf

    def update(self, used_percent: float, *, written_percent: float, seconds: float, is_at_ceiling: bool) -> None:
        """Record a measurement. Since the previous one, `seconds` have passed and commands of that size were applied."""
        explained = written_percent * _MAX_BYTES_PER_LOG_BYTE + seconds * _PEAK_PERCENT_PER_SECOND
        self._exact = min(used_percent, self._exact + explained)
        percent = max(int(self._exact), Watermark.LAST if is_at_ceiling else 0)
        if not self.percent - _HYSTERESIS_PERCENT <= percent <= self.percent:
            self.percent = int(percent)


class MemoryMonitor:
    """Measurement of a server's memory, while `run` runs. All replicas in a process share one monitor."""

    def __init__(self, max_memory: str, log: logging.Logger) -> None:
        self._log = log
        self.max_memory = max_memory
        """Value of `limits.max_memory`. A new value takes effect within seconds."""
        self.limit_bytes = self._read_limit()
        self.own = MemoryUse()
        self.others: dict[str, MemoryUse] = {}
        """Memory of the server's other processes that hold replicated data, by name. They share the limit."""
        self.written_bytes = 0.0
        """Size of the commands that were proposed or applied since the last measurement."""
        self.on_measured: list[Callable[[], None]] = []
        self.consumers: list[Callable[[], Mapping[str, int]]] = []
        """Functions that estimate the bytes of some consumers of memory, by name."""
        self._level = Level()
        self._is_due = asyncio.Event()
        self._inspected = MemoryUse()
        self._next_inspection = self._next_release = self._next_limit = 0.0
        self._measured_at = runtime.monotonic()

    @property
    def percent(self) -> int:
        return self._level.percent

    @property
    def pressure(self) -> int:
        """Number of watermarks that the level has reached."""
        return sum(self.percent >= watermark for watermark in WATERMARKS)

    @property
    def total(self) -> MemoryUse:
        return MemoryUse(*map(sum, zip(self.own, *self.others.values(), strict=True)))

    def record_write(self, size: int) -> None:
        """Count commands of `size` bytes, and measure early if they could take the server past a watermark."""
        self.written_bytes += size
        if self.written_bytes * _MAX_BYTES_PER_LOG_BYTE * 100 >= _UNMEASURED_PERCENT * self.limit_bytes:
            self._is_due.set()

    def exchange(self, name: str, use: MemoryUse) -> MemoryUse:
        """Record the memory of another process of this server, and return that of all processes except that one."""
        # Its growth is data, never a short peak of this process.
        self.written_bytes += max(0, use.used_bytes - self.others.get(name, MemoryUse()).used_bytes) / _MAX_BYTES_PER_LOG_BYTE
        self.others[name] = use
        total = self.total
        return MemoryUse(total.used_bytes - use.used_bytes, total.resident_bytes - use.resident_bytes)

    def has_reached(self, percent: float) -> bool:
        """Return whether the last measurement has reached a level, even if that is only a short peak."""
        return self.total.used_bytes * 100 >= percent * self.limit_bytes or self._is_at_ceiling()

    def require_memory(self) -> None:
        """Raise `LowMemory` from the last watermark on. Call it before storing data that does not go through the log."""
        if self.percent >= Watermark.LAST:
            raise LowMemory(self.percent, Watermark.LAST)

    def admit_forwarded_write(self, in_flight_bytes: int) -> None:
        """Raise `LowMemory` if the copies of the writes that this server is forwarding could take it to its ceiling.

        The leader cannot prevent that, because it does not consider a follower that it does not need for a quorum.
        """
        if in_flight_bytes > max(MAX_BLOCK_BYTES, self.free_bytes / COPIES_IN_FLIGHT):
            raise LowMemory(max(self.percent, Watermark.DATA), Watermark.DATA)

    def _is_at_ceiling(self) -> bool:
        used, resident = self.total
        ceiling = _AMPLE_CEILING_PERCENT if used * 100 < AMPLE_PERCENT * self.limit_bytes else _CEILING_PERCENT
        return resident * 100 >= ceiling * self.limit_bytes

    @property
    def free_bytes(self) -> float:
        """Memory that large objects can take before the server is at its ceiling."""
        used, resident = self.total
        # From the last watermark on, the C allocator has returned its free pages, so large objects cannot reuse the rest.
        taken = resident if resident * 100 >= Watermark.LAST * self.limit_bytes else used
        return self.limit_bytes * _CEILING_PERCENT / 100 - taken

    def list_largest_consumers(self) -> list[tuple[str, int]]:
        """Return the names and estimated bytes of the three largest consumers, the largest first."""
        sizes = {name: size for estimate in self.consumers for name, size in estimate().items()}
        sizes |= {name: use.used_bytes for name, use in self.others.items()}
        sizes["requests"] = get_request_budget().used_bytes
        sizes["other"] = self.total.used_bytes - sum(sizes.values())
        return sorted(((name, size) for name, size in sizes.items() if size > 0), key=lambda each: -each[1])[:3]

    async def run(self) -> None:
        while True:
            await self._measure()
            if self.total.resident_bytes + _NEAR_BYTES > self.limit_bytes * Watermark.FIRST / 100:
                self._is_due.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(_NEAR_SECONDS):
                        await self._is_due.wait()
            else:
                await sleep_until_tick()

    def _read_limit(self) -> int:
        return parse_size(self.max_memory) if self.max_memory else process_memory.read_memory_limit()

    async def _measure(self) -> None:
        now = runtime.monotonic()
        if self.max_memory or now >= self._next_limit:
            if (limit_bytes := self._read_limit()) != self.limit_bytes:
                self.limit_bytes = limit_bytes
                self._level.restart()
            self._next_limit = now + _LIMIT_SECONDS
        self.refresh()
        if self.total.resident_bytes * 100 >= Watermark.LAST * self.limit_bytes and now >= self._next_release:
            self._next_release = now + await asyncio.to_thread(_release_free_memory) * _PAUSE_FACTOR
            self.refresh()
        pressure = self.pressure
        self._level.update(
            (self.total.used_bytes - self._limit_requests()) * 100 / self.limit_bytes,
            written_percent=self.written_bytes * 100 / self.limit_bytes,
            seconds=now - self._measured_at,
            is_at_ceiling=self._is_at_ceiling(),
        )
        self.written_bytes = 0
        self._measured_at = now
        if self.pressure != pressure:
            self._log_pressure()
        for notify in self.on_measured:
            notify()

    def _limit_requests(self) -> int:
        """Let the requests in flight use the free memory, up to their usual part. Return the bytes that the level leaves out.

        Those belong to the caller that holds the most. It gives way to new data, so its flood must not stop the writes of others.
        """
        budget = get_request_budget()
        margin = self.limit_bytes * _MIN_REQUESTS_PERCENT / 100
        free, unmapped = (self.limit_bytes * _CEILING_PERCENT / 100 - each for each in self.total)
        # Large requests cannot reuse the free pages of small ones. So until the next measurement, requests may only grow by what
        # the resident memory allows. Ending them may not lower it, so below its ceiling those that are open keep some memory.
        growth = min(free - margin, max(unmapped - margin, budget.used_bytes / 6) if unmapped > 0 else unmapped)
        budget.max_bytes = int(min(self.limit_bytes * MEMORY_FRACTION, max(margin, budget.used_bytes + growth)))
        budget.enforce()
        return budget.measure_largest_caller() if self.has_reached(AMPLE_PERCENT) else 0

    def refresh(self) -> None:
        """Measure the memory of this process now, for `has_reached`. The level does not change."""
        resident = process_memory.read_resident_bytes()
        self.own = MemoryUse(resident, resident)
        if not self.has_reached(AMPLE_PERCENT):
            # An inspection visits all pools of the allocators, which is not worth it far below the watermarks.
            self._next_inspection = 0.0
            return
        if (now := runtime.monotonic()) >= self._next_inspection:
            started = runtime.thread_time()
            self._inspected = MemoryUse(process_memory.measure_used_bytes(), resident)
            self._next_inspection = now + (runtime.thread_time() - started) * _PAUSE_FACTOR
        growth = max(0, resident - self._inspected.resident_bytes)
        self.own = MemoryUse(min(resident, self._inspected.used_bytes + growth), resident)

    def _log_pressure(self) -> None:
        used, resident = map(format_size, self.total)
        values = {"used": used, "resident": resident, "limit": format_size(self.limit_bytes)}
        if not self.pressure:
            self._log.info(EFFECTS[0], extra=fields(**values))
            return
        is_fragmented = self.total.used_bytes * 100 < Watermark.FIRST * self.limit_bytes and self._is_at_ceiling()
        action = (
            "restart this server to defragment its memory" if is_fragmented else "delete data or give all servers more memory"
        )
        largest = ", ".join(f"{name} {format_size(size)}" for name, size in self.list_largest_consumers())
        level = logging.WARNING if self.percent < Watermark.DATA else logging.ERROR
        self._log.log(level, f"{EFFECTS[self.pressure]}; {action}", extra=fields(**values, largest=largest))


def _release_free_memory() -> float:
    """Return the C allocator's free pages to the system, and return the CPU time of that in seconds."""
    started = runtime.thread_time()
    process_memory.release_free_memory(is_urgent=True)
    return runtime.thread_time() - started
