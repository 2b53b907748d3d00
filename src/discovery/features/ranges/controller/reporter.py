"""Each server's side of the controller: it reports its replicas, and waits for them to move away before it leaves."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from discovery.config.options import Options
from discovery.features.ranges.current_table import CurrentTable
from discovery.features.ranges.schema.control import RANGE_REPORT, ReplicaReport, ServerReport
from discovery.model.rpc.requests import Request
from discovery.server.access.call import SERVERS_ONLY
from discovery.server.context import ServerContext
from discovery.telemetry import fields

LEAVE_TIMEOUT_SECONDS: Final = 30.0
"""The rest of a graceful leave can take 15 s, and the systemd unit allows one minute in total."""
_LEAVE_CHECK_SECONDS: Final = 0.1


class Reporter:
    """Reporter for one server.

    `collect` returns its replicas' reports, and `processes` is its maximum number of range processes.
    """

    def __init__(
        self,
        server: ServerContext,
        table: CurrentTable,
        collect: Callable[[], Awaitable[Iterable[ReplicaReport]]],
        processes: int,
    ) -> None:
        self._server = server
        self._table = table
        self._collect = collect
        self._processes = processes
        self._is_leaving = False
        self._read_zone(server.agent_options)
        server.hooks.on_reload.append(self._read_zone)
        server.hooks.before_leave.append(self._hand_over_replicas)
        server.add_endpoint(RANGE_REPORT, self._report, rule=SERVERS_ONLY, any_server=True)

    def _read_zone(self, options: Options) -> None:
        self._zone = options.node_meta.get(self._server.agent_options.ranges.zone_tag, "")

    async def _report(self, _request: Request) -> ServerReport:
        replicas = tuple(await self._collect())
        return ServerReport(zone=self._zone, processes=self._processes, is_leaving=self._is_leaving, replicas=replicas)

    async def _hand_over_replicas(self) -> None:
        self._is_leaving = True
        if not self._list_shared_ranges():
            return
        log = self._server.log
        log.info("moving range replicas to other servers", extra=fields(timeout_seconds=LEAVE_TIMEOUT_SECONDS))
        try:
            async with asyncio.timeout(LEAVE_TIMEOUT_SECONDS):
                while self._list_shared_ranges():  # noqa: ASYNC110 - gossip has no event to wait for
                    await asyncio.sleep(_LEAVE_CHECK_SECONDS)
        except TimeoutError:
            log.warning(
                'leaving with range replicas, keep the data directory until "range list" no longer shows this server',
                extra=fields(ranges=self._list_shared_ranges()),
            )

    def _list_shared_ranges(self) -> list[int]:
        """Return the ids of the ranges with a replica on this server. Return none if there is no other server to move them to."""
        own_id = self._server.options.node_id
        rows = self._table.get().ranges if self._server.members.find_other_servers() else ()
        return [row.id for row in rows if any(each.server == own_id for each in row.replicas)]
