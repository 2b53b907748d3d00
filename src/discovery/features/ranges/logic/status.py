"""State of the ranges as operators and autopilot see it."""

from discovery.features.ranges.schema import RangedPrefix, RangeReplica, control
from discovery.features.ranges.schema.control import DrainReply, PrefixStatus, RangeList, RangeStatus, RecoveryPlan, ReplicaStatus
from discovery.features.ranges.schema.spans import span_of
from discovery.model.group_members import GroupMembers

from .actions import list_candidates
from .survey import RangeView, ServerView, Survey


def build_list(survey: Survey) -> RangeList:
    ranges = [_build_range(survey, view) for view in survey.list_ranges()]
    return RangeList(
        prefixes=[_build_prefix(survey, prefix) for prefix in survey.table.prefixes],
        ranges=sorted(ranges, key=lambda each: (each.start, each.id)),
        draining=sorted(survey.get_server(each).name for each in survey.table.draining),
        prevents_rollback=bool(survey.table.index),
    )


def describe_drain(survey: Survey, server: ServerView) -> DrainReply:
    views = [view for view in survey.list_ranges() if any(each.server == server.id for each in view.row.replicas)]
    obstacles = filter(None, (_find_obstacle(survey, view) for view in views))
    return DrainReply(server=server.name, remaining=[view.row.id for view in views], obstacle=next(obstacles, ""))


def explain_need(survey: Survey, server_id: str) -> str:
    """Return why a server must stay in the cluster, or an empty string if no range needs it."""
    for view in survey.list_ranges():
        if view.has_data and view.needs_server(server_id):
            name = survey.get_server(server_id).name
            recover = f'"range recover -id={view.row.id}" or "-all" if its servers are permanently lost; that may lose writes'
            advice = f'"range drain {name}"' if view.leader else recover
            return f'range {view.row.id} ("{view.row.prefix}") has no quorum without server {name}: first run {advice}'
    return ""


def describe_members(view: RangeView) -> GroupMembers:
    voters = [each for each in view.row.replicas if view.is_voter(each)]
    return GroupMembers(
        voters=tuple(sorted(each.server for each in voters)),
        working=tuple(sorted(each.server for each in voters if view.follows(each))),
        joining=tuple(sorted(each.server for each in view.newcomers)),
    )


def _find_obstacle(survey: Survey, view: RangeView) -> str:
    if view.leader is None:
        return f"range {view.row.id} has no leader"
    is_waiting = len(view.staying) == len(view.row.replicas) <= view.wanted and not view.newcomers
    if is_waiting and not list_candidates(survey, view.row.replicas):
        return f"no other server can take a replica of range {view.row.id}: add a server"
    return ""


def _build_prefix(survey: Survey, prefix: RangedPrefix) -> PrefixStatus:
    views = [view for view in survey.list_ranges(prefix.prefix) if view.row.span and not view.row.phase]
    if prefix.deleting:
        state = control.DELETING
    elif views:
        state = control.READY
    else:
        state = control.CREATING
    return PrefixStatus(
        prefix=prefix.prefix,
        depth=prefix.depth,
        replicas=prefix.replicas,
        max_size=prefix.max_size,
        split_size=prefix.split_size,
        size=sum(view.figures.size for view in views) if all(view.has_figures for view in views) else None,
        state=state,
    )


def _build_range(survey: Survey, view: RangeView) -> RangeStatus:
    row = view.row
    whole = span_of(view.row.prefix)
    move = survey.table.find_move(view.row.id)
    span = row.span or (move.span if move else whole)
    figures = view.figures if view.has_figures else None
    leaders = (each.server for each in row.replicas if view.leader and each.id == view.leader.id)
    return RangeStatus(
        id=row.id,
        prefix=row.prefix,
        start=span.start,
        end="" if span.end == whole.end else span.end,
        keys=figures.keys if figures else None,
        size=figures.size if figures else None,
        write_rate=figures.write_rate if figures else None,
        leader=next((survey.get_server(each).name for each in leaders), ""),
        replicas=sorted((_build_replica(survey, view, each) for each in row.replicas), key=lambda each: each.server),
        state=_describe_state(survey, view),
        healthy=view.is_healthy,
        failure_tolerance=view.failure_tolerance,
        recovery=_plan_recovery(survey, view),
    )


def _plan_recovery(survey: Survey, view: RangeView) -> RecoveryPlan | None:
    """Return the recovery plan, or None if the range has quorum, has no keys, or is already being recovered."""
    if view.has_majority or not view.has_data:
        return None
    survivor = view.find_survivor()
    starting = view.list_starting()
    if view.row.recovery and (survivor or starting):
        return None
    reporting = {each.id for each in view.reports}
    lost = (each for each in view.row.replicas if each.id not in reporting and each not in starting)
    return RecoveryPlan(
        survivor=survey.get_server(survivor.server).name if survivor else "",
        lost=sorted(survey.get_server(each.server).name for each in lost),
        starting=sorted(survey.get_server(each.server).name for each in starting),
    )


def _build_replica(survey: Survey, view: RangeView, replica: RangeReplica) -> ReplicaStatus:
    server = survey.get_server(replica.server)
    report = survey.reports.get(replica.id)
    return ReplicaStatus(
        id=replica.id,
        server=server.name,
        server_id=server.id,
        zone=server.zone,
        process=replica.process,
        voter=view.is_voter(replica),
        healthy=view.follows(replica),
        problem=report.problem if report else "",
    )


def _describe_state(survey: Survey, view: RangeView) -> str:
    row = view.row
    if row.recovery:
        return "recovering"
    if view.leader is None:
        return control.NO_LEADER if view.has_data else control.CREATING
    for verb, replicas in (
        ("adding", view.newcomers),
        ("removing", [each for each in row.replicas if each.leaving]),
        ("waiting for", [each for each in view.staying if not view.follows(each)]),
    ):
        if replicas:
            return f"{verb} {', '.join(survey.get_server(each.server).name for each in replicas)}"
    if row.phase:
        return "restoring"
    if survey.table.find_move(row.id):
        return "moving keys"
    if len(view.staying) != view.wanted:
        return f"{len(view.staying)} of {view.wanted} replicas"
    return control.HEALTHY if row.span else control.CREATING
