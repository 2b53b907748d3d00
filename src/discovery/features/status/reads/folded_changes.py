"""Latest changes with one line for each burst of similar ones. Changes that the token may not read are dropped before folding."""

from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from datetime import datetime
from functools import lru_cache, partial
from itertools import pairwise
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec.structs import replace

from discovery.acl import permissions
from discovery.base.identifiers import fold
from discovery.features.status.schema import MAX_RESULTS, Burst, RecentChange, RecentChanges, RecentChangesRequest, limit_changes
from discovery.model.deregister_everywhere import MARKER_PREFIX
from discovery.model.records import CRITICAL, MAINTENANCE, PASSING, WARNING, HealthCheck, NodeService
from discovery.state import change_feed
from discovery.state.change_feed import CHECK, KINDS, NODE, SERVICE, Transition
from discovery.state.containers.tables import Steps
from discovery.state.store import StateStore

from .checks import find_state, shorten_output
from .recent_changes import MayRead, describe_key, describe_transition, includes_keys, is_selected, name_action

_BURST_PAUSE_SECONDS: Final = 10
"""Longest time between two changes of a burst."""
_FLAPPING_PAUSE_SECONDS: Final = 300
_MIN_FLAPS: Final = 3
"""A failure and its recovery do not count as flapping."""
_MIN_KEYS: Final = 3
_MAX_LISTED: Final = 50
"""Number of changes that a line lists."""
_URGENCY: Final = (CRITICAL, WARNING, MAINTENANCE, PASSING, "")


@dataclass
class _Line:
    """Burst while it is collected. `items` are the distinct things that it counts."""

    since: str
    listed: list[RecentChange] = field(default_factory=list)
    items: set[Hashable] = field(default_factory=set)
    services: set[str] = field(default_factory=set)
    prefix: str | None = None
    flapping: dict[Hashable, RecentChange] = field(default_factory=dict)
    """Newest change of each flapping check."""
    is_partial: bool = False

    def add(self, item: Hashable, describe: Callable[[], RecentChange]) -> None:
        self.items.add(item)
        if len(self.listed) < _MAX_LISTED:
            self.listed.append(describe())

    def finish(self) -> RecentChange:
        """Return the newest change with its burst. A service has priority over its sidecar, and a failing check over others."""
        if len(self.listed) == 1:
            return self.listed[0]
        newest = self.listed[0]
        if self.flapping:
            shown = min(self.flapping.values(), key=lambda change: _URGENCY.index(change.status))
        else:
            shown = min(self.listed, key=lambda change: bool(change.sidecar_of))
        burst = Burst(
            count=len(self.items),
            since=self.since,
            prefix=self.prefix or "",
            services=len(self.services),
            is_flapping=bool(self.flapping),
            is_partial=self.is_partial,
            changes=self.listed,
        )
        return replace(shown, index=newest.index, time=newest.time, burst=burst)


class _Lines:
    """Lines of changes that arrive newest first."""

    def __init__(self) -> None:
        self.all: list[_Line] = []
        self._oldest: dict[Hashable, _Line] = {}

    def find(self, topic: Hashable, time: str, pause_seconds: int = _BURST_PAUSE_SECONDS) -> _Line:
        """Return the line to which a change of this topic and time belongs."""
        line = self._oldest.get(topic)
        if line is None or (line.since != time and not _is_near(line.since, time, pause_seconds)):
            line = self._oldest[topic] = _Line(time)
            self.all.append(line)
        line.since = time
        return line

    def mark_partial(self, oldest_time: str) -> None:
        """Mark the bursts that may have begun before the oldest change that the server remembers."""
        for line in self._oldest.values():
            line.is_partial |= _is_near(line.since, oldest_time, _BURST_PAUSE_SECONDS)


