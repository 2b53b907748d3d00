"""Enforcement of the history's limits on age, row count, file size and free disk space. All functions block."""

import errno
import math
import sqlite3
from pathlib import Path
from typing import Final

from discovery.config.options import History
from discovery.features.history.records import KV, OBJECTS, SECOND, TABLES, Gap, Reason
from discovery.features.history.tables import PROTECTED_VERSIONS
from discovery.model.authors import SESSION_KIND
from discovery.storage.disk import SpaceReserve, measure_space

_RESERVE_FACTOR: Final = 4
"""Disk space to leave free, as a multiple of Raft's reserve, so that the history stops long before a server rejects writes."""
_SPARE_BYTES: Final = 1 << 20
"""Portion of `max_bytes` that is reserved for gap rows and index growth."""
_MAX_REMOVED_ROWS: Final = 2000
_BUSY_SHARE: Final = 0.01
"""Fraction of the `kv` table's rows or bytes above which a key counts as *busy*. Busy keys are trimmed first in a full file."""


def check_free_space(directory: Path, new_bytes: int = 0) -> None:
    """Raise `OSError` if writing another `new_bytes` would leave too little free disk space."""
    free, total = measure_space(directory)
    required = SpaceReserve().compute_bytes(total) * _RESERVE_FACTOR + new_bytes
    if free < required:
        raise OSError(errno.ENOSPC, f"the disk has {free} bytes left, expected at least {required}")


def read_displaced_bytes(connection: sqlite3.Connection) -> int:
    """Return the total size in bytes of all versions that have been trimmed from busy keys.

    Trimming does not change the history's start time, so a client cannot detect it by watching that time.
    """
    return int(connection.execute("SELECT value FROM meta WHERE name = 'displaced bytes'").fetchone()[0])


