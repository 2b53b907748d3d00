"""Available profiles, with the names that Go's `net/http/pprof` gives them."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from discovery.model.errors import NotFound, RequestFailed

from .allocations import record_allocations
from .formats import Profile, encode_pprof, encode_text
from .sampling import record_processor_time, record_trace
from .stacks import list_tasks

_Recorder = Callable[[int], Awaitable[Profile]]


class _ProfileType(NamedTuple):
    record: _Recorder
    default_seconds: int
    description: str


_TYPES: Final = {
    "profile": _ProfileType(record_processor_time, 30, "Processor time of each stack during ?seconds"),
    "heap": _ProfileType(record_allocations, 1, "Memory that is allocated during ?seconds and remains in use"),
    "allocs": _ProfileType(record_allocations, 1, "Same as heap"),
    "goroutine": _ProfileType(lambda _seconds: list_tasks(), 0, "Current stacks of all tasks and threads"),
    "trace": _ProfileType(record_trace, 1, "Sequence of the stacks of each thread during ?seconds"),
}
_running: Final[set[_Recorder]] = set()
"""Recorders in use. Their timers and hooks exist once in a process."""


def describe_profiles() -> str:
    """Return one line for each profile."""
    return "".join(f"{name:<11}{profile_type.description}\n" for name, profile_type in _TYPES.items())


async def record_profile(name: str, seconds: int, *, as_text: bool) -> bytes:
    """Return an encoded profile. 0 seconds selects its default duration. Raises `NotFound` and `RequestFailed`."""
    if name not in _TYPES:
        raise NotFound(f"Unknown profile, expected one of: {', '.join(_TYPES)}")
    record, default_seconds, _ = _TYPES[name]
    if record in _running:
        raise RequestFailed(f'A different request is recording "{name}". Try again when it has finished.', status=409)
    _running.add(record)
    try:
        profile = await record(seconds or default_seconds)
    finally:
        _running.remove(record)
    return await asyncio.to_thread(encode_text if as_text else encode_pprof, profile)
