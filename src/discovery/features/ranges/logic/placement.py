"""Replica placement: a pure function that computes the next range table update from the table and the reports.

The table says which replicas a range should have, and the range's leader changes its Raft configuration to match
(`membership.py`). Replacing a replica takes four steps:

1. The controller adds the new replica to the table. Once its server has created the directory, it is marked as `started`.
2. The leader adds it as a learner, and promotes it when it has caught up.
3. The controller marks the old replica as `leaving`, and the leader removes it from the Raft configuration.
4. The controller drops the old replica from the table, and its server deletes the directory.

No step depends on the controller's memory, so a new main leader can resume from the table alone. The rules that create, split,
merge and delete ranges are in `prefixes.py`.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from discovery.features.ranges.schema import Range, RangedPrefix, RangeReplica

from .actions import (
    Action,
    choose_server,
    count_leaders,
    count_zones,
    create_replica,
    list_candidates,
    put_prefix,
    put_range,
    remove_range,
)
from .declarations import choose_replica_count, recover_ranges
from .prefixes import choose_prefix_action
from .survey import RangeView, ServerView, Survey, can_remove


def choose_action(survey: Survey) -> Action | None:
    """Return the most urgent table update, or None if there is nothing to do until the reports change."""
    views = survey.list_ranges()
    for rule in _RANGE_RULES:
        for view in views:
            if action := rule(survey, view):
                return action
    if not any(row.phase for row in survey.table.ranges):
        for prefix in survey.table.prefixes:
            if action := _follow_main_group(survey, prefix) or choose_prefix_action(survey, prefix):
                return action
    return _balance_replicas(survey, views) or _forget_servers(survey)


def _follow_main_group(survey: Survey, prefix: RangedPrefix) -> Action | None:
    if (count := choose_replica_count(survey, prefix)) == prefix.replicas:
        return None
    table = put_prefix(survey.table, replace(prefix, replicas=count))
    return Action(table, "matching range replicas to the number of voters", {"prefix": prefix.prefix, "replicas": count})


# --- Replica changes ---


def _put_replica(survey: Survey, view: RangeView, replica: RangeReplica, event: str) -> Action:
    replicas = sorted({each.id: each for each in (*view.row.replicas, replica)}.values(), key=lambda each: each.id)
    table = put_range(survey.table, replace(view.row, replicas=tuple(replicas)))
    return Action(replace(table, next_id=max(table.next_id, replica.id + 1)), event, _describe(survey, view, replica))


def _describe(survey: Survey, view: RangeView, replica: RangeReplica) -> dict[str, object]:
    return {"range": view.row.id, "replica": replica.id, "server": survey.get_server(replica.server).name}


def _add_replica(survey: Survey, view: RangeView, server: ServerView, event: str) -> Action | None:
    """Add a replica, unless the server is receiving the snapshot of another range."""
    if server.id in survey.receiving_servers:
        return None
    return _put_replica(survey, view, create_replica(survey.table, survey.table.next_id, server), event)


def _retire_replica(survey: Survey, view: RangeView, replica: RangeReplica, event: str) -> Action | None:
    """Mark a replica as leaving, provided that the remaining replicas have a healthy quorum."""
    if not can_remove((view.members[each.id] for each in view.staying if each.id in view.members), replica.id):
        return None
    return _put_replica(survey, view, replace(replica, leaving=True), event)


# --- Rules for each range ---


def _mark_started(survey: Survey, view: RangeView) -> Action | None:
    for replica in view.staying:
        if not replica.started and any(report.id == replica.id for report in view.reports):
            return _put_replica(survey, view, replace(replica, started=True), "starting range replica")
    return None


def _end_recovery(survey: Survey, view: RangeView) -> Action | None:
    if not view.row.recovery or view.leader is None or set(view.members) != {view.row.recovery}:
        return None
    return Action(put_range(survey.table, replace(view.row, recovery=0)), "range recovered", {"range": view.row.id})


def _recover_from_all(survey: Survey, view: RangeView) -> Action | None:
    """Recover from the newest log if all replicas are running but too few may vote. Waiting cannot turn up a newer log."""
    if view.row.recovery or view.has_majority or len(view.reports) < len(view.row.replicas):
        return None
    if not any(each.is_rebuilding and each.last_index for each in view.reports) or (survivor := view.find_survivor()) is None:
        return None
    event = "too few replicas of range may vote, continuing from the newest log; writes are lost if most were older copies"
    return Action(recover_ranges(survey, [view.row.id]), event, _describe(survey, view, survivor))


def _drop_removed(survey: Survey, view: RangeView) -> Action | None:
    for replica in view.row.replicas:
        if replica.leaving and view.leader and replica.id not in view.members:
            row = replace(view.row, replicas=tuple(each for each in view.row.replicas if each.id != replica.id))
            return Action(put_range(survey.table, row), "range replica removed", _describe(survey, view, replica))
    return None


def _drop_stuck_range(survey: Survey, view: RangeView) -> Action | None:
    """Drop a new, empty range that cannot elect a leader. It is then recreated on other servers."""
    if view.has_data or view.leader or not any(map(view.must_go, view.staying)):
        return None
    return Action(remove_range(survey.table, view.row.id), "dropping empty range without a leader", {"range": view.row.id})


def _retire_useless(survey: Survey, view: RangeView) -> Action | None:
    """Remove a replica that does not contribute to quorum, which frees its server for a new replica."""
    for replica in view.staying if view.leader else ():
        if view.is_lost(replica) or (view.must_go(replica) and not view.is_voter(replica)):
            return _retire_replica(survey, view, replica, "removing unusable range replica")
    return None


def _can_change(view: RangeView) -> bool:
    return view.leader is not None and not view.row.recovery and not view.newcomers


def _retire_surplus(survey: Survey, view: RangeView) -> Action | None:
    if not _can_change(view) or len(view.staying) <= view.wanted:
        return None
    zones = count_zones(survey, view.staying)
    load = survey.replica_counts

    def rank(replica: RangeReplica) -> tuple[int, ...]:
        zone = survey.get_server(replica.server).failure_domain
        return view.must_go(replica), not view.follows(replica), zones[zone], load[replica.server], -replica.id

    return _retire_replica(survey, view, max(view.staying, key=rank), "removing range replica")


def _restore_missing(survey: Survey, view: RangeView) -> Action | None:
    """Add a replica to replace one that is missing, has failed, or is on a draining or leaving server."""
    kept = [each for each in view.staying if not view.must_go(each)]
    if not _can_change(view) or len(kept) >= view.wanted or len(view.staying) > view.wanted:
        return None
    if any(each.leaving and not view.follows(each) for each in view.row.replicas):
        # Wait for the leaving replica to be removed. That is quick, and its server may then be the best choice.
        return None
    if server := choose_server(survey, view.row.replicas, kept):
        return _add_replica(survey, view, server, "adding replica to range")
    # Like the main group, a range shrinks when a server leaves. Otherwise it would lose quorum when a second server leaves.
    for replica in view.staying if kept else ():
        if survey.get_server(replica.server).is_leaving:
            return _retire_replica(survey, view, replica, "removing range replica, no server can replace it")
    return None


def _separate_zones(survey: Survey, view: RangeView) -> Action | None:
    """Add a replica in another zone. `_retire_surplus` then removes one from the zone with the most replicas."""
    zones = count_zones(survey, view.staying)
    server = choose_server(survey, view.row.replicas, view.staying) if view.is_settled and max(zones.values()) > 1 else None
    if server is None or server.id in survey.avoided_until or max(zones.values()) - zones[server.failure_domain] < 2:
        return None
    return _add_replica(survey, view, server, "adding replica to range in another zone")


_RANGE_RULES: Final[tuple[Callable[[Survey, RangeView], Action | None], ...]] = (
    _mark_started,
    _end_recovery,
    _recover_from_all,
    _drop_removed,
    _drop_stuck_range,
    _retire_useless,
    _retire_surplus,
    _restore_missing,
    _separate_zones,
)


# --- Balance ---


def _are_settled(views: Iterable[RangeView]) -> bool:
    """Return whether rebalancing may run. It makes one change at a time, and waits while more urgent changes are in progress."""
    return all(view.is_settled and view.row.span and not view.row.phase for view in views)


def _balance_replicas(survey: Survey, views: Sequence[RangeView]) -> Action | None:
    """Start moving a replica to a server that has at least two fewer replicas than its current server.

    This only adds the new replica. `_retire_surplus` removes the old one later.
    """
    load = survey.replica_counts
    best: tuple[int, RangeView, ServerView] | None = None
    for view in views if _are_settled(views) else ():
        for server in list_candidates(survey, view.row.replicas):
            if server.id in survey.avoided_until or max(load[each.server] for each in view.staying) - load[server.id] < 2:
                continue
            zones = count_zones(survey, view.staying) + Counter([server.failure_domain])
            ranks = [(zones[survey.get_server(each.server).failure_domain], load[each.server]) for each in view.staying]
            crowding, highest = max(ranks)
            gain = highest - load[server.id]
            if crowding >= zones[server.failure_domain] and gain >= 2 and (best is None or gain > best[0]):
                best = gain, view, server
    return _add_replica(survey, best[1], best[2], "adding replica to range for balance") if best else None


def choose_new_leader(survey: Survey) -> tuple[Range, RangeReplica] | None:
    """Return a range and the replica that should take over as its leader, or None if leadership is balanced.

    The current leader's server must lead at least two more ranges than the new leader's server.
    """
    views = survey.list_ranges()
    leaders = count_leaders(survey)
    # Rule out the whole server: its replicas share a disk, but some may not have noticed a disk failure yet.
    unfit = {each.server for view in views if view.leader for each in view.staying if each.id in view.leader.unfit_to_lead}
    options = [
        (leaders[old.server] - leaders[new.server], view.row, new)
        for view in (views if _are_settled(views) and not survey.table.moves else ())
        for old in view.staying
        for new in view.staying
        if view.leader and old.id == view.leader.id and not survey.is_vacated(new.server)
        if new.server not in unfit
    ]
    best = max(options, key=lambda option: option[0], default=None)
    return (best[1], best[2]) if best and best[0] >= 2 else None


# --- Servers ---


def _forget_servers(survey: Survey) -> Action | None:
    """Remove servers that the cluster no longer knows from the draining list."""
    table = survey.table
    known = {*survey.servers, *(each.server for row in table.ranges for each in row.replicas)}
    draining = tuple(each for each in table.draining if each in known)
    if draining == table.draining:
        return None
    return Action(replace(table, draining=draining), "forgetting drained server that has left", {})
