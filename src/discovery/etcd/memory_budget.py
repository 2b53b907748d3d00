"""Limit for the memory that the clients of gRPC and of the JSON gateway occupy together."""

from typing import Protocol


class Abortable(Protocol):
    def abort(self, reason: str) -> None:
        """Close the connection at once, and log the reason."""


class MemoryBudget:
    """Limit for the buffers and calls of all connections. When it is exceeded, the connection that uses most is closed."""

    def __init__(self, max_bytes: int = 2**30) -> None:
        self.used_bytes = 0
        self._max_bytes = max_bytes
        self._sizes: dict[Abortable, int] = {}

    def update(self, connection: Abortable, size: int) -> None:
        self.used_bytes += size - self._sizes.pop(connection, 0)
        if size:
            self._sizes[connection] = size
        if self.used_bytes > self._max_bytes:
            largest = max(self._sizes, key=self._sizes.__getitem__)
            self.used_bytes -= self._sizes.pop(largest)
            largest.abort(f"unfinished calls need more than {self._max_bytes} bytes, and this client has the largest share")
