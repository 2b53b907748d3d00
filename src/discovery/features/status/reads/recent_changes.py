"""Latest changes of keys, nodes, services and checks, with their times and former states."""

from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from operator import attrgetter

from msgspec.structs import replace

from discovery.acl import permissions
from discovery.base.identifiers import fold
from discovery.features.status.schema import MAX_RESULTS, RecentChange, RecentChanges, RecentChangesRequest, RecentRestore
from discovery.model.overrides import get_override_text
from discovery.model.records import HealthCheck, NodeService
from discovery.state.change_feed import CHECK, KEY, KINDS, NODE, SERVICE, Transition, changes_status
from discovery.state.containers.tables import Steps
from discovery.state.store import StateStore

from .checks import find_state, shorten_output

MayRead = Callable[[str, str], bool]
"""Function that returns whether the token may read the resource with a name."""


def list_changes(store: StateStore, request: RecentChangesRequest, may_read: MayRead) -> Steps[RecentChanges]:
    """Return the latest changes that match the request, newest first."""
    index = store.index
    limit = min(request.limit, MAX_RESULTS)
    since = request.since if request.since <= index else 0
    keys = store.feed.list_keys_after(since) if includes_keys(request) else []
    transitions = filter(_is_notable, reversed(store.feed.list_transitions_after(since)))
    catalog_changes = yield from _select_transitions(transitions, request, may_read, limit)
    key_changes = yield from _select_keys(store, keys, request.key_prefix, may_read, limit)
    changes = sorted(catalog_changes + key_changes, key=attrgetter("index"), reverse=True)
    return RecentChanges(index=index, changes=changes[:limit])


def describe_restore(store: StateStore) -> RecentRestore | None:
    """Return the restore after which the changes begin, if there is one."""
    if (restore := store.feed.restore) is None:
        return None
    time = f"{datetime.fromtimestamp(restore.unix_seconds, UTC):%Y-%m-%dT%H:%M:%SZ}" if restore.unix_seconds else ""
    return RecentRestore(time=time, is_partial=restore.is_partial)


def includes_keys(request: RecentChangesRequest) -> bool:
    return KEY in (request.kinds or KINDS) and not request.node and not request.service


def _is_notable(transition: Transition) -> bool:
    return not isinstance(transition.new or transition.old, HealthCheck) or changes_status(transition)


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
            changes.append(describe_key(store, index, key))
        yield
    return changes


def describe_key(store: StateStore, index: int, key: str) -> RecentChange:
    """Return the last change of a key, which has this index."""
    (entry,) = store.kv.rows.get_all([key])
    action = name_action(is_new=entry is not None and entry.create_index == index, exists=entry is not None)
    return RecentChange(index=index, time=store.feed.find_key_time(index), kind=KEY, action=action, key=key)


def _select_transitions(
    transitions: Iterable[Transition], request: RecentChangesRequest, may_read: MayRead, limit: int
) -> Steps[list[RecentChange]]:
    changes: list[RecentChange] = []
    kinds = request.kinds or KINDS
    for transition in transitions:
        if len(changes) >= limit:
            break
        if is_selected(transition, request, may_read) and (change := describe_transition(transition)).kind in kinds:
            changes.append(change)
        yield
    return changes


def is_selected(transition: Transition, request: RecentChangesRequest, may_read: MayRead) -> bool:
    """Return whether the transition concerns the node and the service of the request, and the token may read it."""
    name = _find_service_name(transition)
    if (request.node and fold(transition.node) != fold(request.node)) or (
        request.service and fold(name) != fold(request.service)
    ):
        return False
    return may_read(permissions.NODE, transition.node) and (not name or may_read(permissions.SERVICE, name))


def _find_service_name(transition: Transition) -> str:
    row = transition.new or transition.old
    if isinstance(row, NodeService):
        return row.service
    return row.service_name if isinstance(row, HealthCheck) else ""


def describe_transition(transition: Transition) -> RecentChange:
    old = transition.old
    new = transition.new
    action = name_action(is_new=old is None, exists=new is not None)
    change = RecentChange(index=transition.index, time=transition.time, kind=NODE, action=action, node=transition.node)
    row = new or old
    if isinstance(row, NodeService):
        change = replace(change, kind=SERVICE, service_name=row.service, service_id=row.id)
        if isinstance(old, NodeService) and get_override_text(old) != get_override_text(row):
            return replace(change, override=get_override_text(row) or "-reset")
        return change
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


def name_action(*, is_new: bool, exists: bool) -> str:
    if is_new:
        return "created"
    return "modified" if exists else "deleted"
