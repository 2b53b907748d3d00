"""Enforcement of the history's limits on age, row count, file size and free disk space. All functions block."""

import errno
import math
import sqlite3
from pathlib import Path
from typing import Final

from discovery.config.options import History
from discovery.features.history.records import KV, SECOND, TABLES, Gap, Reason
from discovery.features.history.writer_totals import PROTECTED_ROWS, WriterTotal, find_largest, skip_removed
from discovery.storage.disk import SpaceReserve, measure_space

_RESERVE_FACTOR: Final = 4
"""Disk space to leave free, as a multiple of Raft's reserve, so that the history stops long before a server rejects writes."""
_SPARE_BYTES: Final = 1 << 20
"""Portion of `max_bytes` that is reserved for gap rows and index growth."""
_MAX_REMOVED_ROWS: Final = 2000


def check_free_space(directory: Path, new_bytes: int = 0) -> None:
    """Raise `OSError` if writing another `new_bytes` would leave too little free disk space."""
    free, total = measure_space(directory)
    required = SpaceReserve().compute_bytes(total) * _RESERVE_FACTOR + new_bytes
    if free < required:
        raise OSError(errno.ENOSPC, f"the disk has {free} bytes left, expected at least {required}")


def read_displaced_bytes(connection: sqlite3.Connection, table: str) -> int:
    """Return the total size in bytes of all rows that have been trimmed from the busy writers of a table.

    Trimming does not change the history's start time, so a client cannot detect it by watching that time.
    """
    return int(connection.execute("SELECT total(value) FROM meta WHERE name = ?", [_name_displaced(table)]).fetchone()[0])


def _name_displaced(table: str) -> str:
    return "displaced bytes" if table == KV else f"displaced bytes of {table}"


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

        The largest writer loses its oldest rows, so that a flood of changes cannot evict the changes of the other writers.
        """
        totals = self._connection.execute("SELECT name, rows, bytes FROM totals").fetchall()
        excess_rows = sum(total[1] for total in totals) - self._options.max_rows
        # Count the new bytes twice, because pages may be only half full.
        excess_bytes = self._measure_used_bytes() + 2 * new_bytes + _SPARE_BYTES - self._options.max_bytes
        table, rows, size = max(totals, key=lambda total: total[2] if excess_bytes > 0 else total[1])
        if not rows or (excess_rows <= 0 and excess_bytes <= 0):
            return None
        if writer := find_largest(self._connection, "bytes" if excess_bytes > 0 else "rows"):
            table = writer.table
            rows = writer.rows
            size = writer.bytes
        count = math.ceil(excess_bytes / (size / rows)) if excess_bytes > 0 else excess_rows
        count = min(count, math.ceil(rows / 8), _MAX_REMOVED_ROWS)
        if writer and writer.depth:
            return self._trim(writer, min(count, rows - PROTECTED_ROWS))
        start = self._read_start(table) or self._read_number(f"SELECT min(time) FROM {table}")
        self._remove(table, count)
        return Gap(start_time=start, end_time=self._read_start(table), reason=Reason.SIZE_LIMIT, tables=(table,))

    def _trim(self, writer: WriterTotal, count: int) -> Gap:
        """Remove the oldest `count` rows of a busy group or item, and return the resulting gap."""
        execute = self._connection.execute
        table = writer.table
        condition, parameters = writer.build_condition()
        oldest = f"FROM {table} WHERE {condition} ORDER BY ended, id LIMIT"
        removed = f"SELECT id, time, ended, bytes {oldest} {count}"
        start, end, size = execute(f"SELECT min(time), max(ended), sum(bytes) FROM ({removed})", parameters).fetchone()
        if table == KV:
            successor = "SELECT min(id) FROM kv AS next WHERE next.key = kv.key AND next.id > kv.id"
            execute(f"UPDATE kv SET previous_index = NULL WHERE id IN (SELECT ({successor}) {oldest} {count})", parameters)
        # Preserve `complete_since`, which the delete trigger advances, because the other writers lose nothing.
        complete_since = self._read_start(table)
        execute(f"DELETE FROM {table} WHERE id IN (SELECT id {oldest} {count})", parameters)
        execute("UPDATE totals SET complete_since = ? WHERE name = ?", [complete_since, table])
        displaced = read_displaced_bytes(self._connection, table) + size
        execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", [_name_displaced(table), displaced])
        skip_removed(self._connection, writer, end)
        # End the gap at the writer's next row, so that the next removal extends this gap instead of adding a new one.
        (following,) = execute(f"SELECT time {oldest} 1", parameters).fetchone()
        reason = Reason.OVERWRITTEN if table == KV and writer.is_item else Reason.SIZE_LIMIT
        return Gap(start_time=start, end_time=max(end, following), reason=reason, tables=(table,))

    def _read_start(self, table: str) -> int:
        return self._read_number(f"SELECT complete_since FROM totals WHERE name = '{table}'")

    def _remove(self, table: str, count: int, ended_before: float = math.inf) -> int:
        statement = f"DELETE FROM {table} WHERE id IN (SELECT id FROM {table} WHERE ended < ? ORDER BY ended LIMIT ?)"
        return self._connection.execute(statement, [ended_before, count]).rowcount

    def _measure_used_bytes(self) -> int:
        return self.file_bytes - self._read_pragma("freelist_count") * self._page_bytes

    def _read_pragma(self, name: str) -> int:
        return self._read_number(f"PRAGMA {name}")

    def _read_number(self, statement: str) -> int:
        return int(self._connection.execute(statement).fetchone()[0])
