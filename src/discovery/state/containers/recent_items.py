"""Buffer of the latest items, limited both in their number and in their memory."""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

USUAL_BYTES: Final = 2048
"""Size that the items of a buffer exceed on average only if some have very long texts."""


class RecentItems[T]:
    """Items in the order of their state indexes, which `index_of` returns. The buffer has all items after `complete_after`."""

    def __init__(self, max_items: int, max_bytes: int, index_of: Callable[[T], int], complete_after: int) -> None:
        self.items: deque[T] = deque()
        self.complete_after = complete_after
        self._sizes: deque[int] = deque()
        self.total_bytes = 0
        self._max_items = max_items
        self._max_bytes = max_bytes
        self._index_of = index_of

    def add(self, items: Iterable[T], sizes: list[int]) -> None:
        """Add items with their sizes in bytes, and drop the oldest ones beyond the limits."""
        self.items += items
        self._sizes += sizes
        self.total_bytes += sum(sizes)
        if len(self.items) > self._max_items or self.total_bytes > self._max_bytes:
            self.shrink(self._max_bytes)

    def shrink(self, max_bytes: int) -> None:
        last = None
        while len(self.items) > self._max_items or self.total_bytes > max_bytes:
            self.total_bytes -= self._sizes.popleft()
            last = self.items.popleft()
        if last is not None:
            self.complete_after = self._index_of(last)

    def reap(self, index: int) -> None:
        """Drop items up to and including `index`, until the remaining ones have the usual size."""
        while self.total_bytes > USUAL_BYTES * len(self.items) and (oldest := self._index_of(self.items[0])) <= index:
            self.total_bytes -= self._sizes.popleft()
            self.items.popleft()
            self.complete_after = oldest

    def retain(self, is_kept: Callable[[T], bool]) -> None:
        """Remove the other items, without changing `complete_after`."""
        kept = [pair for pair in zip(self.items, self._sizes, strict=True) if is_kept(pair[0])]
        self.items = deque(item for item, _ in kept)
        self._sizes = deque(size for _, size in kept)
        self.total_bytes = sum(self._sizes)
