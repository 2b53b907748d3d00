"""Feed of the latest changes of keys, nodes, services and checks, for clients that subscribe to many of them.

The feed records which items changed, not their content. A client gets the current content of each item once, at the index of its
last change. If the feed no longer has all changes that a client missed, the result is marked as incomplete.

The latest transitions of the catalog are stored separately with their content, so that frequent changes do not displace them.
Changes of health are also stored by check, so that neither registrations nor a flapping check displace them.
`key_versions.py` has the latest versions of keys with their content.
Of configuration entries, intentions and the objects of ACLs it has only the names.
"""

from bisect import bisect_right
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, product, takewhile
from typing import Any, Final

import msgspec

from discovery.model.authors import Author
from discovery.model.identifiers import fold
from discovery.model.query import Topic
from discovery.model.records import PASSING, HealthCheck, Node, NodeService
from discovery.model.requests import Change, ChangesRequest
from discovery.model.virtual_ips import without_virtual_ips

from .catalog import CHECKS, NODES, SERVICES, Catalog
from .catalog_tables import Key, with_status_time
from .key_versions import KeyVersions
from .kv import KVStore
from .services import destination_id
from .tables import NamedObject, Steps
from .watches import PREFIX

CAPACITY: Final = 16_384
"""Number of changes in the feed."""
BATCH_SIZE: Final = 1_000
"""Approximate number of changes in one response. The changes of one command are never split."""
MAX_CHANGED_CHECKS: Final = 2_048
MAX_CHANGES_PER_CHECK: Final = 8

_MAX_TRANSITIONS: Final = 8_192
_MAX_OBJECT_CHANGES: Final = 8_192
_STEP_MASK: Final = 0x3FF

OBJECTS: Final = ("named-objects",)
"""Topic that fires with each `ObjectChange`."""

KEY: Final = "key"
NODE: Final = "node"
SERVICE: Final = "service"
CHECK: Final = "check"
KINDS: Final = (KEY, NODE, SERVICE, CHECK)

ItemKey = tuple[str, ...]
"""Identity of a changed item: (KEY, key), (NODE, node), or (SERVICE or CHECK, node, id). All but keys are folded."""


class ChangeRecord(msgspec.Struct, frozen=True, gc=False):
    """Change of an item. `services` has the service names of an instance or check before and after the change.

    `service_ids` has the same for a check by ID. `former_node` is the name that a changed node had, as it was spelled.
    `destination_ids` has the instances that a proxy serves before and after the change.
    """

    index: int
    item: ItemKey
    services: tuple[str, ...] = ()
    service_ids: tuple[str, ...] = ()
    former_node: str = ""
    destination_ids: tuple[str, ...] = ()


_Row = Node | NodeService | HealthCheck | None


class Transition(msgspec.Struct, frozen=True, gc=False):
    """Change of a node, of an instance, or of the existence, the status or the service of a check."""

    index: int
    time: str
    node: str
    old: _Row
    new: _Row
    author: Author | None = None
    """Set for checks only."""


class ObjectChange(msgspec.Struct, frozen=True, gc=False):
    """Change of an object in a table with `list_objects`."""

    index: int
    time: str
    object: NamedObject
    existed: bool
    exists: bool
    author: Author | None


class HealthChanges(msgspec.Struct, frozen=True, gc=False):
    """Latest changes of the status of one check, newest first. `owner` is the node or the instance that has the check."""

    owner: Node | NodeService
    transitions: tuple[Transition, ...]


_KeyRecord = tuple[int, str]
"""State index and key. This is the most frequent kind of change, so it uses the smallest type."""


class ChangeBatch(msgspec.Struct, frozen=True):
    """Changes in order. `index` is the index for the next request; `complete` is false if earlier changes are missing."""

    changes: list[Change]
    index: int
    complete: bool


class Restore(msgspec.Struct, frozen=True):
    """Restore of a snapshot by an operator."""

    unix_seconds: float
    is_partial: bool


