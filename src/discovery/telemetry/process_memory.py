"""Memory of this process, as the operating system sees it."""

import os
import resource
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

HIGH_MEMORY_USAGE: Final = 0.7
"""Fraction of the memory limit above which a server warns.

Large reads, snapshots and the page cache of the Raft log need the rest.
"""

_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
_MMAP_BYTES: Final = 4 << 20
_MAX_RELEASED_BYTES: Final = 1 << 30
"""Maximum size of a process that returns free memory to the system.

Returning this many bytes takes about 0.15 s, during which no thread can allocate.
"""


def read_resident_bytes() -> int:
    """Return the resident memory, or its peak on a system without `/proc`."""
    try:
        with open("/proc/self/statm", "rb") as statm:
            return int(statm.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        unit_bytes = 1 if sys.platform == "darwin" else 1024
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes


def read_memory_limit(root: Path = Path("/")) -> int:
    """Return the bytes that this process may use: the machine's memory, or the lowest limit of its control groups."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    try:
        groups = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        groups = []
    for _, controller, group in (line.split(":", 2) for line in groups):
        if controller in ("", "memory"):
            own = Path(group.lstrip("/"))
            name = "memory.limit_in_bytes" if controller else "memory.max"
            for directory in (own, *own.parents):
                # A container sees only some of these files, and "max" means that there is no limit.
                with suppress(OSError, ValueError):
                    limits.append(int((root / "sys/fs/cgroup" / controller / directory / name).read_text()))
    return min(limits)


def configure_heap() -> None:
    """Prepare the C allocator for gigabytes of state (mallopt(3)). Call this before the first thread starts."""
    if mallopt := _find_c_function("mallopt"):
        # A thread loads the state at the start. With a heap for each thread, a restore could not reuse that memory.
        mallopt(_M_ARENA_MAX, 1)
        # One call of `free` could otherwise return a whole dropped state to the system, which takes long enough for an election.
        mallopt(_M_TRIM_THRESHOLD, -1)
        # That setting also fixes this one, at a size below that of a log entry.
        mallopt(_M_MMAP_THRESHOLD, _MMAP_BYTES)


def release_free_memory() -> None:
    """Return the free pages of the C allocator to the system. Call this in a thread.

    Do nothing if the process is larger than a gigabyte. Returning the pages would then block it for so long that Raft might start
    an election.
    """
    if read_resident_bytes() <= _MAX_RELEASED_BYTES and (trim := _find_c_function("malloc_trim")):
        trim(0)


@cache
def _find_c_function(name: str) -> Callable[..., int] | None:
    # Imported here, because a client agent starts without ctypes.
    import ctypes

    return getattr(ctypes.CDLL(None), name, None)
