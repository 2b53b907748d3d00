"""The history's SQLite file: opening it, and access from the event loop. `tables.py` describes its content."""

import asyncio
import os
import sqlite3
import threading
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Final, TypeVar

from discovery.model.errors import NEWER_FORMAT_ADVICE, NewerFormat, RequestFailed

from . import tables
from .records import Gap

T = TypeVar("T")

FILE_NAME: Final = "history.db"
_LOG_BYTES: Final = 4 << 20
"""Size to which SQLite's write-ahead log returns after a large transaction."""


class HistoryUnavailable(RequestFailed):
    """Error for a history that this agent cannot read at the moment."""


class DamagedVersion(RequestFailed):
    """Error for a recorded version of a key that does not match its checksum.

    It has the status 503, so that a server that has forwarded the request passes the text on to the client.
    """

    status = 503

    def __init__(self, key: str, agent: str) -> None:
        super().__init__(
            f"a version of the key {key!r} is damaged in the history of {agent}; check its disk, and read the history of another "
            f"agent. To begin a new one, stop {agent} and move the files {FILE_NAME}* away, which loses the recorded history"
        )


class HistoryStore:
    """History in the file `path`, or in memory if that is None. One thread at a time uses its only connection."""

    def __init__(self, path: Path | None) -> None:
        self.path = path
        self.id = ""
        """Random secret that identifies the file, and changes with each erasure. Empty until it has been opened."""
        self.open_gap: Gap | None = None
        """Gap since the recorder has failed, or None while it records. Its `end_time` is the time of the last retry."""
        self.may_show_keys = asyncio.Event()
        """Event for which reads of keys wait. The recorder clears it while the file may have values that must be erased."""
        self.may_show_keys.set()
        self._connection: sqlite3.Connection | None = None
        self._lock = threading.Lock()

    async def read(self, function: Callable[[sqlite3.Connection], T]) -> T:
        """Return the result of `function`, which runs in a thread. Raises `HistoryUnavailable`."""
        try:
            return await self.run(function)
        except (sqlite3.Error, OSError, NewerFormat) as error:
            raise HistoryUnavailable(f"the history of this agent cannot be read, see its log: {error}") from None

    async def run(self, function: Callable[[sqlite3.Connection], T]) -> T:
        """Open the file if necessary, and call `function` in a thread. Raises `sqlite3.Error`, `OSError` and `NewerFormat`."""
        return await asyncio.to_thread(self._run, function)

    async def close(self) -> None:
        """Close the file. The next access opens it again. A history in memory remains, because it would be lost."""
        if self.path is not None:
            await asyncio.to_thread(self._close)

    def _run(self, function: Callable[[sqlite3.Connection], T]) -> T:
        with self._lock:
            self._connection = self._connection or self._open()
            return function(self._connection)

    def _close(self) -> None:
        with self._lock:
            connection, self._connection = self._connection, None
            if connection is not None:
                connection.close()

    def _open(self) -> sqlite3.Connection:
        if self.path is not None:
            # SQLite would use a wider mode, and would silently open a protected file for reading only.
            os.close(os.open(self.path, os.O_RDWR | os.O_CREAT, 0o600))
        # Statements differ in their number of rows, so a cache of them would only take memory.
        connection = sqlite3.connect(self.path or ":memory:", isolation_level=None, check_same_thread=False, cached_statements=16)
        with ExitStack() as on_error:
            on_error.callback(connection.close)
            self._prepare(connection)
            on_error.pop_all()
        return connection

    def _prepare(self, connection: sqlite3.Connection) -> None:
        (version,) = connection.execute("PRAGMA user_version").fetchone()
        if version not in (0, tables.FORMAT_VERSION):
            problem = f"the file has format {version}, expected {tables.FORMAT_VERSION}"
            if version > tables.FORMAT_VERSION:
                raise NewerFormat(f"{problem}; {NEWER_FORMAT_ADVICE}")
            raise sqlite3.DatabaseError(f"{problem}; move the files {FILE_NAME}* away, which loses the recorded history")
        if version == 0:
            connection.execute("PRAGMA auto_vacuum = INCREMENTAL")
        # A power failure may undo the last transactions, but each has its rows and its position.
        connection.executescript(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; PRAGMA temp_store = MEMORY;"
            f"PRAGMA journal_size_limit = {_LOG_BYTES}; PRAGMA secure_delete = ON;"
        )
        if version == 0:
            connection.executescript(tables.build_script())
        tables.add_columns(connection)
        self.load_id(connection)

    def load_id(self, connection: sqlite3.Connection) -> None:
        """Read `id` from the file, after it has changed there."""
        (self.id,) = connection.execute("SELECT value FROM meta WHERE name = 'id'").fetchone()
