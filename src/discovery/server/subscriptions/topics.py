"""Topics: the instances of one service and their latest changes, which all subscribers of that service share.

A subscriber receives *updates*. An update is either a *snapshot* with all instances, or a *change* with only the instances that
were added, changed or removed. Each instance is encoded once for each protocol, however many subscribers receive it.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from hashlib import blake2b
from itertools import compress
from typing import Final

import msgspec

from discovery.acl.authorizer import Authorizer
from discovery.acl.check_secrets import list_secret_checks, may_write_check, protect_row
from discovery.base.errors import DiscoveryError, ViewInvalid
from discovery.model.records import CheckServiceNode, HealthCheck
from discovery.state.catalog.tables import Key
from discovery.tasks import OrderedSet, Pauses, get_scheduler, in_batches, runtime
from discovery.wire import go_msgpack

HISTORY_CHANGES = 512
_HISTORY_INSTANCES: Final = 4096
_HISTORY_SECONDS: Final = 60.0
"""Maximum seconds for which a topic keeps a change, so that a subscriber that has lost its server can resume.

Such a subscriber returns within seconds. With only the limits on the number of changes and instances, the history of each topic
would grow to megabytes.
"""
_MAX_DELAY_SECONDS: Final = 2.0
"""Maximum time for which a change waits until the previous update has been sent."""
_PAUSE_FACTOR: Final = 3
_MAX_SAMPLES: Final = 64
"""Maximum number of distinct service names in an update for which permissions are checked once per name, without a pause.

An update with more names is checked instance by instance, with pauses for other tasks.
"""
_MAX_ENCODINGS: Final = 32
"""Maximum number of encoded versions that one update caches.

Subscribers need different versions if they use different protocols, or if their tokens may see different instances.
"""


class Format(msgspec.Struct, frozen=True):
    """Functions that encode updates for one protocol, such as our RPC stream or Consul's gRPC stream."""

    encode_instance: Callable[[CheckServiceNode, bool], bytes]
    """Encodes one instance. The second argument says whether the instance was removed."""
    encode_messages: Callable[[int, Sequence[bytes], bool], list[bytes]]
    """Builds the messages of an update from its index, its encoded instances, and whether it is a full snapshot."""


class Visibility(msgspec.Struct, frozen=True):
    """Permissions of a subscriber: `includes` returns whether the subscriber may see an instance.

    `by_service` is True if the result depends only on the name of the instance's service, and not on its node.
    """

    includes: Callable[[CheckServiceNode], bool]
    by_service: bool


class Entry(msgspec.Struct, gc=False):
    """One service instance in a topic or an update, with its hash (`digest`) and its cached encodings.

    `growth` is the effect on the number of instances: 1 if the instance is new, 0 if it has changed, and -1 if it was removed.
    """

    instance: CheckServiceNode
    digest: int = 0
    growth: int = 1
    encodings: dict[Format, bytes] = {}


def create_entry(instance: CheckServiceNode | None) -> Entry | None:
    """Wrap an instance in an `Entry` with its hash. Return None if `instance` is None, which stands for a removed instance."""
    if instance is None:
        return None
    return Entry(instance, int.from_bytes(blake2b(go_msgpack.encode(instance), digest_size=12).digest()))


