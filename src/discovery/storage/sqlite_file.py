"""An SQLite file next to the replicated state, such as that of the history: opening it, and access from the event loop."""

import asyncio
import os
import sqlite3
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from discovery.base.errors import NEWER_FORMAT_ADVICE, NewerFormat
from discovery.tasks import ThreadPool

from .pending_files import CLOSE_SECONDS

_LOG_BYTES: Final = 4 << 20
"""Size to which SQLite's write-ahead log returns after a large transaction."""


class SqliteFile(ABC):
    """Database in the file `path`, or in memory if that is None. It has one connection, and its own thread.

    `version` is the format that this release writes. `advice` tells an operator what to do about a file with an earlier format.
    """

    def __init__(self, path: Path | None, version: int, advice: str) -> None:
        self.path = path
        self._version = version
        self._advice = advice
        self._connection: sqlite3.Connection | None = None
        self._thread = ThreadPool("sqlite", 1)

    @abstractmethod
    def prepare(self, connection: sqlite3.Connection, *, is_new: bool) -> None:
        """Complete the opening of the file. In a new one, create the tables and set `user_version`."""

    async def run[T](self, function: Callable[[sqlite3.Connection], T]) -> T:
        """Open the file if necessary, and call `function` in a thread. Raises `sqlite3.Error`, `OSError` and `NewerFormat`."""
        return await self._thread.run(self._run, function)

    async def close(self) -> None:
        """Close the file. The next access opens it again. A database in memory remains, because it would be lost."""
        if self.path is not None:
            await self._thread.run(self._close)

    async def stop(self) -> None:
        """Close the file at shutdown. If the disk hangs, leave it open: SQLite recovers at the next start, as after a crash."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self.close(), CLOSE_SECONDS)

    def _run[T](self, function: Callable[[sqlite3.Connection], T]) -> T:
        self._connection = self._connection or self._open()
        return function(self._connection)

    def _close(self) -> None:
        if (connection := self._connection) is not None:
            self._connection = None
            connection.close()

    def _open(self) -> sqlite3.Connection:
        if self.path is not None:
            # SQLite would use a wider mode, and would silently open a protected file for reading only.
            os.close(os.open(self.path, os.O_RDWR | os.O_CREAT, 0o600))
        # Statements differ in their number of rows, so a cache of them would only take memory.
        connection = sqlite3.connect(self.path or ":memory:", isolation_level=None, check_same_thread=False, cached_statements=16)
        with ExitStack() as on_error:
            on_error.callback(connection.close)
            self._configure(connection)
            on_error.pop_all()
        return connection

    def _configure(self, connection: sqlite3.Connection) -> None:
        (version,) = connection.execute("PRAGMA user_version").fetchone()
        if version not in (0, self._version):
            problem = f"the file has format {version}, expected {self._version}"
            if version > self._version:
                raise NewerFormat(f"{problem}; {NEWER_FORMAT_ADVICE}")
            raise sqlite3.DatabaseError(f"{problem}; {self._advice}")
        if version == 0:
            connection.execute("PRAGMA auto_vacuum = INCREMENTAL")
        # A power failure may undo the last transactions, but never a part of one.
        connection.executescript(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; PRAGMA temp_store = MEMORY;"
            f"PRAGMA journal_size_limit = {_LOG_BYTES}; PRAGMA secure_delete = ON;"
        )
        self.prepare(connection, is_new=version == 0)
