"""Routing on a server, for the requests that it receives from clients, other agents and other datacenters."""

import asyncio
from typing import Any

from discovery.acl.permissions import NODE
from discovery.features.ranges.current_table import CurrentTable
from discovery.features.ranges.schema import routing as s
from discovery.features.ranges.state import State
from discovery.model.rpc.methods import Method
from discovery.server.access.call import WRITE, Rule, requires
from discovery.server.context import ServerContext
from discovery.state.store import StateStore

from . import parts
from .key_router import AgentGroups, RangeRouter


def install(server: ServerContext, table: CurrentTable) -> None:
    dispatcher = server.dispatcher
    options = server.options

    async def call_main(method: Method[Any, Any], request: Any) -> Any:
        return (await dispatcher.execute_in_group(method, request)).reply

    groups = AgentGroups(table.get, call_main, server.dialer, server.members.list_all, options.datacenter)
    dispatcher.key_router = RangeRouter(groups, options.rpc_hold_time, dispatcher.check_access, server.reader.schema.key_reads)
    server.tasks.spawn(_close_at_stop(groups))
    parts.install(server)
    # Range boundaries reveal parts of keys, so only agents may read the table.
    server.add_read(
        s.ROUTES,
        lambda reply: reply.table,
        lambda store, _: store.feature(State).read_table(),
        rule=Rule(check=requires(NODE, WRITE, lambda request: request.node)),
    )
    _announce_prefixes(server)


async def _close_at_stop(groups: AgentGroups) -> None:
    try:
        await asyncio.Future()
    finally:
        await groups.ranges.close()


def _announce_prefixes(server: ServerContext) -> None:
    """Set a gossip tag while any ranged prefix exists. The tag tells client agents to watch the range table."""
    is_announced = False

    def update(store: StateStore) -> None:
        nonlocal is_announced
        if is_announced != bool(store.feature(State).table.prefixes):
            is_announced = not is_announced
            server.members.set_own_tag(s.CLIENT_TAG, "1" if is_announced else "")

    server.reader.follow(update)