class ChangeFeed:
    """Latest changes after `index`. The feed is not replicated: it is empty after a start or a restore."""

    def __init__(self, index: int) -> None:
        self._records: deque[ChangeRecord | _KeyRecord] = deque(maxlen=CAPACITY)
        self._complete_after = self._transitions_after = self.started_at = index
        self.transitions: deque[Transition] = deque(maxlen=_MAX_TRANSITIONS)
        self.versions = KeyVersions(index)
        self.health: OrderedDict[Key, HealthChanges] = OrderedDict()
        """Changes by check. The last one has changed last."""
        self.time = ""
        """Time (RFC 3339) for the next commands that have none of their own. The server sets it. Empty: it is not known."""
        self._key_times: deque[tuple[int, str]] = deque(maxlen=CAPACITY)
        """Times at which keys changed, each with the index of the first change."""
        self._objects: deque[ObjectChange] = deque(maxlen=_MAX_OBJECT_CHANGES)
        self._objects_after = index
        self._transfers: dict[str, int] = {}
        """Index of the last transfer of keys from or to another store, by their prefix."""
        self.restore: Restore | None = None
        """The restore with which the feed begins."""

    def reset(self, index: int, restore: Restore | None = None) -> None:
        """Drop all changes, because the state was replaced."""
        self.restore = restore
        self._records.clear()
        self.transitions.clear()
        self.versions.reset(index)
        self.health.clear()
        self._key_times.clear()
        self._objects_after = index
        self._objects.clear()
        self._transfers.clear()
        self._complete_after = self._transitions_after = self.started_at = index

    def add_keys(self, indexes: Sequence[int], keys: Sequence[str], start: int = 0) -> None:
        """Add the changed keys from position `start` on. `indexes` has the state index of each change, in ascending order."""
        if not self._key_times or self._key_times[-1][1] != self.time:
            self._key_times.append((indexes[start], self.time))
        count = len(self._records)
        dropped = count + len(keys) - start - CAPACITY
        if dropped > 0:
            is_old = dropped <= count
            self._complete_after = _index(self._records[dropped - 1]) if is_old else indexes[start + dropped - 1 - count]
        # A deleted tree may have a million keys, and only the last ones remain.
        start = max(start, len(keys) - CAPACITY)
        self._records.extend(zip(indexes[start:], keys[start:], strict=True))

    def add_objects(self, index: int, journal: Sequence[tuple[Any, Any, Any]], author: Author | None) -> Steps[bool]:
        """Add the changes of named objects by the command at `index`, and return whether there are any."""
        before: dict[object, tuple[NamedObject, object]] = {}
        after: dict[object, tuple[NamedObject, object]] = {}
        seen = set()
        for position, (table, key, old) in enumerate(journal):
            if position & _STEP_MASK == _STEP_MASK:
                yield
            if getattr(table, "list_objects", None) and (table, key) not in seen:
                seen.add((table, key))
                for objects, row in ((before, old), (after, table.rows.get(key))):
                    objects.update((each[0][:2], each) for each in (table.list_objects(key, row) if row else ()))
        for position, (identity, (name, _)) in enumerate((before | after).items()):
            if position & _STEP_MASK == _STEP_MASK:
                yield
            if before.get(identity) != after.get(identity):
                if len(self._objects) == _MAX_OBJECT_CHANGES:
                    self._objects_after = self._objects[0].index
                self._objects.append(ObjectChange(index, self.time, name, identity in before, identity in after, author))
        return bool(seen)

    def list_objects_after(self, index: int) -> list[ObjectChange] | None:
        """Return the changes of named objects after `index`, oldest first, or None if the feed no longer has all."""
        if index < self._objects_after:
            return None
        return list(takewhile(lambda change: change.index > index, reversed(self._objects)))[::-1]

    def add_transfer(self, index: int, prefix: str) -> None:
        """Record that keys under `prefix` have come from another store or gone to one, and drop their earlier changes."""
        self._transfers[prefix] = index
        self.versions.add_transfer(index, prefix)
        kept = [each for each in self._records if type(each) is not tuple or each[0] > index or not each[1].startswith(prefix)]
        self._records = deque(kept, maxlen=CAPACITY)

    def has_transfer_after(self, index: int, prefix: str) -> bool:
        """Return whether changes under `prefix` after `index` may be missing because of a transfer."""
        transfers = (each for each, transferred_at in self._transfers.items() if transferred_at > index)
        return any(each.startswith(prefix) or prefix.startswith(each) for each in transfers)

    def add_rows(
        self, index: int, time: str, journal: Sequence[tuple[Any, Any, Any]], catalog: Catalog, author: Author | None
    ) -> Steps[None]:
        """Add the catalog changes of the command at `index`. `time` and `journal` are those of `Changes`."""
        time = time or self.time
        former_nodes: dict[str, Node] | None = None
        for position, (table, key, old) in enumerate(journal):
            if position & _STEP_MASK == _STEP_MASK:
                yield
            if table is catalog.services:
                new, node = table.rows.get(key), catalog.nodes.rows.get(key[0])
                if node is None:
                    former_nodes = former_nodes or (yield from _find_former_nodes(journal, catalog))
                    node = former_nodes.get(key[0])
                self._add(ChangeRecord(index, (SERVICE, *key), _service_names(old, new), destination_ids=_destinations(old, new)))
                if node and (old or new):
                    self._add_transition(Transition(index, time, node.node, old, new))
            elif table is catalog.checks:
                self._add_check(index, time, key, old, catalog, author)
            elif table is catalog.nodes:
                node = table.rows.get(key)
                self._add(ChangeRecord(index, (NODE, key), former_node=old.node if old else ""))
                if old or node:
                    self._add_transition(Transition(index, time, (node or old).node, old, node))

    def _add_check(
        self, index: int, time: str, key: Key, old: HealthCheck | None, catalog: Catalog, author: Author | None
    ) -> None:
        new = catalog.checks.rows.get(key)
        first, last = old or new, new or old
        service_ids = (first.service_id, last.service_id) if first and last else ()
        self._add(ChangeRecord(index, (CHECK, *key), _service_names(old, new), service_ids))
        if not last or _summarize(old) == _summarize(new):
            return
        transition = Transition(index, time, last.node, old, new, author)
        self._add_transition(transition)
        if changes_status(transition):
            instance_key = (key[0], fold(last.service_id))
            owner = catalog.services.rows.get(instance_key) if last.service_id else catalog.nodes.rows.get(key[0])
            # A check that comes or goes with its owner is a part of that registration.
            if owner is not None and (old is not None or owner.create_index != index):
                self._add_health_change(key, owner, transition)

    def _add_health_change(self, key: Key, owner: Node | NodeService, transition: Transition) -> None:
        earlier = self.health.pop(key).transitions if key in self.health else ()
        self.health[key] = HealthChanges(owner, (transition, *earlier)[:MAX_CHANGES_PER_CHECK])
        if len(self.health) > MAX_CHANGED_CHECKS:
            self.health.popitem(last=False)

    def _add_transition(self, transition: Transition) -> None:
        if len(self.transitions) == self.transitions.maxlen:
            self._transitions_after = self.transitions[0].index
        self.transitions.append(transition)

    def has_transitions_after(self, index: int) -> bool:
        """Return whether the feed still has all transitions after `index`."""
        return index >= self._transitions_after

    def list_transitions_after(self, index: int) -> list[Transition]:
        """Return the present transitions after `index`, oldest first."""
        return list(takewhile(lambda transition: transition.index > index, reversed(self.transitions)))[::-1]

    def _add(self, record: ChangeRecord) -> None:
        if len(self._records) == CAPACITY:
            self._complete_after = _index(self._records[0])
        self._records.append(record)

    def changes_after(self, index: int, request: ChangesRequest) -> tuple[list[ChangeRecord], bool]:
        """Return the changes after `index` that match `request`, and whether the feed has all of them.

        Each item occurs once, with its last change, in ascending order of the indexes.
        """
        item_filter = _Filter(request)
        last_changes: dict[ItemKey, ChangeRecord] = {}
        for record in _take_after(index, reversed(self._records)):
            if record.item not in last_changes and item_filter.matches(record) and not 0 < request.max_index < record.index:
                last_changes[record.item] = record
        return _first_batch([*reversed(last_changes.values())]), self.is_complete_after(index)

    def list_former_names(self, index: int, changes: Sequence[Change]) -> list[Change]:
        """Return a deletion under each of its names for each object of `changes` that has had several after `index`."""
        changes = [change for change in changes if change.kind != KEY]
        nodes: defaultdict[str, set[str]] = defaultdict(set)
        services: defaultdict[ItemKey, set[str]] = defaultdict(set)
        for record in _take_after(index, reversed(self._records)) if changes else ():
            if record.former_node:
                nodes[record.item[1]].add(record.former_node)
            elif record.services:
                services[record.item].update(record.services)
        deletions = []
        for change in changes:
            node_key = fold(change.node_name)
            service_names = services.get((change.kind, node_key, fold(change.id)), ("",))
            names = set(product((change.node_name, *nodes.get(node_key, ())), service_names))
            deletions += [
                Change(index=change.index, kind=change.kind, node_name=node, id=change.id, service_name=service, deleted=True)
                for node, service in (sorted(names) if len(names) > 1 else ())
            ]
        return deletions

    def is_complete_after(self, index: int) -> bool:
        return index >= self._complete_after

    def iterate_after(self, index: int) -> Iterator[ChangeRecord]:
        """Iterate over the present changes after `index`, newest first. The feed may change meanwhile."""
        return _take_after(index, self._list_after(index))

    def list_keys_after(self, index: int) -> list[_KeyRecord]:
        """Return the index and the key of each change of a key after `index`, newest first."""
        return [record for record in self._list_after(index) if type(record) is tuple] if self._key_times else []

    def _list_after(self, index: int) -> list[ChangeRecord | _KeyRecord]:
        count = len(self._records) - bisect_right(self._records, index, key=_index)
        return list(islice(reversed(self._records), count))

    def list_key_times(self) -> list[tuple[int, str]]:
        """Return the times at which keys changed, oldest first, each with the index of its first change."""
        return list(self._key_times)

    def find_key_time(self, index: int) -> str:
        """Return the time of a key's change, or an empty text."""
        position = bisect_right(self._key_times, index, key=lambda mark: mark[0])
        return self._key_times[position - 1][1] if position else ""


