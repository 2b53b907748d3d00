"""Instances of one service, and their latest changes. All subscribers of the service share these and their encodings."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from hashlib import blake2b
from itertools import compress
from typing import Final

import msgspec

from discovery.model.errors import DiscoveryError, ViewInvalid
from discovery.model.records import CheckServiceNode
from discovery.state.catalog_tables import Key
from discovery.tasks import OrderedSet, Pauses, in_batches, runtime
from discovery.wire import go_msgpack

HISTORY_CHANGES = 512
_HISTORY_INSTANCES: Final = 4096
_HISTORY_SECONDS: Final = 60.0
"""Maximum age of the changes in a topic's history, which also has limits for the number of changes and of instances.

A subscriber that has lost its server resumes within seconds. Without the limit on age, each topic would grow to megabytes.
"""
_MAX_SAMPLES: Final = 64
"""Maximum number of service names in an update whose visibility is checked without pausing for other tasks."""
_MAX_ENCODINGS: Final = 32
"""Maximum number of encodings that one update caches. Each format and each set of visible instances needs its own."""


class Format(msgspec.Struct, frozen=True, eq=False):
    """Functions that encode updates for one protocol, such as our RPC stream or Consul's gRPC stream."""

    encode_instance: Callable[[CheckServiceNode, bool], bytes]
    """Encodes one instance. The second argument says whether the instance was removed."""
    encode_messages: Callable[[int, Sequence[bytes], bool], list[bytes]]
    """Builds the messages of an update from its index, its encoded instances, and whether it is a full snapshot."""


class Visibility(msgspec.Struct, frozen=True):
    """Test for which instances a subscriber may see. `by_service` is True if `includes` depends only on the service's name."""

    includes: Callable[[CheckServiceNode], bool]
    by_service: bool


class Entry(msgspec.Struct, gc=False):
    """Instance in a topic or an update. `growth` is 1 if the instance is new, 0 if it has changed, and -1 if it was removed."""

    instance: CheckServiceNode
    digest: int = 0
    growth: int = 1
    encodings: dict[Format, bytes] = {}


def create_entry(instance: CheckServiceNode | None) -> Entry | None:
    """Return the entry to publish for an instance, or None if the instance is None because it does not exist."""
    if instance is None:
        return None
    return Entry(instance, int.from_bytes(blake2b(go_msgpack.encode(instance), digest_size=12).digest()))


class Update:
    """Message content for subscribers: either all instances of a service (a snapshot), or only the changed instances.

    After applying it, a subscriber has what an ordinary read at `index` returns. `digest` is the hash of the topic's instances
    after the update, and `former_digest` is their hash before a change.
    """

    def __init__(self, index: int, entries: list[Entry], digest: int, *, former_digest: int | None = None) -> None:
        self.index = index
        self.digest = digest
        self.former_digest = former_digest
        self.is_snapshot = former_digest is None
        self.size = len(entries)
        self.created_at = runtime.monotonic()
        self._entries = entries
        self._messages: dict[tuple[Format, bytes, int], list[bytes]] = {}
        self._encoding = asyncio.Lock()

    @cached_property
    def _samples(self) -> list[CheckServiceNode]:
        """One instance for each distinct service name in this update.

        Names can differ in letter case, and proxies have their own.
        """
        return list({entry.instance.service.service: entry.instance for entry in self._entries}.values())

    async def find_hidden(self, visibility: Visibility | None) -> bytes:
        """Return one byte for each entry: 1 if the subscriber may not see it, and else 0.

        Return empty bytes if all are visible.
        """
        if visibility is None:
            return b""
        if visibility.by_service and len(self._samples) <= _MAX_SAMPLES and all(map(visibility.includes, self._samples)):
            return b""
        hidden = bytearray()
        async for batch in in_batches(self._entries):
            hidden.extend([not visibility.includes(entry.instance) for entry in batch])
        return bytes(hidden) if 1 in hidden else b""

    def count_growth(self, hidden: bytes) -> int:
        """Return by how much this update changes the number of instances that the subscriber may not see."""
        return hidden.count(1) if self.is_snapshot else sum(entry.growth for entry in compress(self._entries, hidden))

    async def encode(self, form: Format, hidden: bytes, lowest_index: int = 0) -> Sequence[bytes]:
        """Encode this update without the `hidden` instances, with an index of at least `lowest_index`. Removals come first."""
        index = max(self.index, lowest_index)
        key = (form, hidden, index)
        if key in self._messages:
            return self._messages[key]
        async with self._encoding:
            if key not in self._messages:
                parts = await self._encode_instances(form, hidden)
                if len(self._messages) == _MAX_ENCODINGS:
                    del self._messages[next(iter(self._messages))]
                self._messages[key] = form.encode_messages(index, parts, self.is_snapshot)
            return self._messages[key]

    async def _encode_instances(self, form: Format, hidden: bytes) -> list[bytes]:
        pauses, parts = Pauses(), []
        for position, entry in enumerate(self._entries):
            if not (hidden and hidden[position]):
                if form not in entry.encodings:
                    entry.encodings[form] = form.encode_instance(entry.instance, entry.growth < 0)
                parts.append(entry.encodings[form])
            await pauses.pause_if_due()
        return parts


