"""Placement: the next change of the range table, as a pure function of the table and the reports.

The table says which replicas a range should have, and the range's leader changes its Raft configuration to match
(`membership.py`). A replacement has these steps:

1. The table gets the new replica. Its server creates the directory and reports it, and the table marks it as `started`.
2. The leader adds it as a learner, and promotes it when it has caught up.
3. The table marks the old replica as `leaving`, and the leader removes it.
4. The table drops the old replica, and its server deletes the directory.

No step depends on what an earlier controller remembers, so a new main leader continues from the table.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from discovery.features.ranges.schema import Move, Range, RangedPrefix, RangeReplica, RangeTable
from discovery.features.ranges.spans import MAIN, Span, span_of

from .survey import RangeView, ServerView, Survey, can_remove

MAX_REPLICAS_PER_PROCESS: Final = 64


class Action(NamedTuple):
    """New table, with the event and the fields for the log."""

    table: RangeTable
    event: str
    details: dict[str, object]


def choose_action(survey: Survey) -> Action | None:
    """Return the most urgent change of the table. None: there is nothing to do until the reports change."""
    views = survey.list_ranges()
    for rule in _RANGE_RULES:
        for view in views:
            if action := rule(survey, view):
                return action
    if not any(row.phase for row in survey.table.ranges):
        for prefix in survey.table.prefixes:
            own = [view for view in views if view.row.prefix == prefix.prefix]
            if action := (_delete_prefix if prefix.deleting else _create_prefix)(survey, prefix, own):
                return action
    return _forget_servers(survey)


# --- Choice of servers ---


def list_candidates(survey: Survey, replicas: Iterable[RangeReplica]) -> list[ServerView]:
    """Return the servers that can take another replica of a range that has `replicas`."""
    taken = {each.server for each in replicas}
    load = _count_replicas(survey.table)
    return [
        server
        for server in survey.servers.values()
        if server.is_up
        and server.id not in taken
        and not survey.is_vacated(server.id)
        and load[server.id] < server.processes * MAX_REPLICAS_PER_PROCESS
    ]


def _choose_server(survey: Survey, replicas: Sequence[RangeReplica], kept: Sequence[RangeReplica]) -> ServerView | None:
    """Return the candidate in the zone with the fewest of `kept`, and there the one with the fewest replicas."""
    zones, load = _count_zones(survey, kept), _count_replicas(survey.table)
    return min(
        list_candidates(survey, replicas), key=lambda each: (zones[each.failure_domain], load[each.id], each.name), default=None
    )


def _count_zones(survey: Survey, replicas: Iterable[RangeReplica]) -> Counter[tuple[str, str]]:
    return Counter(survey.get_server(each.server).failure_domain for each in replicas)


def _count_replicas(table: RangeTable) -> Counter[str]:
    return Counter(each.server for row in table.ranges for each in row.replicas if not each.leaving)


def _create_replica(table: RangeTable, replica_id: int, server: ServerView) -> RangeReplica:
    """Return a replica in the server's process with the fewest replicas."""
    load = Counter(each.process for row in table.ranges for each in row.replicas if each.server == server.id)
    return RangeReplica(id=replica_id, server=server.id, process=min(range(server.processes), key=load.__getitem__))


def add_range(survey: Survey, prefix: RangedPrefix) -> RangeTable | None:
    """Return the table with a new last row that has all its replicas and no span. None: there are too few servers."""
    table = survey.table
    replicas: list[RangeReplica] = []
    for replica_id in range(table.next_id + 1, table.next_id + 1 + prefix.replicas):
        server = _choose_server(survey, replicas, replicas)
        if server is None:
            return None
        replicas.append(_create_replica(table, replica_id, server))
    row = Range(id=table.next_id, prefix=prefix.prefix, replicas=tuple(replicas), founder=replicas[0].id)
    return replace(table, next_id=replicas[-1].id + 1, ranges=(*table.ranges, row))


# --- Changes of the table ---


