"""Limits of the history: age, rows, bytes, and the free space of the disk. All functions block."""

import errno
import math
import sqlite3
from pathlib import Path
from typing import Final

from discovery.config.options import History
from discovery.features.history.records import SECOND, TABLES, Gap, Reason
from discovery.server.replication.disk_space import SpaceReserve
from discovery.storage.disk import measure_space

_RESERVE_FACTOR: Final = 4
"""Multiple of Raft's reserve that the history leaves free, so that it stops long before a server refuses writes."""
_SPARE_BYTES: Final = 1 << 20
"""Space for gaps, and for pages of indexes that are split."""
_MAX_REMOVED_ROWS: Final = 2000


def check_free_space(directory: Path, new_bytes: int = 0) -> None:
    """Raise `OSError` if the history must not use more of the disk, or not `new_bytes` more."""
    free, total = measure_space(directory)
    required = SpaceReserve().compute_bytes(total) * _RESERVE_FACTOR + new_bytes
    if free < required:
        raise OSError(errno.ENOSPC, f"the disk has {free} bytes left, expected at least {required}")


class Limits:
    """Removal of rows. Those whose state has ended first are removed first, so the present states remain longest."""

    def __init__(self, connection: sqlite3.Connection, options: History) -> None:
        self._connection = connection
        self._options = options
        self._page_bytes = self._read_pragma("page_size")

    @property
    def file_bytes(self) -> int:
        return self._read_pragma("page_count") * self._page_bytes

    def expire(self, now: int) -> None:
        """Remove what has ended before the retention. Each statement is a transaction of moderate size."""
        cutoff = now - int(self._options.retention * SECOND)
        for table in TABLES:
            while self._remove(table, _MAX_REMOVED_ROWS, ended_before=cutoff) == _MAX_REMOVED_ROWS:
                pass
        self._connection.execute("DELETE FROM gaps WHERE end_time < ?", [cutoff])

    def shrink_file(self) -> None:
        """Return unused pages to the file system if there are many, and forbid SQLite to exceed the limit."""
        file_bytes, max_bytes = self.file_bytes, self._options.max_bytes
        if file_bytes > max_bytes or self._measure_used_bytes() < file_bytes / 2:
            self._connection.executescript("PRAGMA incremental_vacuum; PRAGMA wal_checkpoint(TRUNCATE);")
        self._connection.execute(f"PRAGMA max_page_count = {max_bytes // self._page_bytes}")

    def remove_excess(self, new_bytes: int) -> Gap | None:
        """Remove some rows if there are too many, or if `new_bytes` more would not fit. Return the time that they covered.

        The largest table loses them, so that many changes of one kind cannot displace all others.
        """
        totals = self._connection.execute("SELECT name, rows, bytes, complete_since FROM totals").fetchall()
        excess_rows = sum(total[1] for total in totals) - self._options.max_rows
        # Pages may be half empty.
        excess_bytes = self._measure_used_bytes() + 2 * new_bytes + _SPARE_BYTES - self._options.max_bytes
        table, rows, size, start = max(totals, key=lambda total: total[2] if excess_bytes > 0 else total[1])
        if not rows or (excess_rows <= 0 and excess_bytes <= 0):
            return None
        count = math.ceil(excess_bytes / (size / rows)) if excess_bytes > 0 else excess_rows
        start = start or self._read_number(f"SELECT min(time) FROM {table}")
        self._remove(table, min(count, math.ceil(rows / 8), _MAX_REMOVED_ROWS))
        end = self._read_number(f"SELECT complete_since FROM totals WHERE name = '{table}'")
        return Gap(start_time=start, end_time=end, reason=Reason.SIZE_LIMIT, tables=(table,))

    def _remove(self, table: str, count: int, ended_before: float = math.inf) -> int:
        statement = f"DELETE FROM {table} WHERE id IN (SELECT id FROM {table} WHERE ended < ? ORDER BY ended LIMIT ?)"
        return self._connection.execute(statement, [ended_before, count]).rowcount

    def _measure_used_bytes(self) -> int:
        return self.file_bytes - self._read_pragma("freelist_count") * self._page_bytes

    def _read_pragma(self, name: str) -> int:
        return self._read_number(f"PRAGMA {name}")

    def _read_number(self, statement: str) -> int:
        return int(self._connection.execute(statement).fetchone()[0])
