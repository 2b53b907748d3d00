"""Change feed: the latest changes of keys, nodes, services and checks, in the order of their state indexes.

A client that mirrors thousands of objects needs to know which of them have changed since its last request. A blocking query for
the whole list does not work well for this, because it returns all objects again after each change. A complete history does not
work either, because it would grow without limit.

An *item* is one key, node, service instance or check. The feed is a buffer with the last `CAPACITY` changes. It records only
which item changed at which state index, not the content. Each server fills its own feed in memory while it applies the log, and
the feed is empty after a start or a restore. Its buffers refer to deleted names and rows, so they are limited in bytes too.

The rule: a client sends the last index that it knows. It gets each item that has changed since then once, with the index of the
item's last change and with its current content. If the buffer has already dropped a change after the client's index, the result
is marked as incomplete, and the client must read all its data again.

For example, a client knows index 10:

1. The key `a` is written at index 11, the key `b` is deleted at 12, and `a` is written again at 13.
2. The client requests the changes after 10. It gets the deletion of `b` at 12, and the current value of `a` at 13.
3. The client is offline while more than `CAPACITY` further changes happen.
4. It requests the changes after 13, and gets a result that is marked as incomplete.

Some readers, such as the history, also need to know what happened in between. They use separate buffers, so that frequent changes
of one kind do not displace the rare changes of another:

- `transitions` has catalog changes with the old and the new row. A check that only changes its output is not included.
- `health` has the latest status changes of each check, so that neither registrations nor a flapping check displace them.
- `versions` (`key_versions.py`) has the latest versions of keys with their content.
- Changes of config entries, intentions, ACL objects, sessions and prepared queries (*named objects*) are stored with their names,
  but without content.
"""

import sys
from bisect import bisect_right
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, product, takewhile
from operator import attrgetter
from typing import Any, Final

import msgspec

from discovery.base.bounded_map import BoundedMap
from discovery.base.identifiers import fold
from discovery.model.authors import CLAIMANT_KIND, HOLDER_KIND, Author
from discovery.model.mesh.virtual_ips import without_virtual_ips
from discovery.model.query_results import Topic
from discovery.model.records import PASSING, HealthCheck, Node, NodeService
from discovery.model.rpc.requests import Change, ChangesRequest
from discovery.model.snapshot_rows import Claim

from .catalog.services import destination_id
from .catalog.tables import Key, with_status_time
from .catalog.writes import CHECKS, NODES, SERVICES, Catalog
from .containers.recent_items import USUAL_BYTES, RecentItems
from .containers.sampling import estimate_texts
from .containers.tables import NamedObject, Steps
from .key_versions import KeyVersions
from .kv import KVStore
from .watches import PREFIX

CAPACITY: Final = 16_384
"""Maximum number of changes in the feed. Older changes are dropped."""
BATCH_SIZE: Final = 1_000
"""Approximate number of changes in one response. The changes of one command are never split."""
MAX_CHANGED_CHECKS: Final = 2_048
MAX_CHANGES_PER_CHECK: Final = 8

_MAX_TRANSITIONS: Final = 8_192
_MAX_OBJECT_CHANGES: Final = 8_192
_MAX_BYTES: Final = 8 << 20
"""Limit of each buffer. That of the transitions is twice as high, because each has two rows."""
_SHARED_SIZES: Final = tuple(range(USUAL_BYTES))
"""Integers that the buffer shares, so that it needs no object for the size of each usual transition."""
_STEP_MASK: Final = 0x3FF

OBJECTS: Final = ("named-objects",)
"""Topic that fires with each `ObjectChange`."""

KEY: Final = "key"
NODE: Final = "node"
SERVICE: Final = "service"
CHECK: Final = "check"
KINDS: Final = (KEY, NODE, SERVICE, CHECK)

ItemKey = tuple[str, ...]
"""Identity of a changed item: (KEY, key), (NODE, node), (SERVICE, node, id) or (CHECK, node, id).

Node names and ids are folded to lower case. KV keys are not.
"""


class ChangeRecord(msgspec.Struct, frozen=True, gc=False):
    """Record that a key, node, service instance or check has changed at the state index `index`.

    - `services`: for an instance or a check, the name of its service before and after the change.
    - `service_ids`: for a check, the ID of its instance before and after the change.
    - `former_node`: for a node, its name before the change, in the original spelling.
    - `destination_ids`: for a proxy, the IDs of the instances that it serves before and after the change.
    """

    index: int
    item: ItemKey
    services: tuple[str, ...] = ()
    service_ids: tuple[str, ...] = ()
    former_node: str = ""
    destination_ids: tuple[str, ...] = ()


