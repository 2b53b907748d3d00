"""All that the leader of a range does besides executing requests."""

from functools import partial
from typing import Any

from discovery.features.ranges.logic.sessions import follow_sessions, prepare_locks
from discovery.features.ranges.process.group import RangeGroup
from discovery.features.ranges.schema import SetMaxSize
from discovery.features.ranges.spans import MAIN
from discovery.features.ranges.state import State
from discovery.model import commands as c
from discovery.model.methods import Method

from . import moves
from .link import LeaderLink
from .members import Members


def install(group: RangeGroup) -> None:
    host, members = group.host, Members(group)

    async def call(group_id: int, method: Method[Any, Any], request: Any) -> Any:
        return await (host.call_main(method, request) if group_id == MAIN else host.groups.call(group_id, method, request))

    link = LeaderLink(group.range_id, group, call)
    moves.install(link, lambda: host.table, host.wait_for_table)
    link.add_duty("membership", members.follow_table)
    link.add_duty("sessions", partial(_follow_sessions, group, link))
    link.add_duty("size limit", partial(_follow_max_size, group))
    group.report = members.report
    group.prepare = partial(_prepare, group, link)


async def _prepare(group: RangeGroup, link: LeaderLink, command: c.KV | c.Txn) -> Any:
    await group.replica.finish_entry()
    return await prepare_locks(link, command)


async def _follow_sessions(group: RangeGroup, link: LeaderLink) -> None:
    # A restore loads a range before the main group gets the sessions of its locks.
    while (row := group.host.table.find_range(group.range_id)) is None or row.phase:
        await group.host.wait_for_table()
    await group.replica.finish_entry()
    await follow_sessions(link)


async def _follow_max_size(group: RangeGroup) -> None:
    table = group.host.table
    row = table.find_range(group.range_id)
    prefix = table.find_prefix(row.prefix) if row else None
    if prefix is not None and prefix.max_size != group.store.feature(State).max_size:
        await group.propose(SetMaxSize(prefix.max_size))
    else:
        await group.host.wait_for_table()
