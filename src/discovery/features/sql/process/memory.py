"""Limit for the memory of this process. DuckDB's own limit does not hold inside a function, nor for results."""

import mmap
import resource
import threading
from typing import Final

_STACK_BYTES: Final = 8 << 20
_RESERVE_BYTES: Final = 16 << 20


class MemoryLimit:
    """`RLIMIT_DATA` of this process, at which allocations fail. Only Linux applies it to all of them."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._threads = 0
        threading.stack_size(_STACK_BYTES)
        self.adjust()

    def adjust(self) -> None:
        """Allow for the stacks of all threads and of a new one. The kernel counts them in full, although little is used."""
        if (threads := threading.active_count() + 1) > self._threads:
            self._threads = threads
            _, ceiling = resource.getrlimit(resource.RLIMIT_DATA)
            limit = self._max_bytes + threads * _STACK_BYTES
            resource.setrlimit(
                resource.RLIMIT_DATA, (limit if ceiling == resource.RLIM_INFINITY else min(limit, ceiling), ceiling)
            )

    def is_exhausted(self) -> bool:
        try:
            mmap.mmap(-1, _RESERVE_BYTES, flags=mmap.MAP_PRIVATE).close()
        except OSError:
            return True
        return False
