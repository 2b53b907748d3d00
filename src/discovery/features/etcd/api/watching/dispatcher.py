"""Delivery of new changes to live watchers, and of the history to lagging watchers."""

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from discovery.features.etcd.state.errors import STATE_REPLACED, EtcdError
from discovery.features.etcd.state.store import EtcdStore
from discovery.state.containers.tables import Steps
from discovery.tasks import OrderedSet, Pauses, run_in_steps

from .events import Batch, EventOptions, Selection, read_batch
from .range_index import RangeIndex

_ALL_EVENTS: Final = EventOptions()


@dataclass(slots=True, eq=False)
class Watcher:
    subscriber: Subscriber
    key: bytes
    range_end: bytes
    next_revision: int
    """Oldest revision that may still be delivered. A live watcher also has everything up to `Dispatcher.revision`."""
    options: EventOptions = _ALL_EVENTS
    id: int = 0
    fragment: bool = False


class Dispatcher:
    """Live watchers of one server. Call `notify` after each change or replacement of the store, and keep `run` running."""

    def __init__(self, get_store: Callable[[], EtcdStore]) -> None:
        self.get_store = get_store
        self.revision = get_store().revision
        """Revision up to which all live watchers have their events."""
        self.live: OrderedSet[Watcher] = OrderedSet()
        self.listeners: OrderedSet[Callable[[], None]] = OrderedSet()
        """Functions that are called when `revision` has grown."""
        self._index: RangeIndex[Watcher] = RangeIndex()
        self._started_revision = self.revision
        """Revision up to which reading may have begun. A watcher that is added now would miss these changes."""
        self._read_revision = self.revision
        self._reading: Steps[None] | None = None
        self._batches: deque[Batch[Watcher] | None] = deque()
        """Batches that wait for delivery. None stands for changes that the history no longer has."""
        self._changed = asyncio.Event()
        self._notified = asyncio.Event()
        self.notify()

    def notify(self) -> None:
        self._notified.set()
        store = self.get_store()
        store.before_compaction = self._read_all
        if store.revision <= self.revision:
            return
        if self.live or self.listeners or self._changed.is_set() or self._reading or self._batches:
            self._changed.set()
        else:
            self.revision = self._read_revision = self._started_revision = store.revision

    async def wait_for_replacement(self, store: EtcdStore) -> None:
        """Wait until a dropped store has a successor. Repeated reads would take the time that is needed to load it."""
        while self.get_store() is store:
            self._notified.clear()
            await self._notified.wait()

    def try_add(self, watcher: Watcher) -> bool:
        """Make a watcher live. Return False if it needs the history first."""
        if watcher.next_revision <= self._started_revision or watcher.next_revision < self.get_store().compact_revision:
            return False
        self.live.add(watcher)
        self._index.add(watcher.key, watcher.range_end, watcher)
        return True

    def discard(self, watcher: Watcher) -> None:
        if watcher in self.live:
            self.live.discard(watcher)
            self._index.remove(watcher.key, watcher.range_end, watcher)

    async def run(self) -> None:
        while True:
            await self._changed.wait()
            await run_in_steps(self._dispatch())
            self._changed.clear()

    def _dispatch(self) -> Steps[None]:
        while self._batches or self._read_revision < self.get_store().revision:
            if not self._batches:
                yield from self._read_next()
                continue
            batch = self._batches.popleft()
            yield from self._suspend_all() if batch is None else self._deliver(batch)
            for listener in list(self.listeners):
                listener()
                yield

    def _read_all(self) -> Steps[None]:
        """Read all new changes. A server may apply writes and their compaction together, which must not end live watchers."""
        while self.live and self._read_revision < self.get_store().revision:
            yield from self._read_next()

    def _read_next(self) -> Steps[None]:
        """Read one batch. `_dispatch` and `_read_all` may run concurrently, and then advance the same generator."""
        reading = self._reading = self._reading or self._read()
        yield from reading

    def _read(self) -> Steps[None]:
        store = self.get_store()
        self._started_revision = store.revision
        try:
            batch = yield from read_batch(store, self._read_revision + 1, self._index)
        except EtcdError:
            self._batches.append(None)
            batch = Batch({}, self._started_revision)
        finally:
            self._reading = None
        self._batches.append(batch)
        self._read_revision = batch.revision

    def _deliver(self, batch: Batch[Watcher]) -> Steps[None]:
        for watcher, events in batch:
            selection = yield from events.select(watcher.next_revision, watcher.options)
            if selection.encoded and watcher in self.live:
                if watcher.subscriber.is_writable:
                    watcher.next_revision = selection.last_revision + 1
                    watcher.subscriber.deliver(watcher, selection, selection.last_revision)
                else:
                    self._suspend(watcher, selection.first_revision)
            yield
        self.revision = batch.revision

    def _suspend_all(self) -> Steps[None]:
        for watcher in list(self.live):
            if watcher in self.live:
                self._suspend(watcher, max(watcher.next_revision, self.revision + 1))
            yield

    def _suspend(self, watcher: Watcher, next_revision: int) -> None:
        self.discard(watcher)
        watcher.next_revision = next_revision
        watcher.subscriber.add(watcher)


