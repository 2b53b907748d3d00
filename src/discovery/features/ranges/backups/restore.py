"""Restore procedure for when the cluster or the archive has ranges. It runs on the main leader.

1. Add a `STAGED` range for each range in the archive, and load its rows. A failure in this step does not affect clients.
2. The core replaces the main group's state, which marks the old ranges `RETIRED` and the new ones `RESTORED` (`merge_tables`).
3. The old ranges stop serving, and the main group raises its state index above theirs.
4. The new ranges start serving, with state indexes above the main group's.

Steps 3 and 4 depend only on the range table, so any later leader can finish them.
"""

import asyncio
import dataclasses
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from msgspec.structs import replace

from discovery.base.errors import DiscoveryError, InvalidRequest, NoLeader, OutcomeUnknown, RequestFailed
from discovery.features.ranges.controller.task import Controller
from discovery.features.ranges.current_table import CurrentTable
from discovery.features.ranges.logic.actions import MAX_REPLICAS_PER_PROCESS, add_range, list_candidates, put_range
from discovery.features.ranges.logic.declarations import choose_replica_count
from discovery.features.ranges.logic.group_leader import GroupLeader
from discovery.features.ranges.logic.survey import Survey
from discovery.features.ranges.schema import OWNED, Load, Own, Range, RangedPrefix, RangeTable
from discovery.features.ranges.schema.backups import RESTORED, RETIRED, STAGED, RemoveRetired, Retire
from discovery.features.ranges.schema.spans import Span
from discovery.model.commands import Command
from discovery.server.context import ServerContext
from discovery.state.snapshot import InvalidSnapshot
from discovery.tasks import RAFT_THREADS
from discovery.telemetry import fields

from .archive import ATTEMPT, read_commands, read_contents
from .errors import describe_failure

WAIT_SECONDS: Final = 120.0
"""How long a restore request waits for the new ranges at each step."""
RETIRE_SECONDS: Final = 15.0
"""How long to wait for an old range to elect a leader. It may never do so, as its loss may be the reason for the restore."""
_UNKNOWN_INDEX_MARGIN: Final = 1 << 40
"""Safety margin for the state index of a range that did not report it: three years of 10,000 commands per second."""
_POLL_SECONDS: Final = 0.1


