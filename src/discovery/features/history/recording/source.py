"""Server side of recording: reads that return the changes after a given state index.

A *recorder* is an agent that records a history. On a server, the recorder calls `ServerSource` directly. On a client agent, it
calls the RPC endpoints that this module installs, and needs a token that can read everything it records.

Changes come from the state store's change feed, which keeps only the most recent ones. If the feed no longer has the requested
changes, the reply is a *loss*, and the recorder reads the full state instead. See `followers.py` for an example.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext
from datetime import datetime
from functools import lru_cache
from heapq import merge
from itertools import groupby, takewhile
from typing import Any, Final

import msgspec

from discovery.acl.permissions import INTENTION, KEY, MESH, NODE, OPERATOR, SERVICE, Access
from discovery.base.structs import replace
from discovery.features.history import records as r
from discovery.features.history.reading.access import sees_authors
from discovery.model.overrides import get_override_text
from discovery.model.records import PASSING, DirEntry, HealthCheck, Node, NodeService, is_maintenance
from discovery.model.rpc.requests import QueryOptions
from discovery.server.access.call import READ, SERVERS_ONLY, Call, Rule
from discovery.server.context import GroupContext, ServerContext
from discovery.server.execution.store_reads import LongReadLimit
from discovery.state.catalog import writes
from discovery.state.change_feed import CHECK, OBJECTS, ObjectChange, Transition
from discovery.state.containers.tables import KeyChange, Steps
from discovery.state.store import StateStore
from discovery.state.watches import PREFIX
from discovery.tasks import in_batches, runtime

from .outages import Witnesses

MAX_OUTPUT_CHARACTERS: Final = 4096
_PAGE_ROWS: Final = 1000
_PAGE_BYTES: Final = 2 << 20
_KEY_POLL_SECONDS: Final = 0.5
"""Interval at which a blocking query checks whether any key has changed, including keys outside its prefixes.

