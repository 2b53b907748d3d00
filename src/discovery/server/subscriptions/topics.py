"""Instances of one service, and their latest changes. All subscribers of the service share these and their encodings."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from discovery.model.errors import DiscoveryError
from discovery.model.records import CheckServiceNode
from discovery.state.catalog_tables import Key
from discovery.tasks import Pauses

HISTORY_CHANGES = 512
_HISTORY_INSTANCES: Final = 4096
"""Limits of the history: the number of changes, and that of the instances in them."""
_MAX_ENCODINGS: Final = 32
"""Number of formats and sets of permissions for which one update keeps its messages."""


class ViewInvalid(DiscoveryError):
    """End of a subscription after which the subscriber must drop its instances, and subscribe again without an index."""


class Format(msgspec.Struct, frozen=True, eq=False):
    """Encoding of one protocol."""

    encode_instance: Callable[[CheckServiceNode, bool], bytes]
    """Takes an instance, and whether it was removed."""
    encode_messages: Callable[[int, Sequence[bytes], bool], list[bytes]]
    """Takes the index, the encoded instances, and whether they are a snapshot."""


class Visibility(msgspec.Struct, frozen=True):
    """Instances that a subscriber may see. Subscribers with the same `key` see the same ones."""

    key: str
    includes: Callable[[CheckServiceNode], bool]


class _Entry(msgspec.Struct, gc=False):
    instance: CheckServiceNode
    is_removed: bool = False
    encodings: dict[Format, bytes] = {}


class Update:
    """Snapshot or change. With it, a subscriber has what a direct read with the index `index` returns."""

    def __init__(self, index: int, entries: list[_Entry], *, is_snapshot: bool) -> None:
        self.index = index
        self.is_snapshot = is_snapshot
        self.size = len(entries)
        self._entries = entries
        self._messages: dict[tuple[Format, str], list[bytes]] = {}
        self._encoding = asyncio.Lock()

    async def encode(self, form: Format, visibility: Visibility) -> Sequence[bytes]:
        """Return the messages with the visible instances. Removals come first."""
        key = (form, visibility.key)
        if key in self._messages:
            return self._messages[key]
        async with self._encoding:
            if key not in self._messages:
                parts = await self._encode_instances(form, visibility)
                if len(self._messages) == _MAX_ENCODINGS:
                    del self._messages[next(iter(self._messages))]
                self._messages[key] = form.encode_messages(self.index, parts, self.is_snapshot)
            return self._messages[key]

    async def _encode_instances(self, form: Format, visibility: Visibility) -> list[bytes]:
        pauses, parts = Pauses(), []
        for entry in self._entries:
            if visibility.includes(entry.instance):
                if form not in entry.encodings:
                    entry.encodings[form] = form.encode_instance(entry.instance, entry.is_removed)
                parts.append(entry.encodings[form])
            await pauses.pause_if_due()
        return parts


class Topic:
    """Instances at `index`, which is 0 until a source has published them."""

    def __init__(self) -> None:
        self.index = 0
        self.entries: dict[Key, _Entry] = {}
        self.history: dict[int, Update] = {}
        """Latest changes, oldest first, by the index to which each applies."""
        self.reads = 0
        """Number of times that the source has published."""
        self.is_current = False
        """Whether the source knows of no change since then."""
        self.subscribers: set[asyncio.Event] = set()
        """Events that are set whenever the source publishes or fails."""
        self.error: DiscoveryError | None = None
        self._history_size = 0
        self._snapshot: Update | None = None

    def has_changed(self, key: Key, instance: CheckServiceNode | None) -> bool:
        """Return whether an instance differs from the published one. None: it does not exist."""
        entry = self.entries.get(key)
        return instance != (None if entry is None else entry.instance)

    def publish(self, index: int, changes: Mapping[Key, CheckServiceNode | None]) -> None:
        """Apply the changed instances, where None is a removal. Raises `ViewInvalid` for changes without a higher index."""
        if index > self.index:
            self._apply(index, changes)
        elif changes:
            raise ViewInvalid("the instances have changed without a higher index, subscribe again")
        self.reads += 1
        self.is_current = True
        self._notify()

    def _apply(self, index: int, changes: Mapping[Key, CheckServiceNode | None]) -> None:
        removed, added = [], []
        for key, instance in changes.items():
            old = self.entries.pop(key, None)
            # Subscribers distinguish the spellings of a name, and may be allowed to see only the former one.
            if old is not None and (instance is None or _list_names(old.instance) != _list_names(instance)):
                removed.append(_Entry(old.instance, is_removed=True))
            if instance is not None:
                self.entries[key] = entry = _Entry(instance)
                added.append(entry)
        if self.index:
            self.history[self.index] = update = Update(index, removed + added, is_snapshot=False)
            self._history_size += update.size
            while len(self.history) > HISTORY_CHANGES or self._history_size > max(_HISTORY_INSTANCES, update.size):
                self._history_size -= self.history.pop(next(iter(self.history))).size
        self.index, self._snapshot = index, None

    def take_snapshot(self) -> Update:
        if self._snapshot is None:
            self._snapshot = Update(self.index, list(self.entries.values()), is_snapshot=True)
        return self._snapshot

    def fail(self, error: DiscoveryError) -> None:
        """End all subscriptions with an error."""
        self.error = self.error or error
        self._notify()

    def _notify(self) -> None:
        for subscriber in self.subscribers:
            subscriber.set()


def _list_names(instance: CheckServiceNode) -> tuple[str, str, str]:
    return instance.node.node, instance.service.id, instance.service.service
