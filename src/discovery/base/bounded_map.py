"""Map with limits for the number and the size of its entries."""

import sys
from collections import OrderedDict
from typing import Generic, TypeVar

K = TypeVar("K")
V = TypeVar("V")


class BoundedMap(Generic[K, V]):
    """Map that evicts the entry that was least recently stored or passed to `touch`.

    `get`, `touch`, `keys`, `values` and `items` are methods of an `OrderedDict`, so that hot paths call no Python function.
    `get` does not count as a use, and `touch` raises `KeyError` for a missing key. Iteration starts at the oldest entry.
    """

    __slots__ = ("_entries", "_sizes", "get", "items", "keys", "max_bytes", "max_entries", "total_bytes", "touch", "values")

    def __init__(self, max_entries: int, max_bytes: int = sys.maxsize) -> None:
        self.max_entries = max_entries
        self.max_bytes = max_bytes
        self.total_bytes = 0
        entries: OrderedDict[K, V] = OrderedDict()
        self._entries = entries
        self._sizes: dict[K, int] = {}
        self.get = entries.get
        self.touch = entries.move_to_end
        self.keys = entries.keys
        self.values = entries.values
        self.items = entries.items

    def __len__(self) -> int:
        return len(self._entries)

    def put(self, key: K, value: V, size: int = 0) -> list[V]:
        """Store a value of `size` bytes, and return the values that were evicted to make space.

        If the new value alone exceeds a limit, it is evicted too, and is the last item of the result.
        """
        entries = self._entries
        if key in entries:
            self.pop(key)
        entries[key] = value
        if size:
            self._sizes[key] = size
            self.total_bytes += size
        evicted = []
        while len(entries) > self.max_entries or self.total_bytes > self.max_bytes:
            oldest, old_value = entries.popitem(last=False)
            self.total_bytes -= self._sizes.pop(oldest, 0)
            evicted.append(old_value)
        return evicted

    def pop(self, key: K) -> V | None:
        """Remove an entry and return its value, or None if the key is missing."""
        self.total_bytes -= self._sizes.pop(key, 0)
        return self._entries.pop(key, None)

    def clear(self) -> None:
        self._entries.clear()
        self._sizes.clear()
        self.total_bytes = 0
