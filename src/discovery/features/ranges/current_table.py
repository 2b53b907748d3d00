"""A server's cached range table, for code that cannot wait while the main group applies a log entry."""

import asyncio
from contextlib import suppress

from discovery.replication.store_reader import StoreReader
from discovery.state.store import StateStore

from .schema import RangeTable
from .state import State


class CurrentTable:
    """Range table as of the last fully applied log entry. If ranges exist, create this object between two entries."""

    def __init__(self, reader: StoreReader) -> None:
        self._table = RangeTable()
        self._changed = asyncio.Event()
        reader.follow(self._update)

    def get(self) -> RangeTable:
        return self._table

    async def wait_for_change(self, seconds: float | None = None) -> None:
        """Wait up to `seconds` for the table to change. A watch on the store would fire before `get` returns the new table."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._changed.wait()

    def _update(self, store: StateStore) -> None:
        table = store.feature(State).table
        if table is not self._table:
            self._table = table
            self._changed.set()
            self._changed.clear()