class Restorer:
    """Restore handling on one server."""

    def __init__(self, server: ServerContext, table: CurrentTable, controller: Controller, leader: GroupLeader) -> None:
        self._server = server
        self._table = table
        self._controller = controller
        self._propose = leader.propose
        self._log = server.log.getChild("ranges")
        self._lock = asyncio.Lock()
        server.add_leader_task(self._continue)

    # --- Restore request ---

    @asynccontextmanager
    async def restore(self, snapshots: Iterator[Iterator[bytes]]) -> AsyncIterator[None]:
        """Run step 1 on entering the context, and wait for step 4 on leaving it. Raises `DiscoveryError`."""
        async with self._lock:
            try:
                await self._stage(snapshots)
            except (NoLeader, OutcomeUnknown, TimeoutError) as error:
                reason = describe_failure(error)
                raise RequestFailed(f"restore interrupted: {reason}; the state is unchanged, repeat the restore") from None
            yield
        try:
            await _wait_until(lambda: all(row.phase in ("", STAGED) for row in self._table.get().ranges))
        except TimeoutError:
            raise RequestFailed(
                'the state is restored, but its ranges are not ready yet: "range list" shows their state'
            ) from None

    async def _stage(self, snapshots: Iterator[Iterator[bytes]]) -> None:
        schema = self._server.reader.schema
        contents = await RAFT_THREADS.run(lambda: read_contents(schema, next(snapshots)))
        if contents.is_difference and self._table.get().prefixes:
            raise InvalidRequest('cannot migrate from Consul into a cluster with ranges: remove them with "range delete"')
        if contents.ranges:
            await self._controller.reports.collect()
        await self._controller.change_table(partial(_add_staged, contents.ranges))
        staged = [row for row in self._table.get().ranges if row.phase == STAGED]
        for row, (_, span) in zip(staged, contents.ranges, strict=True):
            if (snapshot := await RAFT_THREADS.run(next, snapshots, None)) is None:
                raise InvalidSnapshot(f"it does not have the range with the keys {span}")
            # Wait for all replicas, because rows stored on only one would not survive the loss of its server.
            await _wait_until(partial(self._is_settled, row))
            commands = read_commands(schema, snapshot, row, span)
            while command := await RAFT_THREADS.run(next, commands, None):
                if not isinstance(command, Load):
                    await self._propose_repeatedly(row, command, WAIT_SECONDS)
                elif (await self._propose_repeatedly(row, command, WAIT_SECONDS)).cursor != command.chunk.end:
                    raise RequestFailed(f"range {row.id} has not stored its rows; the state is unchanged, repeat the restore")
        if await RAFT_THREADS.run(next, snapshots, None) is not None:
            raise InvalidSnapshot("it has more ranges than its table")

    def _is_settled(self, row: Range) -> bool:
        self._require_row(row)
        return any(view.row.id == row.id and view.is_settled for view in self._controller.reports.get_survey().list_ranges())

    def _require_row(self, row: Range) -> None:
        """Raise `RequestFailed` if this server has lost leadership, or another leader has removed the range in the meantime."""
        if not self._server.replica.is_leader or self._table.get().find_range(row.id) is None:
            raise RequestFailed("restore interrupted: the leader changed; the state is unchanged, repeat the restore")

    async def _propose_repeatedly[R](self, row: Range, command: Command[R], seconds: float) -> R:
        """Commit an idempotent command, retrying through elections. Raises `TimeoutError` and `DiscoveryError`."""
        async with asyncio.timeout(seconds):
            while True:
                self._require_row(row)
                try:
                    return await self._propose(row.id, command)
                except NoLeader, OutcomeUnknown:
                    await asyncio.sleep(_POLL_SECONDS)

    # --- Leader task ---

    async def _continue(self) -> None:
        """Execute steps 3 and 4, and remove the ranges of a failed restore. The leader calls this every second."""
        if not self._lock.locked() and any(row.phase == STAGED for row in self._table.get().ranges):
            await self._controller.change_table(lambda survey: survey.table if self._lock.locked() else _add_staged([], survey))
        if retired := [row for row in self._table.get().ranges if row.phase == RETIRED]:
            indexes = await asyncio.gather(*map(self._retire, retired))
            main_index = await self._server.reader.read(lambda store: store.index)
            known = max(main_index, *(index or 0 for index in indexes))
            await self._server.propose(RemoveRetired(known + (_UNKNOWN_INDEX_MARGIN if None in indexes else 0)))
        await asyncio.gather(*(self._publish(row) for row in self._table.get().ranges if row.phase == RESTORED))

    async def _retire(self, row: Range) -> int | None:
        """Make an old range stop serving, and return its state index, or None if the range is unavailable."""
        try:
            return await self._propose_repeatedly(row, Retire(row.prefix), RETIRE_SECONDS)
        except (DiscoveryError, TimeoutError) as error:
            reason = describe_failure(error)
            self._log.warning(
                "range from before the restore is unavailable, removing it", extra=fields(range=row.id, error=reason)
            )
            return None

    async def _publish(self, row: Range) -> None:
        main_index = await self._server.reader.read(lambda store: store.index)
        try:
            status = await self._propose(row.id, Own(row.id, ATTEMPT, main_index))
        except DiscoveryError as error:
            self._log.warning("restored range is unavailable, will retry", extra=fields(range=row.id, error=error))
            return
        if status.phase != OWNED:
            self._log.error("restored range has lost its rows, repeat the restore", extra=fields(range=row.id))
            return
        await self._controller.change_table(partial(_clear_phase, row.id))
        self._log.info("range restored", extra=fields(range=row.id, prefix=row.prefix))


async def _wait_until(is_done: Callable[[], bool]) -> None:
    async with asyncio.timeout(WAIT_SECONDS):
        while not is_done():  # noqa: ASYNC110  The reports of the servers have no event.
            await asyncio.sleep(_POLL_SECONDS)


def _add_staged(ranges: Sequence[tuple[RangedPrefix, Span]], survey: Survey) -> RangeTable:
    """Return the table with its staged ranges replaced by new ones for `ranges`. Raises `InvalidRequest`.

    Placement ignores the existing ranges. Otherwise a cluster at more than half its replica limit could not restore its own
    backup.
    """
    table = replace(survey.table, ranges=())
    servers = len(list_candidates(dataclasses.replace(survey, table=table), ()))
    for saved, span in ranges:
        prefix = replace(saved, replicas=choose_replica_count(survey, saved))
        if (added := add_range(dataclasses.replace(survey, table=table), prefix)) is None:
            if servers < prefix.replicas:
                problem = (
                    f'the ranged prefix "{prefix.prefix}", which needs {prefix.replicas} running servers that are not drained: '
                    "add servers"
                )
            else:
                problem = (
                    f"{len(ranges)} ranges, which exceed the limit of {MAX_REPLICAS_PER_PROCESS} replicas in each range process: "
                    "raise ranges.processes, add servers"
                )
            raise InvalidRequest(
                f'the snapshot has {problem}, or restore only keys with "snapshot restore -only". Nothing was changed.'
            )
        table = put_range(added, replace(added.ranges[-1], span=span, phase=STAGED))
    return replace(table, ranges=(*(row for row in survey.table.ranges if row.phase != STAGED), *table.ranges))


def _clear_phase(range_id: int, survey: Survey) -> RangeTable:
    row = survey.table.find_range(range_id)
    return put_range(survey.table, replace(row, phase="")) if row and row.phase == RESTORED else survey.table
