"""Events, and how they are read from the history in batches of whole revisions."""

from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec

from discovery.features.etcd.api import messages as m
from discovery.features.etcd.api.services.encoding import field_prefix
from discovery.features.etcd.state.pairs import Pair
from discovery.features.etcd.state.store import EtcdStore
from discovery.state.containers.tables import Steps

from .range_index import Group, RangeIndex

_DELETION: Final = m.Event(type=m.Event.DELETE).SerializeToString()
_BATCH_CHANGES: Final = 1000
_BATCH_BYTES: Final = 512 * 1024
"""Size after which a batch takes no further revision. Many gRPC clients reject messages above 4 MiB."""
_WORK_PER_STEP: Final = 64
"""Work in one step. A change counts as 1, and so does each range that has it, or each KiB of its encoding."""
_get_revision: Final = attrgetter("pair.mod_revision")


class EventOptions(NamedTuple):
    """What a watcher wants to receive."""

    puts: bool = True
    deletions: bool = True
    prev_kv: bool = False


class Event(msgspec.Struct, gc=False):
    """One change. All watchers of a batch share its encodings."""

    pair: Pair
    previous: Pair | None
    _encoded: bytes = b""
    _encoded_with_previous: bytes = b""

    def encode(self, prev_kv: bool) -> bytes:
        """Return the event as an element of `WatchResponse.events`."""
        if prev_kv and self.previous:
            self._encoded_with_previous = self._encoded_with_previous or _encode_event(self.pair, self.previous)
            return self._encoded_with_previous
        self._encoded = self._encoded or _encode_event(self.pair, None)
        return self._encoded


def _encode_event(pair: Pair, previous: Pair | None) -> bytes:
    fields = (b"" if pair.version else _DELETION) + field_prefix(m.Event.KV_FIELD_NUMBER, len(pair.encoded)) + pair.encoded
    if previous:
        fields += field_prefix(m.Event.PREV_KV_FIELD_NUMBER, len(previous.encoded)) + previous.encoded
    return field_prefix(m.WatchResponse.EVENTS_FIELD_NUMBER, len(fields)) + fields


class Selection(NamedTuple):
    """Encoded events for one watcher, with the revisions of the first and the last one."""

    encoded: list[bytes]
    first_revision: int
    last_revision: int


class RangeEvents:
    """Events of a batch in one range."""

    def __init__(self, events: list[Event]) -> None:
        self._events = events
        self._selections: dict[tuple[int, EventOptions], Selection] = {}

    def select(self, revision: int, options: EventOptions) -> Steps[Selection]:
        """Return the events from `revision` on. Watchers that want the same events share the result."""
        start = bisect_left(self._events, revision, key=_get_revision)
        selection = self._selections.get((start, options))
        if selection is None:
            selection = self._selections[start, options] = yield from _encode(self._events[start:], options)
        return selection


def _encode(events: list[Event], options: EventOptions) -> Steps[Selection]:
    encoded = []
    first = 0
    last = 0
    work = 0
    for event in events:
        work += 1
        if options.puts if event.pair.version else options.deletions:
            encoded.append(event.encode(options.prev_kv))
            last = event.pair.mod_revision
            first = first or last
            work += len(encoded[-1]) >> 10
        if work >= _WORK_PER_STEP:
            work = 0
            yield
    return Selection(encoded, first, last)


@dataclass(slots=True)
class Batch[T]:
    events: dict[Group[T], list[Event]]
    revision: int
    """Last revision that the batch covers."""

    def __iter__(self) -> Iterator[tuple[T, RangeEvents]]:
        """Yield each watcher with the events in its range. The index may change meanwhile."""
        for group, events in self.events.items():
            shared = RangeEvents(events)
            for watcher in list(group.items):
                yield watcher, shared


def read_batch[T](store: EtcdStore, start: int, index: RangeIndex[T]) -> Steps[Batch[T]]:
    """Read the next events from revision `start` on for the watchers in `index`.

    Raises `EtcdError` if `start` is compacted or the store is replaced before the end.
    """
    batch: Batch[T] = Batch({}, store.revision)
    revision = size = work = 0
    for count, pair in enumerate(store.changes_from(start), 1):
        if pair.mod_revision != revision and (count > _BATCH_CHANGES or size > _BATCH_BYTES):
            batch.revision = revision
            break
        revision = pair.mod_revision
        groups = index.find(pair.key)
        if groups:
            event = Event(pair, store.previous(pair))
            size += len(pair.encoded) + (len(event.previous.encoded) if event.previous else 0)
            for group in groups:
                batch.events.setdefault(group, []).append(event)
        work += 1 + len(groups)
        if work >= _WORK_PER_STEP:
            work = 0
            yield
            store.keyspace.check_retained(start)
    return batch