class Limits:
    """Removal of rows that exceed the limits. Rows are removed in `ended` order, so current states are removed last."""

    def __init__(self, connection: sqlite3.Connection, options: History) -> None:
        self._connection = connection
        self._options = options
        self._page_bytes = self._read_pragma("page_size")

    @property
    def file_bytes(self) -> int:
        return self._read_pragma("page_count") * self._page_bytes

    def expire(self, now: int) -> None:
        """Remove rows and gaps that ended before the retention period. Rows are deleted in batches to keep transactions small."""
        cutoff = now - int(self._options.retention * SECOND)
        for table in TABLES:
            while self._remove(table, _MAX_REMOVED_ROWS, ended_before=cutoff) == _MAX_REMOVED_ROWS:
                pass
        self._connection.execute("DELETE FROM gaps WHERE end_time < ?", [cutoff])

    def shrink_file(self) -> None:
        """Release unused pages to the file system if there are many, and cap the file size at `max_bytes`."""
        file_bytes = self.file_bytes
        max_bytes = self._options.max_bytes
        if file_bytes > max_bytes or self._measure_used_bytes() < file_bytes / 2:
            self._connection.executescript("PRAGMA incremental_vacuum; PRAGMA wal_checkpoint(TRUNCATE);")
        self._connection.execute(f"PRAGMA max_page_count = {max_bytes // self._page_bytes}")

    def remove_excess(self, new_bytes: int) -> Gap | None:
        """Remove a batch of rows if there are too many, or if another `new_bytes` would not fit.

        Return the resulting gap, or None if there is nothing to remove. Call this repeatedly until it returns None.

        Rows are taken from the largest table, so that a flood of one kind of change cannot evict all the others. For the same
        reason, the busiest key is trimmed before other keys.
        """
        totals = self._connection.execute("SELECT name, rows, bytes, complete_since FROM totals").fetchall()
        excess_rows = sum(total[1] for total in totals) - self._options.max_rows
        # Count the new bytes twice, because pages may be only half full.
        excess_bytes = self._measure_used_bytes() + 2 * new_bytes + _SPARE_BYTES - self._options.max_bytes
        table, rows, size, start = max(totals, key=lambda total: total[2] if excess_bytes > 0 else total[1])
        if not rows or (excess_rows <= 0 and excess_bytes <= 0):
            return None
        if table == KV and (gap := self._reduce_busiest_key(excess_rows, excess_bytes, rows, size)):
            return gap
        count = math.ceil(excess_bytes / (size / rows)) if excess_bytes > 0 else excess_rows
        count = min(count, math.ceil(rows / 8), _MAX_REMOVED_ROWS)
        if table == OBJECTS and (gap := self._remove_sessions(count)):
            return gap
        start = start or self._read_number(f"SELECT min(time) FROM {table}")
        self._remove(table, count)
        end = self._read_number(f"SELECT complete_since FROM totals WHERE name = '{table}'")
        return Gap(start_time=start, end_time=end, reason=Reason.SIZE_LIMIT, tables=(table,))

    def _remove_sessions(self, count: int) -> Gap | None:
        """Remove the oldest session rows and return the resulting gap, or None if there are no session rows.

        Sessions change often, and must not evict the much rarer changes to other objects.
        """
        execute = self._connection.execute
        oldest = "SELECT id, time FROM objects WHERE kind = ? ORDER BY id LIMIT ?"
        last_id, start, end = execute(f"SELECT max(id), min(time), max(time) FROM ({oldest})", [SESSION_KIND, count]).fetchone()
        if last_id is None:
            return None
        complete_since = self._read_number("SELECT complete_since FROM totals WHERE name = 'objects'")
        execute("DELETE FROM objects WHERE kind = ? AND id <= ?", [SESSION_KIND, last_id])
        execute("UPDATE totals SET complete_since = ? WHERE name = 'objects'", [complete_since])
        # End the gap at the next session row, so that the next removal extends this gap instead of adding a new one.
        following = execute(oldest, [SESSION_KIND, 1]).fetchone()
        return Gap(
            start_time=start, end_time=max(end, following[1]) if following else end, reason=Reason.SIZE_LIMIT, tables=(OBJECTS,)
        )

    def _reduce_busiest_key(self, excess_rows: int, excess_bytes: int, all_rows: int, all_bytes: int) -> Gap | None:
        """Remove the oldest versions of the key with the most rows or bytes, and return the resulting gap.

        Return None if no key is busy.
        """
        execute = self._connection.execute
        column, total = ("bytes", all_bytes) if excess_bytes > 0 else ("rows", all_rows)
        busy = f"SELECT key, rows, bytes FROM key_totals WHERE rows > {PROTECTED_VERSIONS} AND {column} > ?"
        if not (found := execute(f"{busy} ORDER BY {column} DESC LIMIT 1", [total * _BUSY_SHARE]).fetchone()):
            return None
        key, rows, size = found
        count = math.ceil(excess_bytes / (size / rows)) if excess_bytes > 0 else excess_rows
        count = min(count, math.ceil((rows - PROTECTED_VERSIONS) / 8), _MAX_REMOVED_ROWS)
        oldest = "SELECT id, time, ended, bytes FROM kv WHERE key = ? ORDER BY id LIMIT ?"
        summary = f"SELECT max(id), min(time), max(ended), sum(bytes) FROM ({oldest})"
        last_id, start, end, removed_bytes = execute(summary, [key, count]).fetchone()
        # Preserve `complete_since`, which the delete trigger advances, because the other keys lose nothing.
        complete_since = self._read_number("SELECT complete_since FROM totals WHERE name = 'kv'")
        execute("DELETE FROM kv WHERE key = ? AND id <= ?", [key, last_id])
        execute("UPDATE totals SET complete_since = ? WHERE name = 'kv'", [complete_since])
        execute("UPDATE meta SET value = value + ? WHERE name = 'displaced bytes'", [removed_bytes])
        first = "(SELECT min(id) FROM kv WHERE key = ?)"
        (following,) = execute(f"SELECT time FROM kv WHERE id = {first}", [key]).fetchone()
        execute(f"UPDATE kv SET previous_index = NULL WHERE id = {first}", [key])
        return Gap(start_time=start, end_time=max(end, following), reason=Reason.OVERWRITTEN, tables=(KV,))

    def _remove(self, table: str, count: int, ended_before: float = math.inf) -> int:
        statement = f"DELETE FROM {table} WHERE id IN (SELECT id FROM {table} WHERE ended < ? ORDER BY ended LIMIT ?)"
        return self._connection.execute(statement, [ended_before, count]).rowcount

    def _measure_used_bytes(self) -> int:
        return self.file_bytes - self._read_pragma("freelist_count") * self._page_bytes

    def _read_pragma(self, name: str) -> int:
        return self._read_number(f"PRAGMA {name}")

    def _read_number(self, statement: str) -> int:
        return int(self._connection.execute(statement).fetchone()[0])
