"""Streaming of all ranges' rows into a backup, as an attachment to the main group's snapshot.

The archive is consistent if each group, at the time of its view, owns exactly the keys that the saved table assigns to it. Every
key is then in exactly one view. A move violates this condition only between `Release` and `Publish`.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

from discovery.base.errors import DiscoveryError, Moved, RequestFailed
from discovery.base.identifiers import Address
from discovery.features.ranges.process.group_client import GroupClient
from discovery.features.ranges.schema import GroupRow, Range, RangeTable
from discovery.features.ranges.schema import backups as b
from discovery.features.ranges.schema.spans import MAIN, Ownership, Span
from discovery.features.ranges.state import State
from discovery.model.rpc.methods import Method
from discovery.server.context import ServerContext
from discovery.server.external_data import Attachment
from discovery.state.snapshot import Snapshot

from .errors import describe_failure
from .views import HOLD_SECONDS


def list_saved_ranges(state: Snapshot) -> list[tuple[Range, Span]]:
    """Return the ranges that hold the keys missing from the main group's snapshot `state`. Raises `Moved`."""
    table: RangeTable = next(iter(state.rows("range_table")), RangeTable())
    group: GroupRow = next(iter(state.rows("range_group")), GroupRow(ownership=Ownership(is_main=True)))
    if any(row.phase for row in table.ranges):
        raise Moved("cannot save a snapshot during a restore")
    if group.ownership != table.ownership_of(MAIN):
        raise Moved("cannot save the main group: its keys are moving to or from a range")
    return [(row, row.span) for row in table.ranges if row.span]


@asynccontextmanager
async def attach(server: ServerContext, groups: GroupClient, state: Snapshot) -> AsyncIterator[Attachment]:
    """Hold a view of each range listed in `state`. Raises `Moved`, or `RequestFailed` naming an unavailable range."""
    views = [_RemoteView(server, groups, row, span) for row, span in list_saved_ranges(state)]
    try:
        # Open all views concurrently, so that they are taken close in time to the main group's snapshot.
        for outcome in await asyncio.gather(*(view.open() for view in views), return_exceptions=True):
            if outcome is not None:
                raise outcome
        yield Attachment(sum(view.size for view in views), _read_in_turn(views))
    finally:
        for view in views:
            view.close()


async def _read_in_turn(views: Sequence[_RemoteView]) -> AsyncIterator[bytes]:
    for view in views:
        remaining = view.size
        while remaining > 0:
            data = await view.read()
            remaining -= len(data)
            yield data
        view.close()


class _RemoteView:
    """Handle for a view in the process that led the range when `open` was called. The view survives leader changes."""

    def __init__(self, server: ServerContext, groups: GroupClient, row: Range, span: Span) -> None:
        self._server = server
        self._groups = groups
        self._row = row
        self._span = span
        self._opened: b.OpenViewReply
        self._is_closed = asyncio.Event()

    @property
    def size(self) -> int:
        return self._opened.size

    async def open(self) -> None:
        request = b.OpenViewRequest(span=self._span, require_consistent=True)
        try:
            self._opened = await self._groups.call(self._row.id, b.OPEN_VIEW, request)
        except DiscoveryError as error:
            # A move may have removed the range.
            is_removed = await self._server.reader.read(lambda store: store.feature(State).table.find_range(self._row.id)) is None
            raise (Moved if is_removed or isinstance(error, Moved) else RequestFailed)(self._describe(error)) from None
        self._server.tasks.spawn(self._hold_until_closed())

    async def read(self) -> bytes:
        try:
            return await self._call(b.READ_VIEW)
        except DiscoveryError as error:
            raise RequestFailed(self._describe(error)) from None

    def close(self) -> None:
        self._is_closed.set()

    async def _hold_until_closed(self) -> None:
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._is_closed.wait(), HOLD_SECONDS / 4)
            method = b.CLOSE_VIEW if self._is_closed.is_set() else b.HOLD_VIEW
            # Errors can be ignored: either the next read fails, or the view expires.
            with suppress(DiscoveryError):
                await self._call(method)
            if method is b.CLOSE_VIEW:
                return

    async def _call[Reply](self, method: Method[b.ViewRequest, Reply]) -> Reply:
        return await self._groups.call_process(Address(self._opened.address), method, b.ViewRequest(view=self._opened.view))

    def _describe(self, error: DiscoveryError) -> str:
        return f'cannot save range {self._row.id} ("{self._row.prefix}"): {describe_failure(error)}'
