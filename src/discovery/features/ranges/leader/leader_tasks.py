"""Background tasks of a range's leader."""

import asyncio
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.features.ranges.logic.recovery import reconcile
from discovery.features.ranges.logic.sessions import follow_sessions, prepare_locks
from discovery.features.ranges.logic.split_point import find_split_key
from discovery.features.ranges.process.group import RangeGroup
from discovery.features.ranges.schema import RangedPrefix, SetMaxSize
from discovery.features.ranges.schema.leader import HAND_OVER
from discovery.features.ranges.schema.spans import MAIN
from discovery.features.ranges.state import State
from discovery.model import commands as c
from discovery.model.rpc.methods import Method
from discovery.server.access.call import SERVERS_ONLY
from discovery.state.containers.tables import Steps
from discovery.state.store import StateStore
from discovery.telemetry import fields

from . import moves
from .link import LeaderLink
from .members import Members

_CHECK_SECONDS: Final = 0.5
_REPEAT_FRACTION: Final = 8
"""Finding a split key reads many keys, so it is repeated only when the size changes by the split size divided by this number."""


class SplitPoint:
    """Search for the key at which to split the range. `key` is empty if the range is small enough, or cannot be split."""

    def __init__(self, group: RangeGroup) -> None:
        self._group = group
        self._searched: tuple[object, ...] = ()
        self._has_warned = False
        self.key = ""

    async def update(self) -> None:
        """Search for a split key if necessary, then wait until the next check is due."""
        group = self._group
        prefix = group.host.table.find_prefix_of(group.range_id)
        if prefix is None or not prefix.depth:
            await group.host.wait_for_table()
            return
        await group.reader.read_in_steps(self._search_if_due, prefix)
        await asyncio.sleep(_CHECK_SECONDS)

    def _search_if_due(self, store: StateStore, prefix: RangedPrefix) -> Steps[None]:
        group = self._group
        state = store.feature(State)
        situation = state.ownership, prefix.split_size, state.size * _REPEAT_FRACTION // prefix.split_size
        if state.size <= prefix.split_size or group.host.table.find_move(group.range_id):
            self.key = ""
            self._searched = ()
        elif situation != self._searched:
            self.key = yield from find_split_key(store.kv.ordered.view().chunks(), state.size, prefix)
            self._searched = situation
            if not self.key and not self._has_warned:
                self._has_warned = True
                values = fields(range=group.range_id, size_bytes=state.size, split_size_bytes=prefix.split_size)
                group.log.warning(
                    "range is above the split size, but stays whole: it has one key group, or their names are too long",
                    extra=values,
                )


def install(group: RangeGroup) -> None:
    host = group.host
    members = Members(group)
    split_point = SplitPoint(group)

    async def call(group_id: int, method: Method[Any, Any], request: Any) -> Any:
        return await (host.call_main(method, request) if group_id == MAIN else host.groups.call(group_id, method, request))

    link = LeaderLink(group.range_id, group, call)
    moves.install(link, lambda: host.table, host.wait_for_table)
    link.add_leader_task("recovery", partial(_reconcile, group, link))
    link.add_leader_task("membership", members.follow_table)
    link.add_leader_task("outdated server", members.hand_over_if_outdated)
    link.add_leader_task("sessions", partial(_follow_sessions, group, link))
    link.add_leader_task("size limit", partial(_follow_max_size, group))
    link.add_leader_task("split point", split_point.update)
    group.add_endpoint(HAND_OVER, members.hand_over, rule=SERVERS_ONLY)
    group.leader_tasks.report = lambda: replace(members.report(), split_key=split_point.key)
    group.leader_tasks.prepare = partial(_prepare, group, link)


async def _prepare(group: RangeGroup, link: LeaderLink, command: c.KV | c.Txn) -> Any:
    # The router also rejects these transactions, but any agent can bypass it and call a range directly.
    if isinstance(command, c.Txn) and any(each.node or each.service or each.check for each in command.request.ops):
        raise InvalidRequest("Invalid transaction: a range stores only keys. Send operations on the catalog to a server.")
    return await prepare_locks(link, command)


async def _reconcile(group: RangeGroup, link: LeaderLink) -> None:
    while not group.is_recovering:
        await group.host.wait_for_table()
    for span in await reconcile(link, group.host.table):
        group.log.error(
            "recovered range is missing keys that moved into it after its replica had failed; restore a backup to get them back",
            extra=fields(start=span.start, end=span.end, caution="a restore loses the writes since the backup"),
        )
    group.leader_tasks.is_reconciled = True


async def _follow_sessions(group: RangeGroup, link: LeaderLink) -> None:
    # Wait until a restore is complete, because it loads a range's locks before the main group has their sessions.
    while (row := group.host.table.find_range(group.range_id)) is None or row.phase:
        await group.host.wait_for_table()
    await follow_sessions(link)


async def _follow_max_size(group: RangeGroup) -> None:
    stored_limit = await group.reader.read(lambda store: store.feature(State).size_limit)
    prefix = group.host.table.find_prefix_of(group.range_id)
    if prefix and (limit := SetMaxSize(prefix.max_size, prefix.is_full)) != stored_limit:
        await group.propose(limit)
    else:
        await group.host.wait_for_table()
