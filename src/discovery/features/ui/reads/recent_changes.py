"""Latest changes of keys, nodes, services and checks, with their times and former states."""

from collections.abc import Callable, Iterable
from operator import attrgetter

from msgspec.structs import replace

from discovery.acl import permissions
from discovery.features.ui.schema import MAX_RESULTS, RecentChange, RecentChanges, RecentChangesRequest
from discovery.model.identifiers import fold
from discovery.model.records import PASSING, HealthCheck, NodeService
from discovery.state.change_feed import CHECK, KEY, KINDS, NODE, SERVICE, Transition
from discovery.state.store import StateStore
from discovery.state.tables import Steps

from .checks import find_state, shorten_output

MayRead = Callable[[str, str], bool]
"""Function that returns whether the token may read the resource with a name."""


def list_changes(store: StateStore, request: RecentChangesRequest, may_read: MayRead) -> Steps[RecentChanges]:
    """Return the latest changes that match the request, newest first."""
    index, limit = store.index, min(request.limit, MAX_RESULTS)
    since = request.since if request.since <= index else 0
    keys = store.feed.list_keys_after(since) if includes_keys(request) else []
    transitions = filter(_is_notable, reversed(store.feed.list_transitions_after(since)))
    catalog_changes = yield from _select_transitions(transitions, request, may_read, limit)
    key_changes = yield from _select_keys(store, keys, request.key_prefix, may_read, limit)
    changes = sorted(catalog_changes + key_changes, key=attrgetter("index"), reverse=True)
    return RecentChanges(index=index, changes=changes[:limit])


def includes_keys(request: RecentChangesRequest) -> bool:
    return KEY in (request.kinds or KINDS) and not request.node and not request.service


def _is_notable(transition: Transition) -> bool:
    """Return False for a check that has the same status as before. One that does not exist counts as passing."""
    if not isinstance(transition.new or transition.old, HealthCheck):
        return True
    before, after = (row.status if isinstance(row, HealthCheck) else PASSING for row in (transition.old, transition.new))
    return before != after


def _select_keys(
    store: StateStore, keys: list[tuple[int, str]], prefix: str, may_read: MayRead, limit: int
) -> Steps[list[RecentChange]]:
    """Return the last change of each key."""
    changes: list[RecentChange] = []
    seen: set[str] = set()
    for index, key in keys:
        if key in seen or not key.startswith(prefix):
            continue
        if len(changes) >= limit:
            break
        seen.add(key)
        if may_read(permissions.KEY, key):
            (entry,) = store.kv.rows.get_all([key])
            action = _name_action(is_new=entry is not None and entry.create_index == index, exists=entry is not None)
            changes.append(RecentChange(index=index, time=store.feed.find_key_time(index), kind=KEY, action=action, key=key))
        yield
    return changes


def _select_transitions(
    transitions: Iterable[Transition], request: RecentChangesRequest, may_read: MayRead, limit: int
) -> Steps[list[RecentChange]]:
    changes: list[RecentChange] = []
    kinds, node, service = request.kinds or KINDS, fold(request.node), fold(request.service)
    for transition in transitions:
        if len(changes) >= limit:
            break
        name = _find_service_name(transition)
        if (node and fold(transition.node) != node) or (service and fold(name) != service):
            continue
        is_visible = may_read(permissions.NODE, transition.node) and (not name or may_read(permissions.SERVICE, name))
        if is_visible and (change := _describe(transition)).kind in kinds:
            changes.append(change)
        yield
    return changes


def _find_service_name(transition: Transition) -> str:
    row = transition.new or transition.old
    return row.service if isinstance(row, NodeService) else row.service_name if isinstance(row, HealthCheck) else ""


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