class Subscriber(ABC):
    """Receiver of the events of some watchers. It must call `catch_up` while `has_lagging` is set."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self.dispatcher = dispatcher
        self.lagging: dict[Watcher, None] = {}
        self.has_lagging = asyncio.Event()

    @property
    @abstractmethod
    def is_writable(self) -> bool:
        """Whether `deliver` may be called."""

    @abstractmethod
    async def drain(self) -> None:
        """Wait until `is_writable` holds."""

    @abstractmethod
    def deliver(self, watcher: Watcher, selection: Selection, revision: int) -> None:
        """Take events. With them, the watcher has everything up to `revision`."""

    @abstractmethod
    def report_compaction(self, watcher: Watcher, compact_revision: int) -> None:
        """Handle the end of a watcher whose next revision is compacted."""

    def add(self, watcher: Watcher) -> None:
        if not self.dispatcher.try_add(watcher):
            self.lagging[watcher] = None
            self.has_lagging.set()

    def discard(self, watcher: Watcher) -> None:
        self.lagging.pop(watcher, None)
        self.dispatcher.discard(watcher)

    async def catch_up(self) -> None:
        """Replay the history until no watcher lags. One pass serves all watchers that lag at its start."""
        pauses = Pauses()
        while self.lagging:
            watchers = list(self.lagging)
            position = await self._replay(watchers, pauses)
            for watcher in watchers:
                watcher.next_revision = max(watcher.next_revision, position)
                await self._settle(watcher)
                await pauses.pause_if_due()
        self.has_lagging.clear()

    async def _settle(self, watcher: Watcher) -> None:
        """End the lag of a watcher if it has caught up, or if it never can."""
        if watcher not in self.lagging:
            return
        compact_revision = self.dispatcher.get_store().compact_revision
        if watcher.next_revision < compact_revision:
            del self.lagging[watcher]
            self.report_compaction(watcher, compact_revision)
            await self.drain()
        elif self.dispatcher.try_add(watcher):
            del self.lagging[watcher]

    async def _replay(self, watchers: list[Watcher], pauses: Pauses) -> int:
        """Deliver the history, at least up to the current revision unless it is compacted. Return the next revision."""
        get_store = self.dispatcher.get_store
        index: RangeIndex[Watcher] = RangeIndex()
        for watcher in watchers:
            index.add(watcher.key, watcher.range_end, watcher)
            await pauses.pause_if_due()
        position = min(watcher.next_revision for watcher in watchers)
        end = get_store().revision
        while position <= end and self.lagging:
            await pauses.pause_if_due()
            await self.drain()
            store = get_store()
            try:
                batch = await run_in_steps(read_batch(store, position, index))
            except EtcdError as error:
                if error.failure == STATE_REPLACED:
                    await self.dispatcher.wait_for_replacement(store)
                break  # `_settle` ends the watchers that need a compacted revision. The others get a new pass.
            await self._deliver_batch(batch, pauses)
            position = batch.revision + 1
        return position

    async def _deliver_batch(self, batch: Batch[Watcher], pauses: Pauses) -> None:
        for watcher, events in batch:
            await pauses.pause_if_due()
            await self.drain()
            selection = await run_in_steps(events.select(watcher.next_revision, watcher.options))
            if selection.encoded and watcher in self.lagging:
                self.deliver(watcher, selection, batch.revision)
