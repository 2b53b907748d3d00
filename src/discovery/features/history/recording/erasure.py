"""Erasure of key values from the history file. All functions block, and raise `sqlite3.Error`.

Deleting a row can leave its bytes in the file, so an erasure takes two steps. First, `remove_keys` deletes the rows and stores a
marker in the same transaction. Then `overwrite_removed` overwrites the leftover bytes and deletes the marker. If the agent stops
between the two steps, it finds the marker on its next start and finishes the erasure.
"""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from discovery.features.history.records import KV
from discovery.features.history.store import HistoryStore

from .limits import check_free_space

_MARK: Final = "has removed values"
_SPACE_FACTOR: Final = 2
"""Temporary disk space that `overwrite_removed` needs, as a multiple of the size of the remaining `kv` rows."""
_MOVED_ROWS: Final = 64
_MAX_PAGES: Final = 2**30


def remove_keys(connection: sqlite3.Connection, is_removed: Callable[[str], bool]) -> None:
    """Delete all rows of the keys for which `is_removed` returns true. Call this inside a transaction."""
    keys = [row for row in connection.execute("SELECT DISTINCT key FROM kv").fetchall() if is_removed(row[0])]
    with _preserving_start(connection):
        connection.executemany("DELETE FROM kv WHERE key = ?", keys)
    # Set the marker even if no row was deleted, because rows that expired earlier may have left bytes behind.
    connection.execute("INSERT OR REPLACE INTO meta VALUES (?, 1)", [_MARK])


def overwrite_removed(store: HistoryStore, connection: sqlite3.Connection) -> None:
    """Overwrite the bytes of any rows that `remove_keys` has deleted. Call `Limits.shrink_file` afterwards.

    Raises `OSError` if there is not enough disk space.

    Even with `secure_delete`, a page can keep a stale copy of a row that SQLite has moved to another page. This function
    therefore moves all rows out of the table and back in. That frees every page of the table, and SQLite zeroes freed pages.
    `VACUUM` would have the same effect, but would hold a copy of the whole file in memory.
    """
    if not connection.execute("SELECT 1 FROM meta WHERE name = ?", [_MARK]).fetchone():
        return
    if store.path is not None:
        (size,) = connection.execute("SELECT bytes FROM totals WHERE name = ?", [KV]).fetchone()
        check_free_space(store.path.parent, _SPACE_FACTOR * size)
    connection.execute(f"PRAGMA max_page_count = {_MAX_PAGES}")
    connection.execute("BEGIN IMMEDIATE")
    with connection, _preserving_start(connection):
        connection.execute("CREATE TABLE remaining AS SELECT * FROM kv LIMIT 0")
        _move_rows(connection, KV, "remaining")
        _move_rows(connection, "remaining", KV)
        connection.execute("DROP TABLE remaining")
        renew_id(connection)
    store.load_id(connection)
    is_busy, *_ = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
    if is_busy:
        raise sqlite3.OperationalError("erased values remain in the write-ahead log because another process is reading the file")
    connection.execute("DELETE FROM meta WHERE name = ?", [_MARK])


def renew_id(connection: sqlite3.Connection) -> None:
    """Give the file a new id. This invalidates all cursors, so a client that keeps a copy of the rows receives `Reset`."""
    connection.execute("UPDATE meta SET value = lower(hex(randomblob(16))) WHERE name = 'id'")


def _move_rows(connection: sqlite3.Connection, source: str, target: str) -> None:
    """Move all rows in order. This uses small batches, because a statement holds the pages that it changes in memory."""
    first = f"FROM {source} ORDER BY rowid LIMIT {_MOVED_ROWS}"
    while connection.execute(f"INSERT INTO {target} SELECT * {first}").rowcount:
        connection.execute(f"DELETE FROM {source} WHERE rowid IN (SELECT rowid {first})")


@contextmanager
def _preserving_start(connection: sqlite3.Connection) -> Iterator[None]:
    """Preserve `complete_since` of `kv`, which the delete trigger would advance even though the other keys lose nothing."""
    (start,) = connection.execute("SELECT complete_since FROM totals WHERE name = ?", [KV]).fetchone()
    yield
    connection.execute("UPDATE totals SET complete_since = ? WHERE name = ?", [start, KV])