def put_range(table: RangeTable, row: Range) -> RangeTable:
    return replace(table, ranges=tuple(row if each.id == row.id else each for each in table.ranges))


def remove_range(table: RangeTable, range_id: int) -> RangeTable:
    """Return the table without a range and its move."""
    moves = tuple(move for move in table.moves if range_id not in (move.source, move.target))
    return replace(table, ranges=tuple(each for each in table.ranges if each.id != range_id), moves=moves)


def _put_replica(survey: Survey, view: RangeView, replica: RangeReplica, event: str) -> Action:
    replicas = sorted({each.id: each for each in (*view.row.replicas, replica)}.values(), key=lambda each: each.id)
    table = put_range(survey.table, replace(view.row, replicas=tuple(replicas)))
    return Action(replace(table, next_id=max(table.next_id, replica.id + 1)), event, _describe(survey, view, replica))


def _describe(survey: Survey, view: RangeView, replica: RangeReplica) -> dict[str, object]:
    return {"range": view.row.id, "replica": replica.id, "server": survey.get_server(replica.server).name}


def _add_replica(survey: Survey, view: RangeView, server: ServerView, event: str) -> Action | None:
    """Add a replica, unless the server is receiving the snapshot of another range."""
    receiving = (each.server for other in survey.list_ranges() if other.leader and other.has_data for each in other.newcomers)
    if server.id in receiving:
        return None
    return _put_replica(survey, view, _create_replica(survey.table, survey.table.next_id, server), event)


def _retire_replica(survey: Survey, view: RangeView, replica: RangeReplica, event: str) -> Action | None:
    """Mark a replica as leaving, if the staying ones then have a healthy majority."""
    if not can_remove((view.members[each.id] for each in view.staying if each.id in view.members), replica.id):
        return None
    return _put_replica(survey, view, replace(replica, leaving=True), event)


def _start_move(table: RangeTable, source: int, target: int, prefix: str, span: Span) -> Action | None:
    if table.find_move(source) or table.find_move(target):
        return None
    move = Move(id=table.next_id, source=source, target=target, prefix=prefix, span=span)
    details: dict[str, object] = {"move": move.id, "source": source, "target": target, "start": span.start, "end": span.end}
    return Action(replace(table, next_id=move.id + 1, moves=(*table.moves, move)), "moving keys between groups", details)


# --- Rules for each range ---


def _mark_started(survey: Survey, view: RangeView) -> Action | None:
    for replica in view.staying:
        if not replica.started and any(report.id == replica.id for report in view.reports):
            return _put_replica(survey, view, replace(replica, started=True), "starting replica of range")
    return None


def _end_recovery(survey: Survey, view: RangeView) -> Action | None:
    if not view.row.recovery or view.leader is None or set(view.members) != {view.row.recovery}:
        return None
    return Action(put_range(survey.table, replace(view.row, recovery=0)), "range recovered", {"range": view.row.id})


def _drop_removed(survey: Survey, view: RangeView) -> Action | None:
    for replica in view.row.replicas:
        if replica.leaving and view.leader and replica.id not in view.members:
            row = replace(view.row, replicas=tuple(each for each in view.row.replicas if each.id != replica.id))
            return Action(put_range(survey.table, row), "replica of range removed", _describe(survey, view, replica))
    return None


def _drop_stuck_range(survey: Survey, view: RangeView) -> Action | None:
    """Drop a new range that cannot elect a leader. It is created again on other servers."""
    if view.has_data or view.leader or not any(map(view.must_go, view.staying)):
        return None
    return Action(remove_range(survey.table, view.row.id), "dropping empty range without a leader", {"range": view.row.id})


def _retire_useless(survey: Survey, view: RangeView) -> Action | None:
    """Remove a replica that adds nothing to the majority. This frees its server for a new one."""
    for replica in view.staying if view.leader else ():
        if view.is_lost(replica) or (view.must_go(replica) and not view.is_voter(replica)):
            return _retire_replica(survey, view, replica, "removing unusable replica of range")
    return None


