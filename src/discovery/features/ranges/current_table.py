"""The range table of a server, for code that must not wait for a log entry of the main group."""

import asyncio
from contextlib import suppress

from discovery.replication.store_reader import StoreReader
from discovery.state.store import StateStore

from .schema import RangeTable
from .state import State


class CurrentTable:
    """Range table after the last complete log entry. If there are ranges, create it between two entries."""

    def __init__(self, reader: StoreReader) -> None:
        self._table = RangeTable()
        self._changed = asyncio.Event()
        reader.follow(self._update)

    def get(self) -> RangeTable:
        return self._table

    async def wait_for_change(self, seconds: float | None = None) -> None:
        """Wait for the next table, for at most `seconds`. A watch on the store would fire before `get` returns that table."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._changed.wait()

    def _update(self, store: StateStore) -> None:
        table = store.feature(State).table
        if table is not self._table:
            self._table = table
            self._changed.set()
            self._changed.clear()
