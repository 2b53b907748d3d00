"""Routing on a client agent, which watches the range table and sends single-range requests directly to the range.

All other requests go to a server, which routes them. The agent also falls back to a server until it has received the table, and
while it cannot reach a range's leader.
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from msgspec.structs import replace

from discovery.acl.identity import is_lasting_refusal
from discovery.base.errors import DiscoveryError, NoLeader
from discovery.client.features import ClientContext
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QueryOptions
from discovery.tasks import BackgroundTasks, Pacing, follow
from discovery.telemetry import fields

from .process.calls import PROBE
from .routing.key_router import AgentGroups, RangeRouter, repeat_in_time
from .schema import RangeTable
from .schema.routing import ROUTES, RoutesRequest
from .schema.spans import MAIN

_log = logging.getLogger(__name__)

_RETRY_SECONDS: Final = 1.0
_PACING: Final = Pacing(max_retry_seconds=_RETRY_SECONDS)


class _ClientGroups(AgentGroups):
    """A client agent's access to the groups. `table` omits unreachable ranges, so that their requests go to a server."""

    def __init__(self, client: ClientContext) -> None:
        super().__init__(lambda: self._complete, client.call_unmetered, client.dialer, client.members, client.options.datacenter)
        self._complete = self._reachable = RangeTable()
        self._unreachable: set[int] = set()
        self._hold_seconds = client.options.performance.rpc_hold_timeout
        self._tasks = BackgroundTasks()

    @property
    def table(self) -> RangeTable:
        return self._reachable

    def set_table(self, table: RangeTable) -> None:
        self._complete = table
        self._reachable = replace(table, ranges=tuple(each for each in table.ranges if each.id not in self._unreachable))

    async def close(self) -> None:
        # In-flight requests fall back to a server.
        self.set_table(RangeTable())
        await self._tasks.cancel_all()
        await self.ranges.close()

    async def call(self, group: int, method: Method[Any, Any], request: Any) -> Any:
        started = self.now()
        try:
            return await super().call(group, method, request)
        except NoLeader as error:
            if group == MAIN:
                raise
            self._avoid(group, error)
            failure = error
        waited = self.now() - started
        return await repeat_in_time(self._call_main, method, request, failure, waited=waited, hold_seconds=self._hold_seconds)

    async def call_many(self, range_id: int, method: Method[Any, Any], requests: Sequence[Any]) -> list[Any]:
        outcomes = await super().call_many(range_id, method, requests)
        if failure := next((each for each in outcomes if isinstance(each, NoLeader)), None):
            self._avoid(range_id, failure)
        return outcomes

    def _avoid(self, range_id: int, error: NoLeader) -> None:
        if range_id not in self._unreachable and self._complete.find_range(range_id):
            _log.info("requests for a range pass through a server until its leader replies", extra=fields(error=error))
            self._unreachable.add(range_id)
            self.set_table(self._complete)
            self._tasks.spawn(self._wait_for_leader(range_id))

    async def _wait_for_leader(self, range_id: int) -> None:
        while self._complete.find_range(range_id):
            with suppress(DiscoveryError):
                if await self.ranges.call(range_id, PROBE, QueryOptions()):
                    _log.info("requests for a range go straight to its leader again", extra=fields(range=range_id))
                    break
            await asyncio.sleep(_RETRY_SECONDS)
        self._unreachable.remove(range_id)
        self.set_table(self._complete)


async def run(client: ClientContext) -> None:
    options = client.options
    call = client.call_unmetered
    groups = _ClientGroups(client)
    router = RangeRouter(groups, options.performance.rpc_hold_timeout, lambda _, method, request, __: call(method, request))

    async def read(index: int) -> int:
        request = RoutesRequest(node=options.node_name, token=client.access.tokens.node_token, min_query_index=index)
        reply = await call(ROUTES, request)
        groups.set_table(reply.table)
        return reply.index

    def on_error(error: DiscoveryError, _seconds: float) -> None:
        # The table cannot change while there is no leader, so keep using it after a temporary error.
        if is_lasting_refusal(error):
            groups.set_table(RangeTable())
            _log.warning(
                "requests for ranges pass through a server, because the agent token does not have node:write for this node",
                extra=fields(error=error),
            )

    client.key_router = router
    try:
        await follow(read, _PACING, on_error, is_refusal=is_lasting_refusal)
    finally:
        if client.key_router is router:
            client.key_router = None
        await groups.close()
