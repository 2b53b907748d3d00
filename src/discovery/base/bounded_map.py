"""Map with limits for the number and the size of its entries."""

import sys
from collections import OrderedDict
from typing import Final

_MIN_KEY_BYTES: Final = 1 << 20
_BYTES_PER_KEY: Final = 1024


class BoundedMap[K, V]:
    """Map that evicts the entry that was least recently stored or passed to `touch`.

    `get`, `touch`, `keys`, `values` and `items` are methods of an `OrderedDict`, so that hot paths call no Python function.
    `get` does not count as a use, and `touch` raises `KeyError` for a missing key. Iteration starts at the oldest entry.

    Keys often contain a client's text, so a limit on their number is not enough. Without `max_bytes`, the map limits the memory
    of its keys, to an average that usual keys do not reach.
    """

    __slots__ = (
        "_counts_keys", "_entries", "_sizes", "get", "items", "keys", "max_bytes", "max_entries", "total_bytes", "touch",
        "values",
    )  # fmt: skip

    def __init__(self, max_entries: int, max_bytes: int | None = None) -> None:
        self.max_entries = max_entries
        self.max_bytes = max(_MIN_KEY_BYTES, max_entries * _BYTES_PER_KEY) if max_bytes is None else max_bytes
        self._counts_keys = max_bytes is None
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
        if self._counts_keys:
            size += sys.getsizeof(key if isinstance(key, (str, bytes, int)) else repr(key))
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
