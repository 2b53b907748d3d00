"""Set with a repeatable order."""


class OrderedSet[T](dict[T, None]):
    """Set that iterates in the order of insertion.

    A `set` orders most objects by their memory addresses, so a simulation would differ between two runs with the same seed.
    """

    __slots__ = ()

    def add(self, item: T) -> None:
        self[item] = None

    def discard(self, item: T) -> None:
        self.pop(item, None)
