"""Background checkpoints: a thread copies SQLite's write-ahead log into the database while the log remains writable.

SQLite would otherwise do this in a commit, which would then take as long as writing all the pages. The thread uses its own
connection. Afterwards the writer copies the few remaining pages, and SQLite restarts the write-ahead log.

A checkpoint in the thread begins only after a commit that has followed the previous checkpoint. If nothing were left to copy, a
concurrent commit could restart the write-ahead log, and SQLite before 3.51.3 would then never copy some of the new pages.

Source: https://www.sqlite.org/wal.html (passive checkpoints do not block writers, and writers do not block them; "The WAL-Reset
Bug").
"""

import sqlite3
import threading
from pathlib import Path

THRESHOLD_BYTES = 1 << 20
"""Number of written bytes after which the next checkpoint starts.

The value is small, because the write-ahead log grows until the first checkpoint, and an fsync of a growing file is slower.
"""
PASSES = 2
"""Number of checkpoints in a row that run in the background thread. The second copies the pages written during the first."""


class Checkpointer:
    """Checkpoints of the database at `path`. The writer calls the methods between two commits."""

    def __init__(self, path: Path) -> None:
        self._database = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
        self._written = self._passes = 0
        self._error: sqlite3.Error | None = None
        self._thread: threading.Thread | None = None

    def record_write(self, size: int) -> None:
        """Record that `size` bytes were written, and start a background checkpoint if one is due.

        One is due after `THRESHOLD_BYTES`, or if the current series of `PASSES` checkpoints is not complete yet.
        """
        self._written += size
        if (self._passes or self._written >= THRESHOLD_BYTES) and self._thread is None:
            self._written = self._written if self._passes else 0
            self._thread = threading.Thread(target=self._run, name="raft-checkpoint", daemon=True)
            self._thread.start()

    def is_finished(self) -> bool:
        """Return whether the thread has finished, so that `finish` has little left to do."""
        return self._thread is not None and not self._thread.is_alive()

    def finish(self, writer: sqlite3.Connection) -> None:
        """Complete one background checkpoint (a pass). After the last of the `PASSES`, copy the remaining pages with `writer`.

        After an earlier pass, the next call of `record_write` starts the thread again. Raise `sqlite3.Error` if this call or the
        thread has failed. The checkpoint is not repeated, because a successful retry after a failed fsync does not prove that the
        data is on disk.
        """
        self._thread = None
        error = self._error
        self._error = None
        if error is not None:
            raise error
        self._passes = (self._passes + 1) % PASSES
        if not self._passes:
            checkpoint(writer)

    def wait(self) -> None:
        """Wait until the background checkpoint has ended. Only `record_write` can start a new one."""
        if self._thread is not None:
            self._thread.join()

    def close(self) -> None:
        self.wait()
        self._database.close()

    def _run(self) -> None:
        try:
            checkpoint(self._database)
        except sqlite3.Error as error:
            self._error = error


def checkpoint(database: sqlite3.Connection) -> None:
    """Copy as many pages as possible without waiting for other connections. Raise `sqlite3.Error`."""
    database.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()


def truncate_wal(database: sqlite3.Connection) -> None:
    """Copy all pages and empty the file of the write-ahead log, unless another connection uses it. Raise `sqlite3.Error`."""
    (timeout_ms,) = database.execute("PRAGMA busy_timeout").fetchone()
    database.execute("PRAGMA busy_timeout = 0")
    try:
        database.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
    finally:
        database.execute(f"PRAGMA busy_timeout = {timeout_ms}")
