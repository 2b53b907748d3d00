"""Pages of this server's file for a new server that copies it (`recording/copying.py`). All functions block."""

import hashlib
import sqlite3
from typing import Final

from msgspec.structs import replace

from discovery.features.history import records as r
from discovery.features.history import tables
from discovery.features.history.recording.writer import describe_progress
from discovery.features.history.store import HistoryStore

_PAGE_ROWS: Final = 1000
_PAGE_BYTES: Final = 1 << 20


def read_page(store: HistoryStore, request: r.CopyRequest, connection: sqlite3.Connection) -> r.CopyPage:
    """Return the rows after those in the request, or only the offer if it names none. Recording must have started."""
    (start,) = connection.execute(f"SELECT coalesce(min(time), 0) FROM {r.CATALOG}").fetchone()
    # The id is the secret of this agent's cursors.
    page = r.CopyPage(file_id=hashlib.sha256(store.id.encode()).hexdigest(), start=start, is_stopped=store.open_gap is not None)
    if not request.after:
        return page
    for table in r.TABLES:
        after = request.after.get(table, 0)
        sizes = f"SELECT id, bytes FROM {table} WHERE id > ? ORDER BY id LIMIT {_PAGE_ROWS}"
        fitting = f"SELECT id, sum(bytes) OVER (ORDER BY id) - bytes AS before FROM ({sizes})"
        statement = f"SELECT max(id), (SELECT max(id) FROM {table}) FROM ({fitting}) WHERE before < {_PAGE_BYTES}"
        last, newest = connection.execute(statement, [after]).fetchone()
        if last is None:
            continue
        rows = tables.select_intact(connection, table, after, last)
        wanted = [row for row in rows if not isinstance(row, r.KeyRow) or row.key.startswith(request.prefixes)]
        request = replace(request, after={**request.after, table: last})
        page = replace(page, **{table: wanted})
        if last < newest:
            return replace(page, after=request.after)
    return replace(page, after=request.after, end=describe_progress(connection))