def changes_status(transition: Transition) -> bool:
    """Return whether a check has a different status than before. One that does not exist counts as passing."""
    before, after = (row.status if isinstance(row, HealthCheck) else PASSING for row in (transition.old, transition.new))
    return before != after


def _summarize(check: HealthCheck | None) -> tuple[str, str, str] | None:
    return None if check is None else (check.status, check.service_name, check.service_id)


def _find_former_nodes(journal: Iterable[tuple[Any, Any, Any]], catalog: Catalog) -> Steps[dict[str, Node]]:
    """Return the nodes that a command has changed or removed, as they were before, by folded name."""
    nodes = {}
    for position, (table, key, old) in enumerate(journal):
        if position & _STEP_MASK == _STEP_MASK:
            yield
        if table is catalog.nodes and old is not None:
            nodes[key] = old
    return nodes


def _take_after(index: int, newest_first: Iterable[ChangeRecord | _KeyRecord]) -> Iterator[ChangeRecord]:
    for entry in newest_first:
        if _index(entry) <= index:
            return
        yield entry if isinstance(entry, ChangeRecord) else ChangeRecord(entry[0], (KEY, entry[1]))


def _index(record: ChangeRecord | _KeyRecord) -> int:
    return record.index if isinstance(record, ChangeRecord) else record[0]