class Update:
    """Data that is sent to subscribers: either all instances of a service (a snapshot), or only the changed instances.

    After applying the update, a subscriber has what an ordinary read at `index` returns. `digest` is the hash of all the
    service's instances after the update. `former_digest` is their hash before the update, or None for a snapshot.
    """

    def __init__(self, index: int, entries: list[Entry], digest: int, *, former_digest: int | None = None) -> None:
        self.index = index
        self.digest = digest
        self.former_digest = former_digest
        self.is_snapshot = former_digest is None
        self.size = len(entries)
        self.created_at = runtime.monotonic()
        self._entries = entries
        self._messages: dict[tuple[Format, bytes, bytes, int], list[bytes]] = {}
        self._secret_checks: list[HealthCheck] | None = None
        self._encoding = asyncio.Lock()

    @cached_property
    def _samples(self) -> list[CheckServiceNode]:
        """One instance for each distinct service name in this update, so that permissions can be checked once per name.

        An update can have several names, because instances may spell the name in different letter case, and because a proxy has a
        service name of its own.
        """
        return list({entry.instance.service.service: entry.instance for entry in self._entries}.values())

    @property
    def has_secrets(self) -> bool:
        """Whether an instance has a check with credentials. Valid after `list_secret_checks`, or `encode` with an authorizer."""
        return bool(self._secret_checks)

    async def list_secret_checks(self) -> list[HealthCheck]:
        """Return the checks with credentials, which subscribers get in different forms."""
        if self._secret_checks is None:
            batches = ([entry.instance for entry in batch] async for batch in in_batches(self._entries))
            self._secret_checks = [check async for batch in batches for check in list_secret_checks(batch)]
        return self._secret_checks

    async def find_hidden(self, visibility: Visibility | None) -> bytes:
        """Return a mask of the instances that a subscriber may not see: one byte for each entry, 1 if hidden and 0 if visible.

        Return empty bytes if all instances are visible.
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
        """Return how many hidden instances this update adds, minus those that it removes. For a snapshot, count all hidden ones.

        `hidden` is the mask from `find_hidden`, which marks the instances that a subscriber may not see.
        """
        return hidden.count(1) if self.is_snapshot else sum(entry.growth for entry in compress(self._entries, hidden))

    async def encode(self, form: Format, hidden: bytes, lowest_index: int, authorizer: Authorizer | None) -> Sequence[bytes]:
        """Return the encoded messages of this update, without the instances that the mask `hidden` marks.

        Removed instances come first. The messages have the index of the update, or `lowest_index` if that is higher.
        `authorizer` decides which credentials they have. It is None if another datacenter has decided that.
        """
        index = max(self.index, lowest_index)
        masked = b""
        if authorizer is not None and self._secret_checks != [] and (checks := await self.list_secret_checks()):
            masked = bytes([not may_write_check(authorizer, check) async for batch in in_batches(checks) for check in batch])
        key = (form, hidden, masked, index)
        if key in self._messages:
            return self._messages[key]
        async with self._encoding:
            if key not in self._messages:
                parts = await self._encode_instances(form, hidden, authorizer if 1 in masked else None)
                if len(self._messages) == _MAX_ENCODINGS:
                    del self._messages[next(iter(self._messages))]
                self._messages[key] = form.encode_messages(index, parts, self.is_snapshot)
            return self._messages[key]

    async def _encode_instances(self, form: Format, hidden: bytes, authorizer: Authorizer | None) -> list[bytes]:
        pauses = Pauses()
        parts = []
        for position, entry in enumerate(self._entries):
            if not (hidden and hidden[position]):
                if authorizer is not None and (shown := protect_row(authorizer, entry.instance)) is not entry.instance:
                    parts.append(form.encode_instance(shown, entry.growth < 0))
                else:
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

        The index does not identify the instances: after a restore, the same index can occur again with different instances.
        """
        self.is_filtered = False
        """Whether the last reply from another datacenter had `results_filtered_by_acls` set. False for a local service."""
        self.history: dict[int, Update] = {}
        """Latest changes, oldest first. The key is the topic's index before the change.

        So a subscriber that has reached index `i` finds its next change in `history[i]`.
        """
        self.reads = 0
        """Number of calls of `publish` so far. A new subscriber to an outdated topic waits until this number rises."""
        self.is_current = False
        """Whether the published instances are up to date. False from a change in the store until the next call of `publish`."""
        self.subscribers: OrderedSet[asyncio.Event] = OrderedSet()
        """One event for each subscriber. The events are set whenever the topic is updated or fails."""
        self.error: DiscoveryError | None = None
        self._history_size = 0
        self._snapshot: Update | None = None
        self._queued = 0
        self._is_served = asyncio.Event()
        self._is_served.set()

    async def wait_for_turn(self) -> None:
        """Wait in the scheduler as a subscriber that has an update to send."""
        self._queued += 1
        self._is_served.clear()
        try:
            await get_scheduler().wait()
        finally:
            self._queued -= 1
            if not self._queued:
                self._is_served.set()

    async def wait_for_subscribers(self) -> None:
        """Wait until the subscribers of the last update have had their turn, and then `_PAUSE_FACTOR` times as long.

        Each update costs time for each subscriber. So a busy server combines more changes into one update, and a service that
        changes all the time gets a quarter of the event loop. A subscriber that does not read is not waited for.
        """
        started = runtime.monotonic()
        await asyncio.sleep(0)
        if self._queued:
            with suppress(TimeoutError):
                async with asyncio.timeout(_MAX_DELAY_SECONDS):
                    await self._is_served.wait()
                    await asyncio.sleep(_PAUSE_FACTOR * (runtime.monotonic() - started))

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
        removed = []
        added = []
        former_digest = self.digest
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
        self.index = index
        self._snapshot = None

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
