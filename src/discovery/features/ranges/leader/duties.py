"""All that the leader of a range does besides executing requests."""

from functools import partial
from typing import Any

from msgspec.structs import replace

from discovery.features.ranges.logic.recovery import reconcile
from discovery.features.ranges.logic.sessions import follow_sessions, prepare_locks
from discovery.features.ranges.process.group import RangeGroup
from discovery.features.ranges.schema import SetMaxSize
from discovery.features.ranges.schema.leader import HAND_OVER
from discovery.features.ranges.schema.spans import MAIN
from discovery.features.ranges.state import State
from discovery.model import commands as c
from discovery.model.errors import InvalidRequest
from discovery.model.methods import Method
from discovery.server.access.call import SERVERS_ONLY
from discovery.telemetry import fields

from . import moves
from .link import LeaderLink
from .members import Members
from .splits import SplitPoint


def install(group: RangeGroup) -> None:
    host, members, split_point = group.host, Members(group), SplitPoint(group)

    async def call(group_id: int, method: Method[Any, Any], request: Any) -> Any:
        return await (host.call_main(method, request) if group_id == MAIN else host.groups.call(group_id, method, request))

    link = LeaderLink(group.range_id, group, call)
    moves.install(link, lambda: host.table, host.wait_for_table)
    link.add_duty("recovery", partial(_reconcile, group, link))
    link.add_duty("membership", members.follow_table)
    link.add_duty("outdated server", members.hand_over_if_outdated)
    link.add_duty("sessions", partial(_follow_sessions, group, link))
    link.add_duty("size limit", partial(_follow_max_size, group))
    link.add_duty("split point", split_point.update)
    group.add_endpoint(HAND_OVER, members.hand_over, rule=SERVERS_ONLY)
    group.report = lambda: replace(members.report(), split_key=split_point.key)
    group.prepare = partial(_prepare, group, link)


async def _prepare(group: RangeGroup, link: LeaderLink, command: c.KV | c.Txn) -> Any:
    # The router refuses these too, but any agent can call a range without it.
    if isinstance(command, c.Txn) and any(each.node or each.service or each.check for each in command.request.ops):
        raise InvalidRequest("Invalid transaction: a range stores only keys. Send operations on the catalog to a server.")
    await group.replica.finish_entry()
    return await prepare_locks(link, command)


async def _reconcile(group: RangeGroup, link: LeaderLink) -> None:
    while not group.is_recovering:
        await group.host.wait_for_table()
    await group.replica.finish_entry()
    for span in await reconcile(link, group.host.table):
        group.log.error(
            "recovered range lacks keys that moved into it after its replica had failed; restore a backup to get them back",
            extra=fields(start=span.start, end=span.end),
        )
    group.is_reconciled = True


async def _follow_sessions(group: RangeGroup, link: LeaderLink) -> None:
    # A restore loads a range before the main group gets the sessions of its locks.
    while (row := group.host.table.find_range(group.range_id)) is None or row.phase:
        await group.host.wait_for_table()
    await group.replica.finish_entry()
    await follow_sessions(link)


async def _follow_max_size(group: RangeGroup) -> None:
    prefix = group.host.table.find_prefix_of(group.range_id)
    if prefix and (limit := SetMaxSize(prefix.max_size, prefix.is_full)) != group.store.feature(State).size_limit:
        await group.propose(limit)
    else:
        await group.host.wait_for_table()