class _Filter:
    """Conditions of a `ChangesRequest`."""

    def __init__(self, request: ChangesRequest) -> None:
        self._kinds = request.kinds or KINDS
        self._prefix = request.key_prefix
        self._node = fold(request.node)
        self._service = fold(request.service)

    def matches(self, record: ChangeRecord) -> bool:
        kind, name = record.item[0], record.item[1]
        if kind not in self._kinds:
            return False
        if kind == KEY:
            return name.startswith(self._prefix)
        if self._node and name != self._node:
            return False
        return not self._service or kind == NODE or self._service in map(fold, record.services)


def _service_names(*versions: NodeService | HealthCheck | None) -> tuple[str, ...]:
    names = (version.service if isinstance(version, NodeService) else version.service_name for version in versions if version)
    return tuple(set(names))


def _destinations(old: NodeService | None, new: NodeService | None) -> tuple[str, ...]:
    if not (old and old.kind) and not (new and new.kind):
        return ()
    return tuple(filter(None, (destination_id(version) for version in (old, new) if version)))


def _first_batch(changes: list[ChangeRecord]) -> list[ChangeRecord]:
    end = BATCH_SIZE
    while end < len(changes) and changes[end].index == changes[end - 1].index:
        end += 1
    return changes[:end]


def watched_topics(request: ChangesRequest) -> tuple[Topic, ...]:
    """Return the topics to watch for further changes that may match `request`."""
    topics = {KEY: (PREFIX, request.key_prefix), NODE: NODES, SERVICE: SERVICES, CHECK: CHECKS}
    return tuple(topics[kind] for kind in request.kinds or KINDS if kind in topics)


def to_change(record: ChangeRecord, kv: KVStore, catalog: Catalog) -> Change:
    """Return a change with the current content of the item. A deleted item has only names."""
    index, item = record.index, record.item
    kind = item[0]
    former_service = next(iter(record.services), "")
    if kind == KEY:
        entry = kv.rows.get(item[1])
        return Change(index=index, kind=kind, key=item[1], deleted=entry is None, kv=entry)
    node = catalog.nodes.rows.get(item[1])
    node_name = node.node if node is not None else item[1]
    if kind == NODE:
        return Change(index=index, kind=kind, node_name=node_name, deleted=node is None, node=node)
    key = (item[1], item[2])
    if kind == SERVICE:
        service = catalog.services.rows.get(key)
        service_id = service.id if service is not None else key[1]
        if service is None:
            return Change(index=index, kind=kind, node_name=node_name, id=service_id, deleted=True, service_name=former_service)
        return Change(index=index, kind=kind, node_name=node_name, id=service_id, service=without_virtual_ips(service))
    check = catalog.checks.rows.get(key)
    check_id = check.check_id if check is not None else key[1]
    if check is None:
        return Change(index=index, kind=kind, node_name=node_name, id=check_id, deleted=True, service_name=former_service)
    check = with_status_time(check, catalog.status_times.rows.get(key))
    return Change(index=index, kind=kind, node_name=node_name, id=check_id, check=check)
