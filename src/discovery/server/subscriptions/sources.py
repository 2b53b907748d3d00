"""Tasks that keep a topic, the published instances of one service, up to date. Each runs until it is cancelled or fails."""

import asyncio
from collections.abc import Callable, Iterator
from typing import Any, Final

from msgspec.structs import replace

from discovery.acl.identity import is_refusal
from discovery.base.errors import DiscoveryError, ViewInvalid
from discovery.base.identifiers import fold
from discovery.model.query_results import QueryResult
from discovery.model.records import CheckServiceNode, Node, NodeService
from discovery.model.rpc import methods
from discovery.model.rpc.requests import ServiceSpecificRequest
from discovery.server.context import ServerContext
from discovery.state.catalog.tables import Key
from discovery.state.catalog.virtual_ips import may_have_virtual_ips
from discovery.state.catalog_state import CatalogState
from discovery.state.change_feed import CHECK, NODE, SERVICE, ChangeRecord
from discovery.tasks import Pacing, follow, get_scheduler, in_batches

from .topics import Entry, Topic, Update, create_entry

INSTANCES_PER_STEP = 500
_MAX_MISSED_COMMANDS: Final = 2000
"""Maximum number of commands in the change feed that are searched for the changes that a resuming subscriber has missed."""
_REMOTE_WAIT_NS: Final = 60 * 10**9
"""Wait time of blocking queries to another datacenter. Consul's servers notice a changed token only when the wait ends."""
_RESTORED: Final = "the state of the servers was replaced, subscribe again"

_Changes = dict[Key, Entry | None]


async def follow_store(server: ServerContext, topic: Topic, request: ServiceSpecificRequest) -> None:
    """Publish the instances of a service in the own store. Raises `ViewInvalid` after a restore."""
    differences = await server.reader.catalog.read(_Differences, topic, request)
    changed = asyncio.Event()

    def notice_change() -> None:
        topic.is_current = False
        changed.set()

    while True:
        # One write may wake thousands of topics.
        if not get_scheduler().has_time():
            await get_scheduler().wait()
        if (result := await server.reader.catalog.read(differences.read_step)) is None:
            await get_scheduler().wait()
            continue
        topic.publish(result.index, result.value)
        watch = server.reader.watches.watch(result.topics)
        changed.clear()
        watch.on_fire(notice_change)
        try:
            await topic.wait_for_subscribers()
            await changed.wait()
        finally:
            watch.cancel()


class _Differences:
    """Finds the differences between a service's instances in the store and its published instances.

    The store's change feed shows which instances must be read again. It does not have those of cluster peers, so all of them are
    read.
    """

    def __init__(self, store: CatalogState, topic: Topic, request: ServiceSpecificRequest) -> None:
        self._topic = topic
        self._request = request
        self._restores = store.watches.restores
        self._store_index = store.index
        self._selected: set[Key] = set()
        self._unread: set[Key] = set()
        self._changes: _Changes = {}

    def read_step(self, store: CatalogState) -> QueryResult[_Changes] | None:
        """Read some more instances. Return the changed instances when all are read, or None if another call is needed.

        The store may change between calls. Raises `ViewInvalid` after a restore.
        """
        unread = self._unread
        request = self._request
        if store.watches.restores != self._restores:
            raise ViewInvalid(_RESTORED)
        reads = store.reads_of(request.peer_name)
        # Comparing a few instances is faster than searching a long part of the feed.
        uses_feed = store.index - self._store_index < len(self._selected)
        uses_feed = uses_feed and not store.catalog.virtual_ips.has_changed_tags(self._store_index)
        records = store.list_catalog_changes(self._store_index) if uses_feed else None
        selection: QueryResult[Any]
        if records is not None and not (request.connect or request.peer_name or _has_changed_layout(records)):
            selection = reads.instance_index(request.service_name)
            selected = self._selected
        else:
            selection = keys = reads.instance_keys(request.service_name, connect=request.connect)
            selected = keys.value
            unread |= selected ^ self._selected
        if request.peer_name:
            unread |= selected if selection.index > self._store_index else set()
        else:
            unread |= selected if records is None else selected.intersection(_list_touched(store, records))
        self._selected = selected
        self._store_index = store.index
        for _ in range(min(len(unread), INSTANCES_PER_STEP)):
            key = unread.pop()
            instance = reads.build_instance(key) if key in selected else None
            if self._topic.has_changed(key, instance):
                self._changes[key] = create_entry(instance)
            else:
                self._changes.pop(key, None)
        if unread:
            return None
        changes = self._changes
        self._changes = {}
        return QueryResult(selection.index, changes, selection.topics)


