"""The history's SQLite file. `tables.py` describes its schema."""

import asyncio
import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import Final

from discovery.base.errors import NewerFormat, RequestFailed
from discovery.storage.sqlite_file import SqliteFile

from . import tables
from .records import Gap
from .writer_totals import add_totals

FILE_NAME: Final = "history.db"
_READ_SECONDS: Final = 60.0
"""Timeout for a read, so that requests do not pile up if the disk hangs."""


class HistoryUnavailable(RequestFailed):
    """Error raised when this agent currently cannot read its history."""


class CorruptVersion(RequestFailed):
    """Error raised when a recorded key version does not match its checksum.

    Its status is 503, so that a server that forwarded the request relays the message to the client.
    """

    status = 503

    def __init__(self, key: str, agent: str) -> None:
        super().__init__(
            f"a version of the key {key!r} is corrupt in the history of {agent}; check its disk, and use another agent's "
            f"history. To start over, stop {agent} and move its {FILE_NAME}* files elsewhere, which discards the recorded history"
        )


class HistoryStore(SqliteFile):
    """History database, stored in the file `path`, or in memory if `path` is None."""

    def __init__(self, path: Path | None) -> None:
        super().__init__(path, tables.FORMAT_VERSION, f"move the {FILE_NAME}* files elsewhere, which discards the history")
        self.id = ""
        """Random secret that identifies the file. It changes with every erasure, and is empty until the file is opened."""
        self.open_gap: Gap | None = None
        """Ongoing gap since the recorder failed, or None while it is recording. `end_time` is the time of the last retry."""
        self.is_copying = False
        """Whether the file is an incomplete copy of another server's file, and so must not be read."""
        self.may_show_keys = asyncio.Event()
        """Event that reads of key values wait for. The recorder clears it while the file may contain values to erase."""
        self.may_show_keys.set()

    async def read[T](self, function: Callable[[sqlite3.Connection], T]) -> T:
        """Run `function` in a thread and return its result. Raises `HistoryUnavailable`."""
        if self.is_copying:
            raise HistoryUnavailable("this server is still copying the history from another server; try again")
        try:
            async with asyncio.timeout(_READ_SECONDS):
                return await self.run(function)
        except TimeoutError:
            raise HistoryUnavailable(
                f"this agent could not read its history within {_READ_SECONDS:g} s; check its disk"
            ) from None
        except (sqlite3.Error, OSError, NewerFormat) as error:
            raise HistoryUnavailable(f"this agent cannot read its history, see its log: {error}") from None

    def prepare(self, connection: sqlite3.Connection, *, is_new: bool) -> None:
        if is_new:
            connection.executescript(tables.build_script())
        tables.add_columns(connection)
        add_totals(connection)
        self.load_id(connection)

    def load_id(self, connection: sqlite3.Connection) -> None:
        """Reload `id` from the file. Call this after changing the stored id."""
        (self.id,) = connection.execute("SELECT value FROM meta WHERE name = 'id'").fetchone()
