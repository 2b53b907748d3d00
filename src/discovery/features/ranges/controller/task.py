"""The main leader's task that updates the range table."""

import math
from collections.abc import Callable
from typing import Final

from discovery.base.errors import DiscoveryError
from discovery.features.ranges.current_table import CurrentTable
from discovery.features.ranges.leader.link import CallGroup
from discovery.features.ranges.logic import status
from discovery.features.ranges.logic.actions import MAX_REPLICAS_PER_PROCESS, remove_range
from discovery.features.ranges.logic.group_leader import GroupLeader
from discovery.features.ranges.logic.moves import cancel_move
from discovery.features.ranges.logic.placement import choose_action, choose_new_leader
from discovery.features.ranges.logic.prefixes import list_blocked_prefixes
from discovery.features.ranges.logic.survey import RangeView, Survey
from discovery.features.ranges.schema import RangeTable, SetTable
from discovery.features.ranges.schema.control import RangeList
from discovery.features.ranges.schema.leader import HAND_OVER, HandOverRequest
from discovery.features.ranges.schema.spans import MAIN
from discovery.server.context import ServerContext
from discovery.server.leader.autopilot import OtherGroups
from discovery.tasks import runtime
from discovery.telemetry import fields

from .reports import Reports

REPORT_SECONDS: Final = 2.0
_FAILED_TRANSFER_SECONDS: Final = 300.0
"""Backoff after a failed leadership transfer. It is long because the range accepts no writes during a transfer."""
_BUSY_REPORT_SECONDS: Final = 0.2
_BUSY_SECONDS: Final = 5.0
"""How long reports are collected more often after a table change, because the next step is waiting for them."""


class Controller:
    """Controller of the ranges. It does nothing while there is no ranged prefix."""

    def __init__(self, server: ServerContext, table: CurrentTable, link: GroupLeader, call_range: CallGroup) -> None:
        self._server = server
        self._table = table
        self._link = link
        self._call_range = call_range
        self._next_transfer = 0.0
        self._blocked_prefixes: set[str] = set()
        self._log = server.log.getChild("ranges")
        self.reports = Reports(server, table)
        server.add_leader_task(self._run)
        server.autopilot.other_groups = OtherGroups(
            explain_need=lambda server_id: status.explain_need(self.reports.get_survey(), server_id),
            are_healthy=lambda: all(view.is_healthy for view in self._list_used_ranges()),
            list_failure_tolerances=lambda: [view.failure_tolerance for view in self._list_used_ranges()],
            list_members=lambda: map(status.describe_members, self._list_used_ranges()),
        )

    def status(self) -> RangeList:
        """Return the state of all ranges. Only the main leader has reports (`reports.are_known`)."""
        return status.build_list(self.reports.get_survey())

    def find_status(self) -> RangeList | None:
        """Return the state of all ranges, or None if there are ranges and this server has no reports of them."""
        return self.status() if self.reports.are_known or not self._table.get().ranges else None

    async def change_table(self, change: Callable[[Survey], RangeTable]) -> None:
        """Store the table that `change` returns, and retry if a concurrent update wins. Raises `DiscoveryError`."""
        while True:
            survey = self.reports.get_survey()
            table = change(survey)
            if table == survey.table or await self._server.propose(SetTable(table)):
                return

    def _list_used_ranges(self) -> list[RangeView]:
        return [view for view in self.reports.get_survey().list_ranges() if view.has_data]

    async def _run(self) -> None:
        index = -1
        changed_at = -math.inf
        try:
            while True:
                table = self._table.get()
                if not (table.prefixes or table.ranges):
                    self.reports.forget()
                    await self._table.wait_for_change()
                    continue
                await self.reports.collect()
                await self._cancel_needless_move()
                await self._take_actions()
                self._warn_of_blocked_prefixes()
                await self._balance_leaders()
                if (latest := self._table.get().index) != index:
                    index = latest
                    changed_at = runtime.monotonic()
                is_busy = runtime.monotonic() - changed_at < _BUSY_SECONDS
                await self._table.wait_for_change(_BUSY_REPORT_SECONDS if is_busy else REPORT_SECONDS)
        finally:
            self.reports.forget()

    async def _take_actions(self) -> None:
        while action := choose_action(self.reports.get_survey()):
            if await self._server.propose(SetTable(action.table)):
                self._log.info(action.event, extra=fields(**action.details))

    def _warn_of_blocked_prefixes(self) -> None:
        blocked = set(list_blocked_prefixes(self.reports.get_survey()))
        for prefix in sorted(blocked - self._blocked_prefixes):
            self._log.warning(
                "range cannot be created or split, because too many servers are down, drained or at their limit for replicas; "
                "start or add servers, or raise ranges.processes",
                extra=fields(prefix=prefix, replicas_per_process=MAX_REPLICAS_PER_PROCESS),
            )
        self._blocked_prefixes = blocked

    async def _balance_leaders(self) -> None:
        survey = self.reports.get_survey()
        if runtime.monotonic() < self._next_transfer or not (chosen := choose_new_leader(survey)):
            return
        row, replica = chosen
        details = {"range": row.id, "server": survey.get_server(replica.server).name}
        try:
            await self._call_range(row.id, HAND_OVER, HandOverRequest(replica_id=replica.id))
        except DiscoveryError as error:
            self._next_transfer = runtime.monotonic() + _FAILED_TRANSFER_SECONDS
            values = fields(**details, error=error, retry_seconds=_FAILED_TRANSFER_SECONDS)
            self._log.warning("range leadership not transferred, will retry", extra=values)
        else:
            self._next_transfer = runtime.monotonic() + REPORT_SECONDS
            self._log.info("range leadership transferred for balance", extra=fields(**details))

    async def _cancel_needless_move(self) -> None:
        """Cancel the initial move of a prefix that is being deleted.

        The move would never finish if its target has lost quorum.
        """
        table = self._table.get()
        move = table.find_move(MAIN)
        if move is None or move.source != MAIN or not any(each.deleting for each in table.prefixes if each.prefix == move.prefix):
            return
        if await cancel_move(self._link, move):
            await self.change_table(lambda survey: remove_range(survey.table, move.target))
