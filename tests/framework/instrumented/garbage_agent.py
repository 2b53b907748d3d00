"""Agent that runs a full garbage collection on request, and reports its objects.

    HEAP_REPORT=FILE [KEEP_GARBAGE=1] python -m tests.framework.instrumented.garbage_agent agent ...

Each SIGURG replaces FILE with a `HeapReport`. With KEEP_GARBAGE, there are no automatic collections after the first signal, so
the next report has all reference cycles, however short their life was.
"""

import gc
import os
import re
import signal
import sys
import threading
from collections import Counter, deque
from collections.abc import Iterable
from functools import _lru_cache_wrapper
from pathlib import Path
from types import FunctionType, GeneratorType

import msgspec

from discovery.__main__ import main
from discovery.base.bounded_map import BoundedMap
from discovery.daemon.monitors.garbage_collection import CollectionSchedule
from discovery.telemetry.process_memory import measure_used_bytes, release_free_memory


class HeapReport(msgspec.Struct):
    """Result of a full collection. `garbage` and `live` count the objects that the collector sees, by type."""

    garbage: dict[str, int]
    live: dict[str, int]
    entries: dict[str, int]
    """Total length of the collections in each attribute of the agent's classes, and in its caches of functions."""
    memory_bytes: int
    """Resident or swapped memory without the pages of files, which the kernel drops and reads again on a busy machine."""
    allocated_bytes: int
    """Part of that memory that is in use. The allocators keep the rest after a peak, to use it again."""
    blocks: int


def count_types(objects: Iterable[object]) -> dict[str, int]:
    return {f"{kind.__module__}.{kind.__qualname__}": count for kind, count in Counter(map(type, objects)).items()}


def count_entries(objects: Iterable[object]) -> Counter[str]:
    entries: Counter[str] = Counter()
    seen: set[int] = set()
    for each in objects:
        kind = type(each)
        if isinstance(each, _lru_cache_wrapper):
            entries[f"{each.__module__}.{getattr(each, '__qualname__', '')}"] += each.cache_info().currsize
        elif str(kind.__module__).startswith("discovery.") and kind is not BoundedMap:
            for name in (*getattr(kind, "__slots__", ()), *getattr(each, "__dict__", ())):
                value = getattr(each, name, None)
                if isinstance(value, dict | list | set | deque | BoundedMap) and id(value) not in seen:
                    seen.add(id(value))
                    entries[f"{kind.__module__}.{kind.__qualname__}.{name}"] += len(value)
    return entries


def collect() -> HeapReport:
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    gc.set_debug(0)
    garbage = count_types(gc.garbage)
    # These names show where a cycle comes from.
    garbage |= Counter(each.__qualname__ for each in gc.garbage if isinstance(each, FunctionType | GeneratorType))
    gc.garbage.clear()
    gc.collect()
    live, entries = count_types(gc.get_objects()), count_entries(gc.get_objects())
    release_free_memory()
    allocated_bytes = measure_used_bytes() - _read_status_bytes("RssFile|RssShmem")
    # That measurement creates ctypes classes, which the next report must not count as the agent's garbage.
    gc.collect()
    return HeapReport(garbage, live, entries, _read_status_bytes("RssAnon|VmSwap"), allocated_bytes, sys.getallocatedblocks())


def _read_status_bytes(names: str) -> int:
    return sum(map(int, re.findall(rf"(?:{names}):\s*(\d+)", Path("/proc/self/status").read_text()))) << 10


def report(path: Path) -> None:
    while signal.sigwait({signal.SIGURG}):
        if os.environ.get("KEEP_GARBAGE"):
            gc.disable()
            # This process must not collect, and the agent has no setting for that.
            CollectionSchedule.is_due = lambda *_: False
        unfinished = path.with_suffix(".new")
        unfinished.write_bytes(msgspec.json.encode(collect()))
        unfinished.replace(path)


if __name__ == "__main__":
    # All threads inherit the mask, so that only `sigwait` receives the signal.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGURG})
    threading.Thread(target=report, args=(Path(os.environ["HEAP_REPORT"]),), daemon=True).start()
    sys.exit(main())
