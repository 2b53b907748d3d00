"""Channels that a session listens to."""

from collections.abc import Callable
from functools import partial
from typing import Final

from ..errors import SqlError, State
from ..tables import Instance

MAX_CHANNELS: Final = 1000


class Channels:
    """`LISTEN` and `UNLISTEN` take effect when their transaction commits."""

    def __init__(self, deliver: Callable[[str, str], None]) -> None:
        """Listen to none. `deliver` receives the channel and the payload of each notification, in any thread."""
        self._deliver = deliver
        self._committed: frozenset[str] = frozenset()
        self._pending: frozenset[str] = frozenset()
        self._subscriptions: dict[str, Callable[[], None]] = {}

    @property
    def is_listening(self) -> bool:
        return bool(self._committed)

    def listen(self, instance: Instance, channel: str) -> None:
        """Subscribe at once, so that an unknown channel fails here and not at the commit. Raises `SqlError`."""
        if channel not in self._subscriptions:
            if len(self._subscriptions) >= MAX_CHANNELS:
                raise SqlError(State.PROGRAM_LIMIT_EXCEEDED, f"a session can listen to at most {MAX_CHANNELS} channels")
            self._subscriptions[channel] = instance.listen(channel, partial(self._add, channel))
        self._pending |= {channel}

    def unlisten(self, channel: str | None) -> None:
        """Stop listening to a channel, or to all if it is None."""
        self._pending = frozenset() if channel is None else self._pending - {channel}

    def save(self) -> Callable[[], None]:
        """Return a function that undoes the later changes of this transaction."""
        pending = self._pending

        def restore() -> None:
            self._pending = pending

        return restore

    def commit(self) -> None:
        self._committed = self._pending
        self.rollback()

    def rollback(self) -> None:
        self._pending = self._committed
        for channel in self._subscriptions.keys() - self._committed:
            self._subscriptions.pop(channel)()

    def _add(self, channel: str, payload: str) -> None:
        if channel in self._committed:
            self._deliver(channel, payload)
