"""Available profiles, with the names that Go's `net/http/pprof` gives them."""

import asyncio
import time
import tracemalloc
from collections.abc import Awaitable, Callable
from pathlib import PurePath
from typing import Final, NamedTuple

from discovery.base.errors import NotFound, RequestFailed

from .formats import Frame, Profile, StackSample, encode_pprof, encode_text
from .sampling import record_processor_time, record_trace
from .stacks import list_tasks

_Recorder = Callable[[int], Awaitable[Profile]]
_MAX_FRAMES: Final = 8
_MAX_RECORD_BYTES: Final = 2 << 20
"""Size of the records at which the profile ends early. Copying them blocks the event loop."""
_CHECK_SECONDS: Final = 0.02


async def record_allocations(seconds: int) -> Profile:
    """Return the memory that is allocated during the next `seconds` and is still in use then.

    Python records allocations only on request, because that slows it down several times.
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


class _ProfileType(NamedTuple):
    record: _Recorder
    default_seconds: int
    description: str


_TYPES: Final = {
    "profile": _ProfileType(record_processor_time, 30, "CPU time of each stack during ?seconds"),
    "heap": _ProfileType(record_allocations, 1, "Memory that is allocated during ?seconds and remains in use"),
    "allocs": _ProfileType(record_allocations, 1, "Same as heap"),
    "goroutine": _ProfileType(lambda _seconds: list_tasks(), 0, "Current stacks of all tasks and threads"),
    "trace": _ProfileType(record_trace, 1, "Sequence of the stacks of each thread during ?seconds"),
}
_running: Final[set[_Recorder]] = set()
"""Recorders in use, of the profiles that have a duration. Their timers and hooks exist once in a process."""


def describe_profiles() -> str:
    """Return one line for each profile."""
    return "".join(f"{name:<11}{profile_type.description}\n" for name, profile_type in _TYPES.items())


async def record_profile(name: str, seconds: int, *, as_text: bool) -> bytes:
    """Return an encoded profile. 0 seconds selects its default duration. Raises `NotFound` and `RequestFailed`."""
    if name not in _TYPES:
        raise NotFound(f"Unknown profile, expected one of: {', '.join(_TYPES)}")
    record, default_seconds, _ = _TYPES[name]
    if record in _running:
        raise RequestFailed(f'Another request is recording "{name}". Try again when it has finished.', status=409)
    if default_seconds:
        _running.add(record)
    try:
        profile = await record(seconds or default_seconds)
    finally:
        _running.discard(record)
    return await asyncio.to_thread(encode_text if as_text else encode_pprof, profile)