class _Event(NamedTuple):
    """Visible transition. `service` and `instance_id` of a sidecar are those of its service, and empty for a node."""

    transition: Transition
    service: str = ""
    instance_id: str = ""
    is_sidecar: bool = False

    @property
    def item(self) -> tuple[str, str]:
        return self.transition.node, self.instance_id

    def describe(self, failing: HealthCheck | None = None) -> RecentChange:
        """Return the change. `failing` is a check with which the instance or the node was registered."""
        change = replace(describe_transition(self.transition), sidecar_of=self.service if self.is_sidecar else "")
        if failing is None:
            return change
        return replace(change, name=failing.name, status=find_state(failing), output=shorten_output(failing))


class _HealthEvent(NamedTuple):
    """Change of a check. `is_cut`: the check may have flapped before the changes that the server remembers."""

    state_index: int
    event: _Event
    is_flapping: bool
    is_cut: bool


def fold_changes(store: StateStore, request: RecentChangesRequest, may_read: MayRead) -> Steps[RecentChanges]:
    """Return the lines for the latest changes that match the request, newest first."""
    index = store.index
    request = replace(request, since=request.since if request.since <= index else 0, kinds=request.kinds or list(KINDS))
    changes = yield from _fold_registrations(store, request, may_read)
    if CHECK in request.kinds:
        changes += yield from _fold_health(store, request, may_read)
    if includes_keys(request):
        changes += yield from _fold_keys(store, request, may_read)
    changes.sort(key=attrgetter("index"), reverse=True)
    return RecentChanges(index=index, changes=limit_changes(request, changes))


def _fold_keys(store: StateStore, request: RecentChangesRequest, may_read: MayRead) -> Steps[list[RecentChange]]:
    """Return the last change of each key, folded by directory and by whether the key was deleted."""
    feed = store.feed
    lines = _Lines()
    depth = len(request.fold_below or "")
    # The ranges report their keys, even while these return to the main group.
    omitted = (MARKER_PREFIX, *(() if request.is_part else store.kv.find_excluded(request.key_prefix)))
    keys = feed.list_keys_after(request.since)
    times = feed.list_key_times()
    time = ""
    seen: set[str] = set()
    for index, key in keys:
        yield
        while times and times[-1][0] > index:
            times.pop()
        time = times[-1][1] if times else ""
        if key in seen or not key.startswith(request.key_prefix) or key.startswith(omitted):
            continue
        seen.add(key)
        if not may_read(permissions.KEY, key):
            continue
        (entry,) = store.kv.rows.get_all([key])
        line = lines.find((key[: key.find("/", depth) + 1], entry is None), time)
        while line.prefix is None or not key.startswith(line.prefix):
            line.prefix = _find_parent_prefix(key if line.prefix is None else line.prefix[:-1])
        line.add(key, partial(describe_key, store, index, key))
        if len(lines.all) > MAX_RESULTS:
            break
    if not feed.is_complete_after(max(request.since, feed.started_at)):
        lines.mark_partial(time)
    return [change for line in lines.all for change in (line.listed if len(line.items) < _MIN_KEYS else [line.finish()])]


def _find_parent_prefix(key: str) -> str:
    return key[: key.rfind("/") + 1]


def _fold_registrations(store: StateStore, request: RecentChangesRequest, may_read: MayRead) -> Steps[list[RecentChange]]:
    """Return the changes of nodes and instances, folded by action."""
    if NODE not in request.kinds and SERVICE not in request.kinds:
        return []
    feed = store.feed
    lines = _Lines()
    transitions = feed.list_transitions_after(request.since)
    failing: dict[tuple[int, str, str], HealthCheck] = {}
    for transition in reversed(transitions):
        yield
        row = transition.new or transition.old
        if isinstance(row, HealthCheck):
            if transition.old is None and row.status != PASSING:
                failing[transition.index, transition.node, row.service_id] = row
            continue
        kind, row_id = (SERVICE, row.id) if isinstance(row, NodeService) else (NODE, "")
        if kind in request.kinds and _is_selected(transition, row, request, may_read):
            event = _to_event(transition, row, may_read)
            line = lines.find(
                (kind, name_action(is_new=transition.old is None, exists=transition.new is not None)), transition.time
            )
            line.add(event.item, partial(event.describe, failing.get((transition.index, transition.node, row_id))))
            if event.service:
                line.services.add(fold(event.service))
    if transitions and not feed.has_transitions_after(max(request.since, feed.started_at)):
        lines.mark_partial(transitions[0].time)
    return [line.finish() for line in lines.all]


