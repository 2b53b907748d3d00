"""Channels of `LISTEN`, and the payloads of their notifications."""

import threading
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from ..errors import SqlError, State
from .definitions import encode_json
from .records import Change
from .stream import Batch

CATALOG_KINDS: Final[tuple[str, ...]] = ("node", "service", "check")
KEY_KINDS: Final[tuple[str, ...]] = ("key",)

_KEY_CHANNEL: Final = "kv:"
_RESET: Final = '{"Reset":true}'


class Channel(NamedTuple):
    kind: str
    prefix: str = ""


def parse_channel(name: str) -> Channel:
    """Return the changes that a channel selects. Raises `SqlError`."""
    if name.startswith(_KEY_CHANNEL):
        return Channel("key", name.removeprefix(_KEY_CHANNEL))
    if name in ("nodes", "services", "checks"):
        return Channel(name.removesuffix("s"))
    hint = 'The channels are nodes, services, checks and "kv:PREFIX".'
    raise SqlError(State.UNDEFINED_OBJECT, f'channel "{name}" does not exist', hint)


class Listeners:
    """Callbacks of all connections of one token. Any thread may use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._listeners: dict[object, tuple[Channel, Callable[[str], None]]] = {}

    def add(self, channel: Channel, callback: Callable[[str], None]) -> Callable[[], None]:
        """Add a callback, and return the function that removes it."""
        handle = object()

        def remove() -> None:
            with self._lock:
                self._listeners.pop(handle, None)

        with self._lock:
            self._listeners[handle] = channel, callback
        return remove

    def has_any(self, kinds: Collection[str]) -> bool:
        return bool(self._select(kinds))

    def has_any_under(self, prefix: str) -> bool:
        """Return whether a channel has keys with this prefix."""
        return bool(self._select(KEY_KINDS, prefix))

    def notify(self, kinds: Collection[str], batch: Batch, prefix: str = "") -> None:
        """Pass on a batch of the stream that has the events of `kinds`, and the keys under `prefix`."""
        listeners = self._select(kinds, prefix)
        if batch.is_reset:
            for _, callback in listeners:
                callback(_RESET)
        for change in batch.changes if listeners else ():
            payload = encode_json(Change(change.index, change.kind, change.key, change.node_name, change.id, change.deleted))
            for channel, callback in listeners:
                if channel.kind == change.kind and change.key.startswith(channel.prefix):
                    callback(payload)

    def _select(self, kinds: Collection[str], prefix: str = "") -> list[tuple[Channel, Callable[[str], None]]]:
        with self._lock:
            return [
                (channel, callback)
                for channel, callback in self._listeners.values()
                if channel.kind in kinds and (channel.prefix.startswith(prefix) or prefix.startswith(channel.prefix))
            ]
