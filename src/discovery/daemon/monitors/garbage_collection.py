"""Scheduling of Python's garbage collection, so that its pauses are rare.

Reference counts free most objects. The collector only finds those in reference cycles. A full collection visits every object that
may be part of a cycle, and the event loop cannot run meanwhile. Python would start one whenever the number of such objects has
grown by a quarter, however small they are. So we let Python collect only the two young generations. `collect_when_grown` starts
the full collections, when the memory in use has grown.

The rows of the stores are invisible to the collector (`gc=False`), which keeps the pause short. Cycles in our own code are still
faults, because they hold memory until the next full collection. `tests/agents/limits/test_reference_cycles.py` finds them.
"""

import asyncio
import gc
import logging
import sys
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from discovery.tasks import runtime
from discovery.tasks.ticks import sleep_until_tick
from discovery.telemetry import Metrics, fields
from discovery.telemetry.process_memory import read_resident_bytes, release_free_memory

_log = logging.getLogger(__name__)

_YOUNG_OBJECTS: Final = 2_000
"""Number of new objects after which Python collects the youngest generation. A collection takes up to 2 µs per object."""
_YOUNG_COLLECTIONS: Final = 2
"""Number of collections of the youngest generation after which the middle generation is collected too."""
_NEVER: Final = 2**31 - 1

_INTERVAL_SECONDS: Final = 10.0
"""Time between two measurements of the heap, and so the shortest time between two full collections."""
_LOW_GROWTH: Final = 0.25
"""Growth, as a fraction of the heap, that starts a full collection if the previous collection freed much memory."""
_HIGH_GROWTH: Final = 1.0
"""Growth, as a fraction of the heap, that starts a full collection if the previous collection freed little.

In that case the growth is probably live data, not garbage.
"""
_SLOW_GROWTH: Final = 0.05
"""Growth, as a fraction of the heap, that starts a full collection if there has been none for `_SLOW_SECONDS`.

It also applies while memory is low, so that garbage cannot make a server reject writes.
"""
_SLOW_SECONDS: Final = 3600.0
_USEFUL_FRACTION: Final = 0.25
"""Minimum fraction of the heap's growth that a full collection must free so that `_LOW_GROWTH` applies to the next one."""
_TASK_BYTES: Final = 96 * 1024
_TASK_BLOCKS: Final = 300
"""Number of memory blocks that a task and its connection normally use.

For each new task, the heap may grow by this amount without starting a collection. Otherwise a server would pause for a useless
collection just when the client agents of a failed server connect to it. With 2,500 agents, that pause takes 0.4 s.
"""


class _PauseTimer:
    """Total duration of this process's collections of all generations. It is None before `start`."""

    def __init__(self) -> None:
        self.total_ns: float | None = None
        self._began_at = 0.0

    def start(self) -> None:
        # A collection can run in any thread, and each thread has its own runtime.
        gc.callbacks.append(partial(self._record, runtime.current().clock.perf_counter))
        self.total_ns = 0.0

    def _record(self, clock: Callable[[], float], phase: str, _details: object) -> None:
        if phase == "start":
            self._began_at = clock()
        elif self.total_ns is not None:
            self.total_ns += (clock() - self._began_at) * 1e9


_pauses = _PauseTimer()


def configure_collector() -> None:
    """Configure the collector. Call this before the event loop starts."""
    # The objects that the imports create are never garbage. The imports leave too little of it to justify a collection.
    gc.freeze()
    gc.set_threshold(_YOUNG_OBJECTS, _YOUNG_COLLECTIONS, _NEVER)
    _pauses.start()


class HeapSize(NamedTuple):
    """Size of the heap, both as allocated blocks and as resident memory, because each measure misses one kind of garbage.

    A few large objects add hardly any blocks. Small objects reuse the pages of earlier ones, which often remain resident. `tasks`
    is the number of asyncio tasks, whose memory is in use and so is not garbage.
    """

    resident_bytes: int
    blocks: int
    tasks: int = 0


def measure_heap() -> HeapSize:
    return HeapSize(read_resident_bytes(), sys.getallocatedblocks(), len(asyncio.all_tasks()))


class CollectionSchedule:
    """Decides when a full collection is due. Times are in seconds."""

    def __init__(self, size: HeapSize, now: float) -> None:
        self._lowest = size
        """Smallest size since the last collection."""
        self._collected_at = now
        self._growth = _HIGH_GROWTH

    def is_due(self, size: HeapSize, now: float, *, is_memory_low: bool = False) -> bool:
        """Record the current size of the heap, and return whether the heap has grown enough for a full collection."""
        self._lowest = HeapSize(*map(min, self._lowest, size))
        growth = _SLOW_GROWTH if is_memory_low or now - self._collected_at >= _SLOW_SECONDS else self._growth
        lowest = self._lowest
        tasks = size.tasks - self._lowest.tasks
        return (
            size.resident_bytes > lowest.resident_bytes * (1 + growth) + tasks * _TASK_BYTES
            or size.blocks > lowest.blocks * (1 + growth) + tasks * _TASK_BLOCKS
        )

    def record_collection(self, before: HeapSize, after: HeapSize, now: float) -> None:
        was_useful = any(
            high - low > max(_USEFUL_FRACTION * (high - lowest), _USEFUL_FRACTION * _SLOW_GROWTH * high)
            for lowest, high, low in zip(self._lowest[:2], before[:2], after[:2], strict=True)
        )
        self._growth = _LOW_GROWTH if was_useful else _HIGH_GROWTH
        self._lowest = after
        self._collected_at = now


async def collect_when_grown(metrics: Metrics, interval_seconds: float = _INTERVAL_SECONDS) -> None:
    """Collect all generations whenever the heap has grown, and return the free memory to the system. Run until cancelled."""
    metrics.total_gc_pause_ns.read = lambda: _pauses.total_ns
    schedule = CollectionSchedule(measure_heap(), runtime.monotonic())
    while True:
        await sleep_until_tick(interval_seconds)
        before = measure_heap()
        started = runtime.monotonic()
        if not schedule.is_due(before, started, is_memory_low=bool(metrics.memory_pressure.value)):
            continue
        objects = gc.collect()
        seconds = runtime.monotonic() - started
        await asyncio.to_thread(release_free_memory)
        after = measure_heap()
        schedule.record_collection(before, after, started)
        freed_bytes = max(0, before.resident_bytes - after.resident_bytes)
        metrics.full_gc_pause.observe(seconds)
        metrics.full_gc_freed_objects.inc(objects)
        metrics.full_gc_freed_bytes.inc(freed_bytes)
        _log.debug("garbage collected", extra=fields(objects=objects, freed_bytes=freed_bytes, pause=f"{seconds * 1000:.0f}ms"))
