"""Heartbeat rounds, which confirm that this server is still the leader (dissertation, 6.4).

A server that replies to a round knows no newer leader at that time, and does not elect one for a while. Once a majority has
replied, no other server was leader when the round was sent. Reads that arrived before the round may therefore return the
state committed by then, and the leader's lease starts at that time.
"""

import math
from collections import deque
from collections.abc import Iterator


class HeartbeatRounds:
    """Heartbeat rounds of one leader, numbered from 1, and the reads that wait for them."""

    def __init__(self) -> None:
        self.last = 0
        """Number of the newest round."""
        self.lease_start = -math.inf
        """Time when the newest confirmed round was sent."""
        self._sent: deque[tuple[int, float]] = deque()
        self._waiting: list[int] = []
        self._reads: deque[tuple[int, int, list[int]]] = deque()
        self._released: list[tuple[int, int]] = []

    def begin(self, now: float) -> int:
        self.last += 1
        self._sent.append((self.last, now))
        return self.last

    def add_read(self, token: int) -> None:
        """Add a read that must wait for a round sent from now on."""
        self._waiting.append(token)

    def has_waiting_reads(self) -> bool:
        return bool(self._waiting)

    def has_reads_to_process(self) -> bool:
        """Return whether reads wait for a new round, or are confirmed but not returned yet."""
        return bool(self._waiting or self._released)

    def attach_reads(self, committed: int) -> None:
        """Assign the waiting reads to the newest round, which was just sent. They must see the state at index `committed`."""
        self._reads.append((self.last, committed, self._waiting))
        self._waiting = []

    def confirm(self, number: int) -> None:
        """Record that a majority has replied to round `number`. This confirms all earlier rounds too."""
        while self._sent and self._sent[0][0] <= number:
            self.lease_start = self._sent.popleft()[1]
        while self._reads and self._reads[0][0] <= number:
            _, index, tokens = self._reads.popleft()
            self._released += [(token, index) for token in tokens]

    def take_released(self) -> list[tuple[int, int]]:
        """Return (token, index) of the confirmed reads. Each may return its result when `index` is applied."""
        released = self._released
        self._released = []
        return released

    def unconfirmed_reads(self) -> Iterator[int]:
        """Yield the tokens of all unconfirmed reads, which fail when leadership is lost."""
        for _, _, tokens in self._reads:
            yield from tokens
        yield from self._waiting