If one has, the query returns the new index with no rows. This keeps the recorder's index recent. A new leader has few past
changes, and would reply to an old index with a loss.
"""
_CATALOG_TOPICS: Final = (writes.NODES, writes.SERVICES, writes.CHECKS)


def install_catalog_read(server: ServerContext) -> None:
    server.add_endpoint(r.HISTORY_CATALOG_CHANGES, WitnessedSource(server).read_catalog, rule=_require(server, _check_catalog))
    rule = Rule(filter=_hide_objects, keeps_index=True)
    server.add_endpoint(r.HISTORY_OBJECT_CHANGES, ChangeSource(server).read_objects, rule=rule)


def install_key_reads(group: GroupContext) -> None:
    source = ChangeSource(group)
    group.add_endpoint(r.HISTORY_KEY_CHANGES, source.read_keys, rule=_require(group, _check_prefixes))
    group.add_endpoint(r.HISTORY_KEY_VALUES, source.list_keys, rule=_require(group, _check_prefixes))
    group.add_endpoint(r.SERVER_KEY_CHANGES, source.read_keys, rule=SERVERS_ONLY)
    group.add_endpoint(r.SERVER_KEY_VALUES, source.list_keys, rule=SERVERS_ONLY)


def _require[Request: msgspec.Struct, Reply](
    group: GroupContext, check: Callable[[StateStore, Call[Request]], None]
) -> Rule[Request, Reply]:
    """Return the access rule for recorders on client agents.

    The rule denies a token that fails `check`. Filtering rows instead would leave the history incomplete with no gap to show it.
    """
    rule: Rule[Request, Reply] = Rule(filter=_hide_authors, keeps_index=True)
    return rule if group.access.report_only else replace(rule, check=check)


async def _hide_authors[Reply](call: Call[object], reply: Reply) -> Reply:
    async def hide(rows: Sequence[r.AuthoredRow]) -> list[Any]:
        return [row.with_author(None) async for batch in in_batches(rows) for row in batch]

    if sees_authors(call.identity):
        return reply
    if isinstance(reply, r.CatalogChanges):
        return replace(reply, changes=r.CatalogRows(await hide(reply.changes.checks), await hide(reply.changes.catalog)))
    return replace(reply, rows=await hide(reply.rows)) if isinstance(reply, r.KeyChanges) else reply


async def _hide_objects(call: Call[object], reply: r.ObjectChanges) -> r.ObjectChanges:
    """Replace the reply with a loss unless the token can read all objects. An error would stop all other recording too."""
    rules = call.identity.authorizer.actual
    sees_all = all(rules.allows_all(each, READ) for each in (SERVICE, INTENTION))
    if sees_all and sees_authors(call.identity) and all(rules.allows(each, READ, "") for each in (OPERATOR, MESH)):
        return reply
    return r.ObjectChanges(index=reply.index, loss=r.Reason.PERMISSION_DENIED.value)


def require_recorder(call: Call[object]) -> None:
    """Require `operator:read`, which application tokens usually don't have.

    Servers keep previous key values in memory even if no agent records a history. Consul never exposes previous values, so read
    access to a key must not be enough to get them.
    """
    call.require(OPERATOR, READ)


def require_tree(call: Call[object], access: Access, prefix: str) -> None:
    if not call.identity.authorizer.allows_tree(access, prefix):
        call.refuse(KEY, access, prefix, is_prefix=True)


def _check_catalog(_store: StateStore, call: Call[object]) -> None:
    require_recorder(call)
    for resource in (NODE, SERVICE):
        if not call.sees_all([resource]):
            call.refuse(resource, READ, "", is_prefix=True)


def _check_prefixes(_store: StateStore, call: Call[r.KeyChangesRequest | r.KeyValuesRequest]) -> None:
    require_recorder(call)
    request = call.request
    for prefix in request.prefixes if isinstance(request, r.KeyChangesRequest) else [request.prefix]:
        require_tree(call, READ, prefix)


class ChangeSource:
    """Reader for the changes in one server's state store. It does not check permissions."""

    def __init__(self, server: GroupContext) -> None:
        self._server = server
        self._reader = server.reader
        self._long_reads = LongReadLimit()

    async def is_current(self) -> bool:
        return await self._server.dispatcher.confirm_consistency()

    async def read_catalog(self, request: r.CatalogChangesRequest) -> r.CatalogChanges:
        after = request.min_query_index
        if await self._reader.read(_is_catalog_unchanged, after):
            await self._reader.wait_for_change(_CATALOG_TOPICS, self._limit_wait(request.max_query_time))
        async with self._long_reads.acquire() if await self._reader.read(_find_catalog_loss, after) else nullcontext():
            return await self._reader.read_in_steps(_read_catalog, request)

    async def read_objects(self, request: QueryOptions) -> r.ObjectChanges:
        after = request.min_query_index
        if await self._reader.read(lambda store: store.feed.list_objects_after(after) == [] and after <= store.index):
            await self._reader.wait_for_change([OBJECTS], self._limit_wait(request.max_query_time))
        return await self._reader.read_in_steps(_read_objects, after)

    async def read_keys(self, request: r.KeyChangesRequest) -> r.KeyChanges:
        deadline = runtime.monotonic() + self._limit_wait(request.max_query_time)
        can_move = request.is_part and not request.max_index
        has_waited = False

        def poll(store: StateStore) -> r.KeyChanges | None:
            excluded = sorted({each for prefix in request.prefixes for each in store.kv.find_excluded(prefix, can_move=can_move)})
            for prefix in request.prefixes:
                store.feed.versions.follow(prefix, store.index)
            reply = _read_versions(store, request)
            is_due = runtime.monotonic() >= deadline or (has_waited and store.kv.latest_index > request.min_query_index)
            return replace(reply, excluded=excluded) if reply.rows or reply.loss or reply.has_more or is_due else None

        while (reply := await self._reader.read(poll)) is None:
            await self._reader.wait_for_change([(PREFIX, prefix) for prefix in request.prefixes], _KEY_POLL_SECONDS)
            has_waited = True
        return reply

    async def list_keys(self, request: r.KeyValuesRequest) -> r.KeyValues:
        return await self._reader.read(_list_keys, request)

    def _limit_wait(self, wait_ns: int) -> float:
        return self._server.blocking_queries.limit_wait(wait_ns / 1e9)


class WitnessedSource(ChangeSource):
    """Reader whose replies about the catalog also report the end of the latest outage."""

    def __init__(self, server: ServerContext) -> None:
        super().__init__(server)
        self._witnesses = Witnesses(server)

    async def read_catalog(self, request: r.CatalogChangesRequest) -> r.CatalogChanges:
        outage_end = await self._witnesses.find_outage_end(request.unconfirmed_seconds)
        reply = await super().read_catalog(request)
        return replace(reply, led_seconds=runtime.monotonic() - outage_end)


