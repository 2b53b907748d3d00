"""Set with a repeatable order."""

from typing import TypeVar

T = TypeVar("T")


class OrderedSet(dict[T, None]):
    """Set that iterates in the order of insertion. A `set` orders most objects by their addresses, which no seed repeats."""

    __slots__ = ()

    def add(self, item: T) -> None:
        self[item] = None

    def discard(self, item: T) -> None:
        self.pop(item, None)
