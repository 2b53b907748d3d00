"""Memory of this process, as the operating system sees it."""

import os
import re
import resource
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from itertools import product
from pathlib import Path
from typing import Final
lazy import ctypes

LOW_MEMORY_PROBLEM: Final = "its memory is low"
"""Text with which a server reports to `doctor` that it has reached the mark for writes."""

_MALLOC_SIZE: Final = re.compile(rb'<(?:total|system) type="(\w+)"[^>]* size="(\d+)"')
_SMALL_OBJECTS: Final = re.compile(rb"bytes in allocated blocks *= *([\d,]+)")
_REPORT_BYTES: Final = 64 << 10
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


def measure_used_bytes() -> int:
    """Return the memory that is in use: the allocated blocks of Python and of the C library, and the mapped code.

    Unlike the resident memory, this leaves out what the allocators keep for reuse. It takes 2 to 25 ms for each gigabyte.
    Without glibc or Python's own allocator, return the resident memory.
    """
    if _find_c_function("malloc_info") is None or _find_c_function("gnu_get_libc_version") is None:
        return read_resident_bytes()
    report = _read_allocator_reports()
    # The last of the repeated elements has the sum of all arenas.
    sizes = {kind: int(size) for kind, size in _MALLOC_SIZE.findall(report)}
    small = _SMALL_OBJECTS.search(report)
    if small is None or not sizes.keys() >= {b"current", b"fast", b"rest", b"mmap"}:
        return read_resident_bytes()
    with open("/proc/self/statm", "rb") as statm:
        mapped = int(statm.read().split()[2]) * os.sysconf("SC_PAGE_SIZE")
    return mapped + int(small[1].replace(b",", b"")) + sizes[b"current"] - sizes[b"fast"] - sizes[b"rest"] + sizes[b"mmap"]


def _read_allocator_reports() -> bytes:
    """Return the output of malloc_info(3) and `sys._debugmallocstats`, the only statistics of Python's allocator in bytes."""
    # Unlike `CDLL`, this keeps the interpreter lock. Otherwise a busy thread would delay each call by 5 ms.
    libc = ctypes.PyDLL(None)
    libc.fmemopen.restype = ctypes.c_void_p
    buffer = ctypes.create_string_buffer(_REPORT_BYTES)
    stream = ctypes.c_void_p(libc.fmemopen(buffer, ctypes.c_size_t(_REPORT_BYTES - 1), b"w"))
    if stream.value is None:
        return b""
    # Python prints to the C library's `stderr`, which glibc lets us replace. Our logs do not use that stream.
    stderr = ctypes.c_void_p.in_dll(libc, "stderr")
    original = stderr.value
    try:
        stderr.value = stream.value
        sys._debugmallocstats()
        libc.malloc_info(0, stream)
    finally:
        stderr.value = original
        libc.fclose(stream)
    return buffer.value


def read_memory_limit(root: Path = Path("/")) -> int:
    """Return the bytes that this process may use: the machine's memory, or the lowest limit of its control groups.

    `memory.high` counts too, because the kernel stalls a process above it (Linux, admin-guide/cgroup-v2).
    """
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    try:
        groups = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        groups = []
    for _, controller, group in (line.split(":", 2) for line in groups):
        if controller in ("", "memory"):
            own = Path(group.lstrip("/"))
            names = ["memory.limit_in_bytes"] if controller else ["memory.max", "memory.high"]
            for directory, name in product((own, *own.parents), names):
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


def release_free_memory(*, is_urgent: bool = False) -> None:
    """Return the free pages of the C allocator to the system. Call this in a thread.

    Unless `is_urgent`, do nothing if the process is larger than a gigabyte. Returning the pages would then block it for so long
    that Raft might start an election.
    """
    if (is_urgent or read_resident_bytes() <= _MAX_RELEASED_BYTES) and (trim := _find_c_function("malloc_trim")):
        trim(0)


@cache
def _find_c_function(name: str) -> Callable[..., int] | None:
    return getattr(ctypes.CDLL(None), name, None)
