"""Memory of this process, as the operating system sees it."""

import os
import resource
import sys
from collections.abc import Callable
from functools import cache


def read_resident_bytes() -> int:
    """Return the resident memory, or its peak on a system without `/proc`."""
    try:
        with open("/proc/self/statm", "rb") as statm:
            return int(statm.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        unit_bytes = 1 if sys.platform == "darwin" else 1024
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes


def release_free_memory() -> None:
    """Return the free pages of the C allocator to the system. Call this in a thread: the time grows with the freed memory.

    By itself, glibc returns only the end of its heap. Other C libraries have no such function, and then nothing happens.
    """
    if (trim := _find_malloc_trim()) is not None:
        trim(0)


@cache
def _find_malloc_trim() -> Callable[[int], int] | None:
    # Imported here, because an agent starts without ctypes.
    import ctypes

    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim.argtypes = [ctypes.c_size_t]
    return trim
