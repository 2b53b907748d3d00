"""The history's SQLite file. `tables.py` describes its content."""

import asyncio
import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import Final, TypeVar

from discovery.base.errors import NewerFormat, RequestFailed
from discovery.storage.sqlite_file import SqliteFile

from . import tables
from .records import Gap

T = TypeVar("T")

FILE_NAME: Final = "history.db"
_READ_SECONDS: Final = 60.0
"""Timeout of a read, so that requests do not accumulate while the disk hangs."""


class HistoryUnavailable(RequestFailed):
    """Error for a history that this agent cannot read at the moment."""


class DamagedVersion(RequestFailed):
    """Error for a recorded version of a key that does not match its checksum.

    It has the status 503, so that a server that has forwarded the request passes the text on to the client.
    """

    status = 503

    def __init__(self, key: str, agent: str) -> None:
        super().__init__(
            f"a version of the key {key!r} is corrupt in the history of {agent}; check its disk, and read the history of another "
            f"agent. To begin a new one, stop {agent} and move the files {FILE_NAME}* away, which loses the recorded history"
        )


class HistoryStore(SqliteFile):
    """History in the file `path`, or in memory if that is None."""

    def __init__(self, path: Path | None) -> None:
        super().__init__(path, tables.FORMAT_VERSION, f"move the files {FILE_NAME}* away, which loses the recorded history")
        self.id = ""
        """Random secret that identifies the file, and changes with each erasure. Empty until it has been opened."""
        self.open_gap: Gap | None = None
        """Gap since the recorder has failed, or None while it records. Its `end_time` is the time of the last retry."""
        self.may_show_keys = asyncio.Event()
        """Event for which reads of keys wait. The recorder clears it while the file may have values that must be erased."""
        self.may_show_keys.set()

    async def read(self, function: Callable[[sqlite3.Connection], T]) -> T:
        """Return the result of `function`, which runs in a thread. Raises `HistoryUnavailable`."""
        try:
            async with asyncio.timeout(_READ_SECONDS):
                return await self.run(function)
        except TimeoutError:
            raise HistoryUnavailable(f"this agent could not read its history in {_READ_SECONDS:g} s; check its disk") from None
        except (sqlite3.Error, OSError, NewerFormat) as error:
            raise HistoryUnavailable(f"the history of this agent cannot be read, see its log: {error}") from None

    def prepare(self, connection: sqlite3.Connection, *, is_new: bool) -> None:
        if is_new:
            connection.executescript(tables.build_script())
        tables.add_columns(connection)
        self.load_id(connection)

    def load_id(self, connection: sqlite3.Connection) -> None:
        """Read `id` from the file, after it has changed there."""
        (self.id,) = connection.execute("SELECT value FROM meta WHERE name = 'id'").fetchone()