def _fold_health(store: StateStore, request: RecentChangesRequest, may_read: MayRead) -> Steps[list[RecentChange]]:
    """Return the changes of checks, folded by service and new state. The flapping checks of a service have one line."""
    checks = list(store.feed.health.values())
    lines = _Lines()
    found: list[_HealthEvent] = []
    for check in checks:
        yield
        visible = [
            each
            for each in check.transitions
            if each.index > request.since and _is_selected(each, check.owner, request, may_read)
        ]
        for run in _split_at_pauses(visible):
            is_cut = len(visible) == change_feed.MAX_CHANGES_PER_CHECK and run[-1] is visible[-1]
            flaps = sum(not _awaits_result(each.old or each.new) for each in run)
            found += [
                _HealthEvent(each.index, _to_event(each, check.owner, may_read), flaps >= _MIN_FLAPS, is_cut) for each in run
            ]
    found.sort(key=attrgetter("state_index"), reverse=True)
    for index, event, is_flapping, is_cut in found:
        yield
        transition = event.transition
        row = transition.new or transition.old
        assert isinstance(row, HealthCheck)
        subject = (fold(event.service), "" if event.service else row.check_id)
        if is_flapping:
            line = lines.find(subject, transition.time, _FLAPPING_PAUSE_SECONDS)
            line.is_partial |= is_cut
            if (transition.node, row.check_id) not in line.flapping:
                line.flapping[transition.node, row.check_id] = event.describe()
            line.add((index, transition.node, row.check_id), event.describe)
        else:
            lines.find((subject, find_state(row), transition.new is None), transition.time).add(event.item, event.describe)
    if len(checks) == change_feed.MAX_CHANGED_CHECKS:
        lines.mark_partial(checks[0].transitions[0].time)
    return [line.finish() for line in lines.all]


def _awaits_result(check: object) -> bool:
    """Return whether a check is new, and critical only because it has not run yet. Its creation and first result are no flaps."""
    if not isinstance(check, HealthCheck):
        return False
    return check.create_index == check.modify_index and not check.output and find_state(check) == CRITICAL


def _split_at_pauses(transitions: list[Transition]) -> list[list[Transition]]:
    runs = [transitions[:1]] if transitions else []
    for newer, older in pairwise(transitions):
        if not _is_near(newer.time, older.time, _FLAPPING_PAUSE_SECONDS):
            runs.append([])
        runs[-1].append(older)
    return runs


def _is_selected(transition: Transition, owner: object, request: RecentChangesRequest, may_read: MayRead) -> bool:
    """Return whether a visible transition matches the request. Those of a sidecar match its service too."""
    if request.service and isinstance(owner, NodeService) and owner.proxy.destination_service_name:
        event = _to_event(transition, owner, may_read)
        request = replace(request, service="") if fold(event.service) == fold(request.service) else request
    return is_selected(transition, request, may_read)


def _to_event(transition: Transition, owner: object, may_read: MayRead) -> _Event:
    if not isinstance(owner, NodeService):
        return _Event(transition)
    row = transition.new or transition.old
    # The check may have belonged to a different service before, and only that permission was checked.
    if isinstance(row, HealthCheck) and (row.service_name, row.service_id) != (owner.service, owner.id):
        return _Event(transition, row.service_name, row.service_id)
    service = owner.proxy.destination_service_name
    if service and may_read(permissions.SERVICE, service):
        return _Event(transition, service, owner.proxy.destination_service_id or service, is_sidecar=True)
    return _Event(transition, owner.service, owner.id)


def _is_near(first: str, second: str, seconds: int) -> bool:
    return abs(_parse_time(first) - _parse_time(second)) <= seconds


@lru_cache(maxsize=16)
def _parse_time(time: str) -> float:
    """Return seconds since 1970. All unknown times are 0, so they belong to one burst."""
    return datetime.fromisoformat(time).timestamp() if time else 0.0