class ServerSource(WitnessedSource):
    """Source for a recorder that runs on this server. It fetches keys in other Raft groups from those groups' leaders."""

    async def read_keys(self, request: r.KeyChangesRequest) -> r.KeyChanges:
        if request.is_part:
            return await self._server.dispatcher.call(r.SERVER_KEY_CHANGES, request)
        return await super().read_keys(request)

    async def list_keys(self, request: r.KeyValuesRequest) -> r.KeyValues:
        if request.is_part:
            return await self._server.dispatcher.call(r.SERVER_KEY_VALUES, request)
        return await super().list_keys(request)


def _is_catalog_unchanged(store: StateStore, after: int) -> bool:
    return after == store.index or store.read_last_change(with_keys=False).index <= after < store.index


def _find_catalog_loss(store: StateStore, after: int) -> str:
    return _find_loss(store, after, is_complete=store.feed.has_transitions_after(after))


def _read_catalog(store: StateStore, request: r.CatalogChangesRequest) -> Steps[r.CatalogChanges]:
    index = store.index
    if loss := _find_catalog_loss(store, request.min_query_index):
        return r.CatalogChanges(index=index, loss=loss, state=(yield from _describe_state(store)))
    waiting = store.feed.list_transitions_after(request.min_query_index)
    last_index = waiting[_PAGE_ROWS].index if len(waiting) > _PAGE_ROWS else index
    page = list(takewhile(lambda transition: transition.index <= last_index, waiting))
    has_more = last_index < index
    failing = _list_changed_failures(store, request.min_query_index, last_index)
    state = (yield from _describe_state(store)) if request.wants_state and not has_more else None
    changes = yield from _describe_transitions(page)
    described = {id(transition.new) for transition in page}
    outputs = []
    for check in failing:
        if id(check) not in described:
            outputs.append(_describe_check(check, r.MODIFIED, check.modify_index))
        yield
    return r.CatalogChanges(index=last_index, has_more=has_more, changes=changes, state=state, outputs=outputs)


def _list_changed_failures(store: StateStore, after: int, last: int) -> list[HealthCheck]:
    """Return the failing checks whose latest change is after the index `after`, up to the index `last`.

    Outputs are not transitions, because those of a chatty check would displace the transitions of other checks from the feed.
    """
    keys = {(each.item[1], each.item[2]): None for each in store.feed.list_catalog_after(after) if each.item[0] == CHECK}
    checks = filter(None, map(store.catalog.checks.rows.get, keys))
    return [check for check in checks if check.status != PASSING and check.modify_index <= last]


def _read_objects(store: StateStore, after: int) -> Steps[r.ObjectChanges]:
    index = store.index
    changes = store.feed.list_objects_after(after)
    if loss := _find_loss(store, after, is_complete=changes is not None):
        return r.ObjectChanges(index=index, loss=loss)
    rows = []
    for change in changes or ():
        rows.append(_describe_object(change))
        yield
    return r.ObjectChanges(index=index, rows=rows)


def _read_versions(store: StateStore, request: r.KeyChangesRequest) -> r.KeyChanges:
    """Return the next page of key versions, or a loss.

    Moving keys between Raft groups causes a loss. The page ends just before the next move, so that the recorder gets every
    version up to the move and the gap stays short.
    """
    feed = store.feed
    after = request.min_query_index
    prefixes = tuple(request.prefixes)
    if request.start_time:
        # Start no earlier than the requested second. Older values may have been erased, or may already be in this history.
        second = request.start_time - request.start_time % r.SECOND
        marks = takewhile(lambda mark: _parse_time(mark[1]) >= second, reversed(feed.list_key_times()))
        return r.KeyChanges(index=min((index - 1 for index, _ in marks), default=store.index), loss=r.Reason.AGENT_DOWN.value)
    transfers = feed.versions.list_transfers_after(after, prefixes)
    loss = _find_loss(store, after, is_complete=feed.versions.is_complete_after(after, prefixes))
    versions = feed.versions.iterate_after(after, prefixes)
    if (request.is_part and not after) or after + 1 in transfers:
        rows: list[r.KeyRow] = []
        if request.max_index and after and not loss:
            # Include the versions that are available now. Another group may have recorded the move at a later index, and the
            # recorder will resume from there.
            rows, _ = _read_page(store, _select_continued(versions, after), min(transfers[1:], default=store.index + 1))
        return r.KeyChanges(index=max(transfers, default=store.index), loss=r.Reason.KEYS_MOVED.value, rows=rows)
    if loss:
        return r.KeyChanges(index=store.index, loss=loss)
    rows, end = _read_page(store, versions, min(transfers, default=store.index + 1))
    return r.KeyChanges(index=end - 1, rows=rows, has_more=end <= store.index, last_move=max(transfers, default=0))


