"""Profile of allocated memory. Python records allocations only on request, because that slows it down several times."""

import asyncio
import time
import tracemalloc
from pathlib import PurePath
from typing import Final

from .formats import Frame, Profile, StackSample

_MAX_FRAMES: Final = 8
_MAX_RECORD_BYTES: Final = 2 << 20
"""Size of the records at which the profile ends early. Copying them blocks the event loop."""
_CHECK_SECONDS: Final = 0.02


async def record_allocations(seconds: int) -> Profile:
    """Return the memory that is allocated during the next `seconds` and is still in use then.

    If the process was started with `PYTHONTRACEMALLOC`, return all memory in use, immediately.
    """
    start = time.monotonic_ns()
    snapshot = tracemalloc.take_snapshot() if tracemalloc.is_tracing() else await _trace(seconds)
    duration_ns = time.monotonic_ns() - start
    samples = await asyncio.to_thread(_group_by_stack, snapshot)
    return Profile([("inuse_objects", "count"), ("inuse_space", "bytes")], samples, duration_ns)


async def _trace(seconds: int) -> tracemalloc.Snapshot:
    end = time.monotonic() + seconds
    tracemalloc.start(_MAX_FRAMES)
    try:
        while True:
            await asyncio.sleep(_CHECK_SECONDS)
            if time.monotonic() >= end or tracemalloc.get_tracemalloc_memory() >= _MAX_RECORD_BYTES:
                return tracemalloc.take_snapshot()
    finally:
        tracemalloc.stop()


def _group_by_stack(snapshot: tracemalloc.Snapshot) -> list[StackSample]:
    return [
        StackSample(tuple(map(_describe, reversed(group.traceback))), (group.count, group.size))
        for group in snapshot.statistics("traceback")
    ]


def _describe(frame: tracemalloc.Frame) -> Frame:
    """Name a frame by its file and line, because Python does not record the function."""
    short_path = "/".join(PurePath(frame.filename).parts[-2:])
    return Frame(f"{short_path}:{frame.lineno}", frame.filename, frame.lineno)