class Topic:
    """Published instances of one service at `index`, and their recent changes. `index` is 0 until the first publication."""

    def __init__(self) -> None:
        self.index = 0
        self.entries: dict[Key, Entry] = {}
        self.digest = 0
        """Hash of the instances.

        The index is not enough to identify them, because a restore can reuse it for different instances.
        """
        self.is_filtered = False
        """Whether the servers of another datacenter report hidden instances."""
        self.history: dict[int, Update] = {}
        """Latest changes, oldest first. The key is the index that a subscriber must have for the change to be its next one."""
        self.reads = 0
        """Number of times that the task which updates this topic has called `publish`."""
        self.is_current = False
        """Whether no change of the instances has been noticed since the last call of `publish`."""
        self.subscribers: OrderedSet[asyncio.Event] = OrderedSet()
        """One event for each subscriber. The events are set whenever the topic is updated or fails."""
        self.error: DiscoveryError | None = None
        self._history_size = 0
        self._snapshot: Update | None = None

    def has_changed(self, key: Key, instance: CheckServiceNode | None) -> bool:
        """Return whether an instance differs from its published version. `instance` is None if it does not exist."""
        entry = self.entries.get(key)
        return instance != (None if entry is None else entry.instance)

    def publish(self, index: int, changes: Mapping[Key, Entry | None]) -> None:
        """Publish changed instances at `index`. A value of None removes the instance.

        Raises `ViewInvalid` if there are changes but `index` is not higher than the topic's index.
        """
        if index > self.index:
            self._apply(index, changes)
        elif changes:
            raise ViewInvalid("the instances have changed without a higher index, subscribe again")
        self.reads += 1
        self.is_current = True
        self._notify()

    def _apply(self, index: int, changes: Mapping[Key, Entry | None]) -> None:
        removed, added, former_digest = [], [], self.digest
        for key, entry in changes.items():
            if (old := self.entries.pop(key, None)) is not None:
                self.digest ^= old.digest
                # Subscribers distinguish the spellings of a name, and may be allowed to see only the former one.
                if entry is None or _list_names(old.instance) != _list_names(entry.instance):
                    removed.append(Entry(old.instance, growth=-1))
                else:
                    entry.growth = 0
            if entry is not None:
                self.digest ^= entry.digest
                self.entries[key] = entry
                added.append(entry)
        if self.index:
            self.history[self.index] = update = Update(index, removed + added, self.digest, former_digest=former_digest)
            self._history_size += update.size
            while len(self.history) > HISTORY_CHANGES or self._history_size > max(_HISTORY_INSTANCES, update.size):
                self._drop_oldest_change()
        self.index, self._snapshot = index, None

    def drop_expired_changes(self) -> None:
        """Remove the changes from the history that are too old."""
        while self.history and runtime.monotonic() - next(iter(self.history.values())).created_at > _HISTORY_SECONDS:
            self._drop_oldest_change()

    def _drop_oldest_change(self) -> None:
        self._history_size -= self.history.pop(next(iter(self.history))).size

    def take_snapshot(self) -> Update:
        if self._snapshot is None:
            self._snapshot = Update(self.index, list(self.entries.values()), self.digest)
        return self._snapshot

    def list_changes(self, index: int) -> list[Update]:
        """Return the changes since `index`, as far as the history has them."""
        changes = []
        while update := self.history.get(index):
            changes.append(update)
            index = update.index
        return changes

    def fail(self, error: DiscoveryError) -> None:
        """End all subscriptions with an error."""
        self.error = self.error or error
        self._notify()

    def _notify(self) -> None:
        for subscriber in self.subscribers:
            subscriber.set()


def _list_names(instance: CheckServiceNode) -> tuple[str, str, str]:
    return instance.node.node, instance.service.id, instance.service.service