def _read_page(store: StateStore, versions: Iterable[KeyChange], end: int) -> tuple[list[r.KeyRow], int]:
    """Return one page of rows for the versions before the index `end`, and the index at which the next page starts."""
    rows: list[r.KeyRow] = []
    size = 0
    for index, changes in groupby(versions, lambda change: change.index):
        if index >= end or len(rows) >= _PAGE_ROWS or size >= _PAGE_BYTES:
            return rows, min(end, index)
        for row in _describe_versions(changes, _parse_time(store.feed.find_key_time(index))):
            rows.append(row)
            size += len(row.key) + len(row.value or b"")
    return rows, end


def _list_keys(store: StateStore, request: r.KeyValuesRequest) -> r.KeyValues:
    kv = store.kv
    versions = store.feed.versions
    rows: list[r.KeyRow] = []
    size = 0
    start = max(request.prefix, request.start)
    prefixes = (request.prefix,)
    index = request.state_index
    # For a part, the page ends at the first key that another Raft group serves.
    excluded, end = ([], kv.find_end(start)) if request.is_part else (kv.find_excluded(request.prefix), "")
    loss = _find_loss(store, index, is_complete=versions.is_complete_after(index, prefixes))
    if loss := r.Reason.KEYS_MOVED.value if versions.list_transfers_after(index, prefixes) else loss:
        index = store.index
    # Reconstruct the values as of `index`. If the recorder stored a newer value now, it could not insert the versions leading up
    # to that value in the right order.
    former = {change.key: change.old for change in [*versions.iterate_after(index, prefixes)][::-1] if change.key >= start}
    next_key = end if end.startswith(request.prefix) else ""
    for key, _ in groupby(merge(_iterate_keys(store, start), sorted(former))):
        if not key.startswith(request.prefix) or (end and key >= end):
            break
        if len(rows) >= _PAGE_ROWS or size >= _PAGE_BYTES:
            next_key = key
            break
        if entry := former[key] if key in former else kv.rows[key]:
            rows.append(_describe_key(entry, r.FOUND))
            size += len(entry.value or b"")
    return r.KeyValues(index=index, loss=loss, rows=rows, next_key=next_key, excluded=excluded)


def _iterate_keys(store: StateStore, start: str) -> Iterator[str]:
    while (key := store.kv.ordered.first_key_from(start)) is not None:
        yield key
        start = key + "\0"


def _find_loss(store: StateStore, after: int, *, is_complete: bool) -> str:
    """Return the `Reason` why the changes after the index `after` are unavailable, or an empty string if they are available."""
    if not store.feed.started_at <= after <= store.index:
        return r.Reason.SNAPSHOT.value
    return "" if is_complete else r.Reason.TOO_MANY_CHANGES.value


def _describe_transitions(transitions: Iterable[Transition]) -> Steps[r.CatalogRows]:
    rows = r.CatalogRows()
    registered_at = 0
    for transition in (part for whole in transitions for part in _split_move(whole)):
        old = transition.old
        new = transition.new
        if old is None:
            action = r.CREATED
        elif new is None:
            action = r.DELETED
        else:
            action = r.MODIFIED
        row = new or old
        changed_at = _parse_time(transition.time)
        if isinstance(row, HealthCheck):
            old_status = old.status if isinstance(old, HealthCheck) else ""
            check = _describe_check(row, action, transition.index, changed_at, old_status)
            # Leave out the author if a maintenance check was synced along with its instance. The sync uses the instance's token,
            # but a different token may have enabled maintenance mode.
            is_foreign = is_maintenance(row.check_id) and transition.index == registered_at
            rows.checks.append(check if is_foreign else check.with_author(transition.author))
        elif row is not None and old != new:
            registered_at = transition.index if isinstance(new, NodeService) else registered_at
            # Store the record's modify index, because a later comparison with the full state uses it to detect changes.
            index = transition.index if new is None else new.modify_index
            registration = _describe_registration(transition.node, row, action, index, changed_at)
            rows.catalog.append(registration.with_author(transition.author))
        yield
    return rows


