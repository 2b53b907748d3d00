"""Latest changes of keys, nodes, services and checks, with their times and former states."""

from collections.abc import Callable, Iterator
from heapq import merge
from itertools import takewhile

from msgspec.structs import replace

from discovery.acl import permissions
from discovery.model.records import HealthCheck, NodeService
from discovery.model.ui_reads import MAX_RESULTS, RecentChange, RecentChanges, RecentChangesRequest
from discovery.state.change_feed import CHECK, KEY, KINDS, NODE, SERVICE, Transition
from discovery.state.lookup import fold
from discovery.state.store import StateStore
from discovery.state.tables import Steps

from .checks import find_state, shorten_output

MayRead = Callable[[str, str], bool]
"""Function that returns whether the token may read the resource with a name."""


def list_changes(store: StateStore, request: RecentChangesRequest, may_read: MayRead) -> Steps[RecentChanges]:
    """Return the latest changes that match the request, newest first."""
    index, limit = store.index, min(request.limit, MAX_RESULTS)
    since = request.since if request.since <= index else 0
    catalog_changes, key_changes = _iterate_catalog(store, since), _iterate_keys(store, since, index)
    found: list[list[RecentChange]] = []
    for candidates in (catalog_changes, key_changes) if includes_keys(request) else (catalog_changes,):
        found.append([])
        for change in candidates:
            if len(found[-1]) >= limit:
                break
            if change is not None and _matches(change, request) and _is_visible(change, may_read):
                found[-1].append(change)
            yield
    return RecentChanges(index=index, changes=list(merge(*found, key=lambda change: -change.index))[:limit])


def includes_keys(request: RecentChangesRequest) -> bool:
    return KEY in (request.kinds or KINDS) and not request.node and not request.service


def _matches(change: RecentChange, request: RecentChangesRequest) -> bool:
    if change.kind == KEY:
        return change.key.startswith(request.key_prefix)
    return (
        change.kind in (request.kinds or KINDS)
        and fold(request.node) in ("", fold(change.node))
        and fold(request.service) in ("", fold(change.service_name))
    )


def _is_visible(change: RecentChange, may_read: MayRead) -> bool:
    if change.kind == KEY:
        return may_read(permissions.KEY, change.key)
    return may_read(permissions.NODE, change.node) and (
        not change.service_name or may_read(permissions.SERVICE, change.service_name)
    )


def _iterate_keys(store: StateStore, since: int, until: int) -> Iterator[RecentChange | None]:
    """Yield the last change of each key, and None for all other records, so that the caller can pause."""
    seen: set[str] = set()
    for record in store.feed.iterate_after(since):
        kind, key = record.item[:2]
        if kind != KEY or key in seen or record.index > until:
            yield None
            continue
        seen.add(key)
        (entry,) = store.kv_get_all([key])
        action = _name_action(is_new=entry is not None and entry.create_index == record.index, exists=entry is not None)
        yield RecentChange(index=record.index, time=store.feed.find_key_time(record.index), kind=KEY, action=action, key=key)


def _iterate_catalog(store: StateStore, since: int) -> Iterator[RecentChange | None]:
    return map(_describe, takewhile(lambda transition: transition.index > since, reversed(list(store.feed.transitions))))


def _describe(transition: Transition) -> RecentChange:
    old, new = transition.old, transition.new
    action = _name_action(is_new=old is None, exists=new is not None)
    change = RecentChange(index=transition.index, time=transition.time, kind=NODE, action=action, node=transition.node)
    row = new or old
    if isinstance(row, NodeService):
        return replace(change, kind=SERVICE, service_name=row.service, service_id=row.id)
    if not isinstance(row, HealthCheck):
        return change
    return replace(
        change,
        kind=CHECK,
        service_name=row.service_name,
        service_id=row.service_id,
        check_id=row.check_id,
        name=row.name,
        status=find_state(row) if new is not None else "",
        previous_status=find_state(old) if isinstance(old, HealthCheck) else "",
        output=shorten_output(row),
    )


def _name_action(*, is_new: bool, exists: bool) -> str:
    return "created" if is_new else "modified" if exists else "deleted"
