"""The rows of all ranges as the attachment of a backup."""

import asyncio
import uuid
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

from discovery.features.ranges import backup_schema as b
from discovery.features.ranges.logic.group_leader import GroupLeader
from discovery.features.ranges.process.group_client import GroupClient
from discovery.features.ranges.schema import GroupRow, Range, RangeTable
from discovery.features.ranges.spans import MAIN, Ownership, Span
from discovery.features.ranges.state import TABLE, State
from discovery.model.errors import DiscoveryError, RequestFailed
from discovery.model.methods import Method, Reply, Request
from discovery.server.context import ServerContext
from discovery.server.external_data import Attachment
from discovery.state.snapshot import Snapshot

from .errors import describe_failure
from .views import HOLD_SECONDS

MOVE_WAIT_SECONDS: Final = 120.0
"""Time that a save waits for the end of moves. Agents that forward it wait for five minutes."""


async def wait_until_stable(main: GroupLeader) -> None:
    """Return when the table has no move and no restore, or after `MOVE_WAIT_SECONDS`."""
    with suppress(TimeoutError):
        async with asyncio.timeout(MOVE_WAIT_SECONDS):
            while _is_changing(main.store.feature(State).table):
                await main.wait([TABLE], None)


def _is_changing(table: RangeTable) -> bool:
    return bool(table.moves) or any(row.phase for row in table.ranges)


def list_saved_ranges(state: Snapshot) -> list[tuple[Range, Span]]:
    """Return the ranges that have all keys which a snapshot of the main group lacks. Raises `RequestFailed`."""
    table: RangeTable = next(iter(state.rows("range_table")), RangeTable())
    group: GroupRow = next(iter(state.rows("range_group")), GroupRow(ownership=Ownership(is_main=True)))
    if _is_changing(table) or group.ownership != table.ownership_of(MAIN):
        raise RequestFailed(
            'cannot save a snapshot while keys move between Raft groups: try again when "range list" shows no move'
        )
    return [(row, row.span) for row in table.ranges if row.span]


@asynccontextmanager
async def attach(server: ServerContext, groups: GroupClient, state: Snapshot) -> AsyncIterator[Attachment]:
    """Hold a view in each range of `state`. Raises `RequestFailed` with the name of a range that is unavailable."""
    views = [_RemoteView(groups, row, span) for row, span in list_saved_ranges(state)]
    holders = [server.tasks.spawn(view.keep_holding()) for view in views]
    try:
        # All at once, so that the moments of the ranges are close to that of the main group.
        for outcome in await asyncio.gather(*(view.open() for view in views), return_exceptions=True):
            if outcome is not None:
                raise outcome
        yield Attachment(sum(view.size for view in views), _read_in_turn(views))
    finally:
        for view, holder in zip(views, holders, strict=True):
            holder.cancel()
            server.tasks.spawn(view.hold(0.0))


async def _read_in_turn(views: Sequence["_RemoteView"]) -> AsyncIterator[bytes]:
    for view in views:
        offset = 0
        while offset < view.size:
            data = await view.read(offset)
            offset += len(data)
            yield data


class _RemoteView:
    """View that the leader of a range holds. It is lost if that leader changes."""

    def __init__(self, groups: GroupClient, row: Range, span: Span) -> None:
        self._groups, self._row, self._span = groups, row, span
        self._name = str(uuid.uuid4())
        self.size = 0

    async def open(self) -> None:
        request = b.OpenViewRequest(view=self._name, span=self._span, require_consistent=True)
        self.size = (await self._call(b.OPEN_VIEW, request)).size

    async def read(self, offset: int) -> bytes:
        return (await self._call(b.READ_VIEW, b.ReadViewRequest(view=self._name, offset=offset))).data

    async def keep_holding(self) -> None:
        while True:
            await asyncio.sleep(HOLD_SECONDS / 4)
            await self.hold(HOLD_SECONDS)

    async def hold(self, seconds: float) -> None:
        """Set the time of the release. A failure needs no report: the next read fails, or the view expires."""
        with suppress(DiscoveryError):
            await self._call(b.HOLD_VIEW, b.HoldViewRequest(view=self._name, seconds=seconds))

    async def _call(self, method: Method[Request, Reply], request: Request) -> Reply:
        try:
            return await self._groups.call(self._row.id, method, request)
        except DiscoveryError as error:
            raise RequestFailed(f'cannot save range {self._row.id} ("{self._row.prefix}"): {describe_failure(error)}') from None
