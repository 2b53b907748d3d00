"""Queue of gossip messages that are transmitted a limited number of times, as in memberlist.

Messages with the fewest transmissions come first; among these the larger, then the newer ones. SWIM names its messages after
the node they are about, and a newer message replaces an older one of the same name. Serf's messages have no name.
"""

from bisect import bisect_left, insort
from collections.abc import Callable
from operator import attrgetter
from typing import Final

import msgspec

_GET_RANK: Final = attrgetter("transmissions", "_negative_size")


class _Entry(msgspec.Struct, order=True):
    transmissions: int
    _negative_size: int
    _negative_sequence: int
    """Negated sequence number, so that newer messages sort first. It is unique, so sorting never compares the fields below."""
    message: bytes
    name: str | None
    on_finished: Callable[[float], None] | None


class BroadcastQueue:
    """Broadcast queue of one protocol layer.

    `get_transmit_limit` returns how often each message is sent. Above `capacity`, the queue drops the message with the most
    transmissions. `on_added` is called with the current time for each new message.
    """

    def __init__(
        self, get_transmit_limit: Callable[[], int], on_added: Callable[[float], None] = lambda _: None, capacity: int = 4096
    ) -> None:
        self._get_transmit_limit = get_transmit_limit
        self._on_added = on_added
        self._capacity = capacity
        self._queue: list[_Entry] = []
        self._named: dict[str, _Entry] = {}
        self._sequence = 0

    def __len__(self) -> int:
        return len(self._queue)

    def __contains__(self, name: str) -> bool:
        """Return whether a message of this name is still queued."""
        return name in self._named

    def add(
        self, message: bytes, now: float, *, name: str | None = None, on_finished: Callable[[float], None] | None = None
    ) -> None:
        """Queue a message. `on_finished` is called when it was sent often enough, was replaced or was dropped."""
        self._sequence += 1
        entry = _Entry(0, -len(message), -self._sequence, message, name, on_finished)
        if name is not None:
            self._replace(name, entry, now)
        insort(self._queue, entry)
        self._on_added(now)
        if len(self._queue) > self._capacity:
            self._drop(self._queue[-1], now)

    def take(self, available: int, overhead: int, now: float) -> list[bytes]:
        """Return messages for one packet.

        Together they fit into `available` bytes, counting `overhead` extra bytes for each.
        """
        queue = self._queue
        taken: list[_Entry] = []
        position = 0
        while position < len(queue):
            entry = queue[position]
            cost = len(entry.message) + overhead
            if cost <= available:
                taken.append(queue.pop(position))
                available -= cost
            else:
                # The queue may have thousands of messages. Skip those with as many transmissions that are too large as well.
                position = bisect_left(queue, (entry.transmissions, overhead - available), position, key=_GET_RANK)
        if taken:
            self._requeue(taken, now)
        return [entry.message for entry in taken]

    def _requeue(self, taken: list[_Entry], now: float) -> None:
        limit = self._get_transmit_limit()
        for entry in taken:
            entry.transmissions += 1
            if entry.transmissions < limit:
                insort(self._queue, entry)
            else:
                self._finish(entry, now)

    def _replace(self, name: str, entry: _Entry, now: float) -> None:
        older = self._named.get(name)
        if older is not None:
            self._drop(older, now)
        self._named[name] = entry

    def _drop(self, entry: _Entry, now: float) -> None:
        position = bisect_left(self._queue, entry)
        # The entry is not in the queue if `on_finished` of another message in the same packet replaces it.
        if position < len(self._queue) and self._queue[position] is entry:
            del self._queue[position]
        self._finish(entry, now)

    def _finish(self, entry: _Entry, now: float) -> None:
        if entry.name is not None and self._named.get(entry.name) is entry:
            del self._named[entry.name]
        if entry.on_finished is not None:
            entry.on_finished(now)