def _can_change(view: RangeView) -> bool:
    return view.leader is not None and not view.row.recovery and not view.newcomers


def _retire_surplus(survey: Survey, view: RangeView) -> Action | None:
    if not _can_change(view) or len(view.staying) <= view.wanted:
        return None
    zones, load = _count_zones(survey, view.staying), _count_replicas(survey.table)

    def rank(replica: RangeReplica) -> tuple[int, ...]:
        zone = survey.get_server(replica.server).failure_domain
        return view.must_go(replica), not view.follows(replica), zones[zone], load[replica.server], -replica.id

    return _retire_replica(survey, view, max(view.staying, key=rank), "removing replica of range")


def _restore_missing(survey: Survey, view: RangeView) -> Action | None:
    """Add a replica for one that is missing, has failed, or is on a server that is drained or leaves."""
    kept = [each for each in view.staying if not view.must_go(each)]
    if not _can_change(view) or len(kept) >= view.wanted or len(view.staying) > view.wanted:
        return None
    if any(each.leaving and not view.follows(each) for each in view.row.replicas):
        # Its removal takes only a moment, and its server may then be the best choice.
        return None
    if server := _choose_server(survey, view.row.replicas, kept):
        return _add_replica(survey, view, server, "adding replica to range")
    # Like the main group, a range shrinks when a server leaves. Otherwise the second one to leave would take its majority.
    for replica in view.staying if kept else ():
        if survey.get_server(replica.server).is_leaving:
            return _retire_replica(survey, view, replica, "removing replica of range, no server can replace it")
    return None


def _separate_zones(survey: Survey, view: RangeView) -> Action | None:
    """Add a replica in another zone. `_retire_surplus` then removes one from the zone that has the most."""
    server = _choose_server(survey, view.row.replicas, view.staying) if view.is_settled else None
    zones = _count_zones(survey, view.staying)
    if server is None or max(zones.values()) - zones[server.failure_domain] < 2:
        return None
    return _add_replica(survey, view, server, "adding replica to range in another zone")


_RANGE_RULES: Final[tuple[Callable[[Survey, RangeView], Action | None], ...]] = (
    _mark_started,
    _end_recovery,
    _drop_removed,
    _drop_stuck_range,
    _retire_useless,
    _retire_surplus,
    _restore_missing,
    _separate_zones,
)


# --- Rules for each prefix ---


def _create_prefix(survey: Survey, prefix: RangedPrefix, views: Sequence[RangeView]) -> Action | None:
    if not views:
        table = add_range(survey, prefix)
        return Action(table, "creating range", {"range": table.ranges[-1].id, "prefix": prefix.prefix}) if table else None
    if any(view.has_data for view in views) or not views[0].is_settled:
        return None
    return _start_move(survey.table, MAIN, views[0].row.id, prefix.prefix, span_of(prefix.prefix))


def _delete_prefix(survey: Survey, prefix: RangedPrefix, views: Sequence[RangeView]) -> Action | None:
    table = survey.table
    if not views:
        remaining = tuple(each for each in table.prefixes if each.prefix != prefix.prefix)
        return Action(replace(table, prefixes=remaining), "ranged prefix deleted", {"prefix": prefix.prefix})
    for view in views:
        if not view.has_data:
            return Action(remove_range(table, view.row.id), "dropping empty range", {"range": view.row.id})
        if view.row.span and view.leader:
            return _start_move(table, view.row.id, MAIN, prefix.prefix, view.row.span)
    return None


def _forget_servers(survey: Survey) -> Action | None:
    """End the draining of servers that the cluster no longer knows."""
    table = survey.table
    known = {*survey.servers, *(each.server for row in table.ranges for each in row.replicas)}
    draining = tuple(each for each in table.draining if each in known)
    if draining == table.draining:
        return None
    return Action(replace(table, draining=draining), "forgetting drained server that has left", {})