def _has_changed_layout(records: list[ChangeRecord]) -> bool:
    """Return whether the records have a change of an instance, a node or a node's check.

    If not, each service still has the same instances, and the same size of repeated node data.
    """
    return any(record.item[0] in (SERVICE, NODE) or (record.item[0] == CHECK and "" in record.service_ids) for record in records)


def _list_touched(store: CatalogState, records: list[ChangeRecord]) -> Iterator[Key]:
    """Yield the instances of all services whose row, node or checks the records name."""
    nodes = set()
    for record in records:
        kind, node = record.item[:2]
        if kind == SERVICE:
            yield node, record.item[2]
        elif kind == NODE or (kind == CHECK and "" in record.service_ids):
            nodes.add(node)
        yield from ((node, fold(service_id)) for service_id in record.service_ids)
    for node in nodes:
        yield from store.catalog.services.by_node[node]


def find_missed(store: CatalogState, topic: Topic, name: str, index: int, may_read: Callable[[str], bool]) -> Update | None:
    """Return the changes of a service since `index` as one update, or None if the change feed cannot provide them.

    The topic must be one without `connect`. The subscriber must be allowed to see all nodes, because the feed has only their
    case-folded names. `may_read` returns whether the subscriber may read the service with a given name.
    """
    if store.index - index > _MAX_MISSED_COMMANDS or (records := store.list_catalog_changes(index)) is None:
        return None
    folded = fold(name)
    removed = set()
    for record in records:
        if record.item[0] == SERVICE and (names := [each for each in record.services if fold(each) == folded]):
            if not all(map(may_read, names)):
                return None
            removed.add((record.item[1], record.item[2]))
    entries = [
        Entry(CheckServiceNode(node=Node(node=node), service=NodeService(id=service_id, service=name), checks=[]), growth=-1)
        for node, service_id in removed.difference(topic.entries)
    ]
    touched = set(_list_touched(store, records))
    if store.catalog.virtual_ips.has_changed_tags(index):
        touched.update(key for key, entry in topic.entries.items() if may_have_virtual_ips(entry.instance.service))
    entries += [topic.entries[key] for key in touched if key in topic.entries]
    return Update(topic.index, entries, topic.digest, former_digest=0)


async def follow_datacenter(server: ServerContext, topic: Topic, request: ServiceSpecificRequest) -> None:
    """Keep a topic up to date by sending blocking queries to another datacenter. Raises `DiscoveryError`."""

    async def read(min_index: int) -> int:
        query = replace(request, min_query_index=min_index, max_query_time=_REMOTE_WAIT_NS)
        try:
            reply = await server.dispatcher.call_datacenter(request.datacenter, methods.HEALTH_SERVICE_NODES, query)
        except DiscoveryError as error:
            if topic.index and is_refusal(error):
                raise ViewInvalid(error.text) from None
            raise
        index = reply.index or 1
        if index < topic.index:
            raise ViewInvalid(_RESTORED)
        changes: _Changes = dict.fromkeys(topic.entries)
        async for batch in in_batches(reply.nodes or ()):
            for instance in batch:
                key = (fold(instance.node.node), fold(instance.service.id))
                if topic.has_changed(key, instance):
                    changes[key] = create_entry(instance)
                else:
                    changes.pop(key, None)
        topic.is_filtered = reply.results_filtered_by_acls
        topic.publish(index, changes)
        return index

    await follow(read, Pacing(), index=topic.index)