_Row = Node | NodeService | HealthCheck | None


class Transition(msgspec.Struct, frozen=True, gc=False):
    """Change in the catalog, with the row before (`old`) and after (`new`).

    Every change of a node or an instance is a transition. A check has a transition only when it is added or removed, or when its
    status or its service changes.
    """

    index: int
    time: str
    node: str
    old: _Row
    new: _Row
    author: Author | None = None
    """Token and agent that made the change."""


class ObjectChange(msgspec.Struct, frozen=True, gc=False):
    """Creation, update or deletion of a named object. It has the name, but not the content."""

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
    size: int


_KeyRecord = tuple[int, str]
"""Change of a KV key, as state index and key. It is a plain tuple to save memory, because such changes are the most frequent."""


class ChangeBatch(msgspec.Struct, frozen=True):
    """Changes that one request to the feed returns, oldest first.

    `index` is the state index that the client passes in its next request. `complete` is false if the feed has already dropped
    some of the requested changes.
    """

    changes: list[Change]
    index: int
    complete: bool


class Restore(msgspec.Struct, frozen=True):
    """Restore of a snapshot by an operator."""

    unix_seconds: float
    is_partial: bool


class ChangeFeed:
    """In-memory buffer of the latest changes on this server. It records changes after the state index `index`.

    The feed is not replicated: it is empty after a start or a restore.
    """

    def __init__(self, index: int) -> None:
        self.versions = KeyVersions(index)
        self.time = ""
        """Time (RFC 3339) that is recorded for commands that carry no time. The server sets it. It is empty if unknown."""
        self.reset(index)

    def reset(self, index: int, restore: Restore | None = None) -> None:
        """Drop all changes, because the state was replaced."""
        self.started_at = index
        self.restore = restore
        """Restore that last emptied the feed, or None if a start or a snapshot from the leader emptied it."""
        self.versions.reset(index)
        self._records = RecentItems(CAPACITY, _MAX_BYTES, _index, index)
        self._transitions = RecentItems[Transition](_MAX_TRANSITIONS, 2 * _MAX_BYTES, attrgetter("index"), index)
        self._objects = RecentItems[ObjectChange](_MAX_OBJECT_CHANGES, _MAX_BYTES, attrgetter("index"), index)
        self.health: BoundedMap[Key, HealthChanges] = BoundedMap(MAX_CHANGED_CHECKS, _MAX_BYTES)
        """Latest status changes of each check. The check that changed most recently comes last."""
        self._key_times: deque[tuple[int, str]] = deque(maxlen=CAPACITY)
        """Times of KV changes, as (state index, time) pairs. A time applies to all changes until the index of the next pair."""
        self._transfers: dict[str, int] = {}
        """State index at which the keys under a prefix last moved to or from another Raft group. The dict's key is the prefix."""

    def limit_memory(self, max_bytes: int) -> None:
        """Shrink each buffer to `max_bytes`. Readers that are behind then get an incomplete result."""
        for buffer in (self._records, self._transitions, self._objects):
            buffer.shrink(max_bytes)
        if self.health.total_bytes > max_bytes:
            self.health.clear()

    def reap(self, index: int) -> None:
        """Drop the changes up to `index` from the buffers that hold unusually long texts, together with the tombstones."""
        for buffer in (self._records, self._transitions, self._objects, self.versions):
            buffer.reap(index)
        for key, changes in list(self.health.items()):
            if changes.transitions[0].index <= index and changes.size > USUAL_BYTES * (1 + len(changes.transitions)):
                self.health.pop(key)

    def add_keys(self, indexes: Sequence[int], keys: Sequence[str], start: int = 0) -> None:
        """Add the changed keys from position `start` on. `indexes` has the state index of each change, in ascending order."""
        if not self._key_times or self._key_times[-1][1] != self.time:
            self._key_times.append((indexes[start], self.time))
        # A deleted tree may have a million keys, and only the last ones remain. One more tells the buffer that it has a gap.
        start = max(start, len(keys) - CAPACITY - 1)
        keys = keys[start:]
        self._records.add(zip(indexes[start:], keys, strict=True), list(map(sys.getsizeof, keys)))

    def add_objects(self, index: int, journal: Sequence[tuple[Any, Any, Any]], author: Author | None) -> Steps[bool]:
        """Record which named objects the command at `index` has changed.

        Return whether the command has written to any table with such objects.
        """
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
        has_objects = bool(seen)
        # A large deletion may run on a server that is short of memory.
        seen.clear()
        for position, (identity, (name, _)) in enumerate((before | after).items()):
            if position & _STEP_MASK == _STEP_MASK:
                yield
            if before.get(identity) != after.get(identity):
                change = ObjectChange(index, self.time, name, identity in before, identity in after, author)
                self._objects.add([change], [estimate_texts(name)])
        return has_objects

    def list_objects_after(self, index: int) -> list[ObjectChange] | None:
        """Return the changes of named objects after `index`, oldest first.

        Return None if the feed has already dropped some of these changes.
        """
        if index < self._objects.complete_after:
            return None
        return list(takewhile(lambda change: change.index > index, reversed(self._objects.items)))[::-1]

    def add_transfer(self, index: int, prefix: str) -> None:
        """Record that the keys under `prefix` have moved to or from another Raft group, and drop their earlier changes."""
        self._transfers[prefix] = index
        self.versions.add_transfer(index, prefix)
        self._records.retain(lambda each: type(each) is not tuple or each[0] > index or not each[1].startswith(prefix))

    def has_transfer_after(self, index: int, prefix: str) -> bool:
        """Return whether keys under `prefix` have moved between Raft groups after `index`, so that changes may be missing."""
        transfers = (each for each, transferred_at in self._transfers.items() if transferred_at > index)
        return any(each.startswith(prefix) or prefix.startswith(each) for each in transfers)

    def add_rows(
        self, index: int, time: str, journal: Sequence[tuple[Any, Any, Any]], catalog: Catalog, author: Author | None
    ) -> Steps[bool]:
        """Record the changes of nodes, instances and checks that the command at `index` has made.

        `time` and `journal` are the attributes of `Changes` for that command. Return whether it has changed a claim.
        """
        has_claims = False
        time = time or self.time
        former_nodes: dict[str, Node] | None = None
        for position, (table, key, old) in enumerate(journal):
            if position & _STEP_MASK == _STEP_MASK:
                yield
            if table is catalog.services:
                new = table.rows.get(key)
                node = catalog.nodes.rows.get(key[0])
                if node is None:
                    former_nodes = former_nodes or (yield from _find_former_nodes(journal, catalog))
                    node = former_nodes.get(key[0])
                self._add(ChangeRecord(index, (SERVICE, *key), _service_names(old, new), destination_ids=_destinations(old, new)))
                if node and (old or new):
                    self._add_transition(Transition(index, time, node.node, old, new, author))
            elif table is catalog.checks:
                self._add_check(index, time, key, old, catalog, author)
            elif table is catalog.claims:
                self._add_claim(index, time, key, old, catalog)
                has_claims = True
            elif table is catalog.nodes:
                node = table.rows.get(key)
                self._add(ChangeRecord(index, (NODE, key), former_node=old.node if old else ""))
                if old or node:
                    self._add_transition(Transition(index, time, (node or old).node, old, node, author))
        return has_claims

    def _add_claim(self, index: int, time: str, key: Key, old: Claim | None, catalog: Catalog) -> None:
        if service := catalog.services.rows.get(key):
            # Subscribers must get the instance's new mark, although its own rows may be unchanged.
            self._add(ChangeRecord(index, (SERVICE, *key), (service.service,)))
        before = _name_claim(old)
        after = _name_claim(catalog.claims.rows.get(key))
        for name in filter(None, (before, after) if before != after else ()):
            # The servers decide on a claim, so it has no author.
            self._objects.add([ObjectChange(index, time, name, name == before, name == after, None)], [estimate_texts(name)])

    def _add_check(
        self, index: int, time: str, key: Key, old: HealthCheck | None, catalog: Catalog, author: Author | None
    ) -> None:
        new = catalog.checks.rows.get(key)
        first = old or new
        last = new or old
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
        earlier = self.health.get(key)
        transitions = (transition, *(earlier.transitions if earlier else ()))[:MAX_CHANGES_PER_CHECK]
        size = estimate_texts((owner, transitions))
        self.health.put(key, HealthChanges(owner, transitions, size), size)

    def _add_transition(self, transition: Transition) -> None:
        size = estimate_texts(transition)
        self._transitions.add([transition], [_SHARED_SIZES[size] if size < len(_SHARED_SIZES) else size])

    def has_transitions_after(self, index: int) -> bool:
        """Return whether the feed still has all transitions after `index`."""
        return index >= self._transitions.complete_after

    def list_transitions_after(self, index: int) -> list[Transition]:
        """Return the transitions after `index` that the feed still has, oldest first."""
        return list(takewhile(lambda transition: transition.index > index, reversed(self._transitions.items)))[::-1]

    def _add(self, record: ChangeRecord) -> None:
        self._records.add([record], [estimate_texts(record)])

    def changes_after(self, index: int, request: ChangesRequest) -> tuple[list[ChangeRecord], bool]:
        """Return the changes after `index` that match `request`, and whether the feed has all of them.

        Each item occurs once, with its last change, in ascending order of the indexes.
        """
        item_filter = _Filter(request)
        last_changes: dict[ItemKey, ChangeRecord] = {}
        for record in _take_after(index, reversed(self._records.items)):
            if record.item not in last_changes and item_filter.matches(record) and not 0 < request.max_index < record.index:
                last_changes[record.item] = record
        return _first_batch([*reversed(last_changes.values())]), self.is_complete_after(index)

    def list_former_names(self, index: int, changes: Sequence[Change]) -> list[Change]:
        """Return deletion records for the items in `changes` whose node name or service name has changed after `index`.

        Such an item gets one deletion record for each of its old and new names. The ACL filter needs these records. For example,
        an instance of `web` is registered again as `api`. A token that may read only `web` must then learn that the instance is
        gone.
        """
        changes = [change for change in changes if change.kind != KEY]
        nodes: defaultdict[str, set[str]] = defaultdict(set)
        services: defaultdict[ItemKey, set[str]] = defaultdict(set)
        for record in _take_after(index, reversed(self._records.items)) if changes else ():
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
        return index >= self._records.complete_after

    def iterate_after(self, index: int) -> Iterator[ChangeRecord]:
        """Iterate over the recorded changes after `index`, newest first. Later changes do not affect the iterator."""
        return _take_after(index, self._list_after(index))

    def list_catalog_after(self, index: int) -> list[ChangeRecord]:
        """Return the changes of nodes, instances and checks after `index`, newest first."""
        return [record for record in self._list_after(index) if isinstance(record, ChangeRecord)]

    def list_keys_after(self, index: int) -> list[_KeyRecord]:
        """Return the index and the key of each change of a key after `index`, newest first."""
        return [record for record in self._list_after(index) if type(record) is tuple] if self._key_times else []

    def _list_after(self, index: int) -> list[ChangeRecord | _KeyRecord]:
        count = len(self._records.items) - bisect_right(self._records.items, index, key=_index)
        return list(islice(reversed(self._records.items), count))

    def list_key_times(self) -> list[tuple[int, str]]:
        """Return the times of KV changes as (state index, time) pairs, oldest first.

        A pair's time applies to all changes from its index until the index of the next pair.
        """
        return list(self._key_times)

    def find_key_time(self, index: int) -> str:
        """Return the time (RFC 3339) of the KV change at the state index `index`, or an empty text if it is unknown."""
        position = bisect_right(self._key_times, index, key=lambda mark: mark[0])
        return self._key_times[position - 1][1] if position else ""


def _name_claim(claim: Claim | None) -> NamedObject | None:
    """Return the holder of an exclusive name, or another healthy instance, as a named object."""
    if claim is None or not claim.rank:
        return None
    source = f"{claim.service_id} on {claim.node}"
    return NamedObject(HOLDER_KIND if claim.is_holder else CLAIMANT_KIND, source, claim.service, source)


def changes_status(transition: Transition) -> bool:
    """Return whether a transition changes the status of a check. A check that does not exist counts as passing."""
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
        kind = record.item[0]
        name = record.item[1]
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
    """Convert a record of the feed to the `Change` that clients get, by adding the item's current content.

    If the item no longer exists, the `Change` is marked as deleted, and only names the item.
    """
    index = record.index
    item = record.item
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
