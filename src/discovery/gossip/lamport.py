"""Lamport clocks (Lamport, 1978), and buffers of recent messages that detect duplicates."""

from typing import Final

RING_SIZE: Final = 512
_MAX_ITEMS_PER_TIME: Final = 1024


def find_max_time(unix_seconds: float) -> int:
    """Return the highest Lamport time that a member accepts at this time of day.

    Without a limit, one forged message could exhaust the clocks. A fixed limit could be reached too, and a limit for each step
    adds up to times that new members reject. This one is the same for all members, and grows faster than a pool sends messages.
    So a clock at the limit can still advance. The limit stays below 2^63, from which our earlier releases cannot decode a time.
    """
    return (1 << 62) + int(unix_seconds * 1e6)


class LamportClock:
    """Lamport clock. `time` is the next time to be used. Time 0 is never used."""

    def __init__(self) -> None:
        self.time = 1

    def tick(self) -> int:
        """Return the time for a new message of this node."""
        self.time += 1
        return self.time - 1

    def witness(self, time: int) -> None:
        """Advance the clock past a time that another node or an earlier run used."""
        self.time = max(self.time, time + 1)


class LamportRing[T]:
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
