"""Lamport clocks (Lamport, 1978), and buffers of recent messages that detect duplicates."""

from typing import Final, Generic, TypeVar

from .codec import MalformedMessage

T = TypeVar("T")

RING_SIZE: Final = 512
_MAX_LEAP: Final = 1 << 32
"""Maximum amount by which a received Lamport time may be ahead of this node's clock.

Clocks count messages, so no pool of real members comes close to this difference.
"""
_MAX_ITEMS_PER_TIME: Final = 1024


class ImplausibleTime(MalformedMessage):
    """Lamport time that is too far ahead. If it were accepted, a few messages could exhaust the clocks of the whole pool."""


class LamportClock:
    """Lamport clock. `time` is the next time to be used. Time 0 is never used."""

    def __init__(self) -> None:
        self.time = 1

    def tick(self) -> int:
        """Return the time for a new message of this node."""
        self.time += 1
        return self.time - 1

    def witness(self, time: int) -> None:
        """Advance the clock past a time that another node used. Raises `ImplausibleTime`."""
        if time > self.time + _MAX_LEAP:
            raise ImplausibleTime(f"Lamport time {time} is too far ahead of the clock, which is at {self.time}")
        self.time = max(self.time, time + 1)

    def restore(self, time: int) -> None:
        """Continue after the last time of an earlier run."""
        self.time = max(self.time, time + 1)


class LamportRing(Generic[T]):
    """Ring buffer that detects duplicate messages.

    It stores the items of the last `RING_SIZE` Lamport times, and ignores items older than `min_time`.
    """

    def __init__(self) -> None:
        self.clock = LamportClock()
        self.min_time = 0
        self._slots: list[tuple[int, list[T]] | None] = [None] * RING_SIZE

    def add_if_new(self, time: int, item: T) -> bool:
        """Store an item. Return False if it is a duplicate or too old."""
        self.clock.witness(time)
        if time < max(self.min_time, self.clock.time - RING_SIZE):
            return False
        slot = self._slots[time % RING_SIZE]
        if slot is None or slot[0] != time:
            slot = self._slots[time % RING_SIZE] = (time, [])
        items = slot[1]
        if item in items or len(items) >= _MAX_ITEMS_PER_TIME:
            return False
        items.append(item)
        return True

    def slots(self) -> list[tuple[int, list[T]] | None]:
        """Return all items with their times, in the order of the ring."""
        return list(self._slots)