def _split_move(transition: Transition) -> Sequence[Transition]:
    """Split a transition into a deletion and a creation if it moves an instance or a check to a different service.

    This is needed because a token may have access to only one of the two services. Other transitions are returned unchanged.
    """
    rows = (transition.old, transition.new)
    names = {row.service for row in rows if isinstance(row, NodeService)}
    names |= {row.service_name for row in rows if isinstance(row, HealthCheck)}
    return (replace(transition, new=None), replace(transition, old=None)) if len(names) > 1 else (transition,)


def _describe_state(store: StateStore) -> Steps[r.CatalogRows]:
    """Return rows for the full catalog as of the first step. Records are immutable, so shallow copies of the tables suffice."""
    nodes = dict(store.catalog.nodes.rows)
    services = dict(store.catalog.services.rows)
    checks = list(store.catalog.checks.rows.values())
    rows = r.CatalogRows()
    for node in nodes.values():
        rows.catalog.append(_describe_registration(node.node, node, r.FOUND, node.modify_index))
        yield
    for (node_key, _), service in services.items():
        rows.catalog.append(_describe_registration(nodes[node_key].node, service, r.FOUND, service.modify_index))
        yield
    for check in checks:
        rows.checks.append(_describe_check(check, r.FOUND, check.modify_index))
        yield
    return rows


def _describe_object(change: ObjectChange) -> r.ObjectRow:
    if not change.existed:
        action = r.CREATED
    elif change.exists:
        action = r.MODIFIED
    else:
        action = r.DELETED
    kind, _, name, source = change.object
    row = r.ObjectRow(time=_parse_time(change.time), state_index=change.index, action=action, kind=kind, name=name, source=source)
    return row.with_author(change.author)


def _describe_check(check: HealthCheck, action: str, index: int, changed_at: int = 0, old_status: str = "") -> r.CheckRow:
    text = check.notes if is_maintenance(check.check_id) else check.output
    status, output = ("", "") if action == r.DELETED else (check.status, text)
    return r.CheckRow(
        time=changed_at,
        state_index=index,
        action=action,
        node=check.node,
        service=check.service_name,
        service_id=check.service_id,
        check_id=check.check_id,
        old_status=old_status,
        status=status,
        output=output[:MAX_OUTPUT_CHARACTERS],
    )


def _describe_registration(node: str, row: Node | NodeService, action: str, index: int, changed_at: int = 0) -> r.CatalogRow:
    change = r.CatalogRow(time=changed_at, state_index=index, action=action, kind="node", node=node)
    if isinstance(row, Node):
        return change
    return replace(change, kind="service", service=row.service, service_id=row.id, override=get_override_text(row))


def _select_continued(versions: Iterable[KeyChange], index: int) -> Iterator[KeyChange]:
    """Yield the changes for each key whose first change in `versions` directly follows its state at `index`.

    Every other key had an intermediate version that is missing from `versions`, for example one written in another Raft group.
    """
    is_continued: dict[str, bool] = {}
    return (each for each in versions if is_continued.setdefault(each.key, each.old is None or each.old.modify_index <= index))


def _describe_versions(changes: Iterable[KeyChange], changed_at: int) -> Iterator[r.KeyRow]:
    """Yield one row for each key that a command changed.

    If a transaction writes a key several times, only the last value is recorded, because no client could have read the others.
    """
    by_key: dict[str, KeyChange] = {}
    for change in changes:
        by_key[change.key] = replace(by_key[change.key], new=change.new) if change.key in by_key else change
    for key, change in by_key.items():
        if change.new is not None:
            row = _describe_key(change.new, r.MODIFIED if change.old else r.CREATED, changed_at)
        elif change.old or change.dropped_index:
            row = r.KeyRow(time=changed_at, state_index=change.index, action=r.DELETED, key=key)
        else:
            continue
        row = row.with_author(change.author)
        yield replace(row, previous_index=change.dropped_index) if change.dropped_index else row


def _describe_key(entry: DirEntry, action: str, changed_at: int = 0) -> r.KeyRow:
    return r.KeyRow(
        time=changed_at,
        state_index=entry.modify_index,
        action=action,
        key=entry.key,
        value=entry.value or None,
        flags=entry.flags,
    )


@lru_cache(maxsize=1)
def _parse_time(text: str) -> int:
    return int(datetime.fromisoformat(text).timestamp()) * r.SECOND if text else 0
