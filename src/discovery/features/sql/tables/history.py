"""Copy of one table of the history, which grows by the rows that the agent has recorded since the last statement."""

import threading
import time
from typing import Final, NamedTuple

from discovery.api_client.client import Client, RequestError, StatusError

from ..engine import Connection
from .definitions import TABLES, Record
from .reading import decode

NEVER: Final = 2**62
"""Number above all sequences."""
_PAGE_ROWS: Final = 10_000
_MIN_REMOVED_ROWS: Final = 50_000
"""Number of deleted rows from which the table is rewritten. In memory, DuckDB does not free them by itself."""
_OUTAGES: Final = (429, 500, 503)
CREATE_FOLD: Final = r"""CREATE OR REPLACE MACRO _fold(x) AS lower(if(
    strlen(x) = length(x), x,
    regexp_replace(replace(x, 'İ', 'i' || chr(775)), '([\p{Lu}\p{Ll}])Σ($|[^\p{Lu}\p{Ll}])', '\1ς\2', 'g')
))"""
"""`identifiers.fold` for the engine, whose `lower` treats two letters differently."""


class _Source(NamedTuple):
    path: str
    item: str
    """Expressions that identify the check, node, instance or key of a row."""


HISTORY_TABLES: Final = {
    "check_history": _Source("/v1/history/checks", "_fold(node), _fold(check_id)"),
    "catalog_history": _Source("/v1/history/catalog", "_fold(node), _fold(service_id)"),
    "kv_history": _Source("/v1/history/kv", "key"),
    "object_history": _Source("/v1/history/objects", "true"),
}

# Like the history itself, the table retains the row with the state that an item had at the start.
# After the clock was set back, a deletion must remain as long as the rows before it.
_DELETE_EXPIRED: Final = """
    DELETE FROM {name} WHERE time <= $1::TIMESTAMPTZ::TIMESTAMP AND rowid IN (
        SELECT rowid FROM {name} WHERE time <= $1::TIMESTAMPTZ::TIMESTAMP
        QUALIFY sequence < max(sequence) OVER (PARTITION BY {item}) OR action = 'deleted'
            AND sequence < ALL (SELECT min(sequence) FROM {name} WHERE time > $1::TIMESTAMPTZ::TIMESTAMP HAVING count(*) > 0)
    )"""


class HistoryCopy:
    """Rows that one token may read. Any thread may use it."""

    def __init__(self, connection: Connection, name: str) -> None:
        self._connection = connection
        self._name = name
        self._table = TABLES[name]
        self._source = HISTORY_TABLES[name]
        self.lock = threading.RLock()
        """Lock that keeps other threads from changing the rows."""
        self._cursor = ""
        self.agent = self.start = ""
        """Agent whose history was read last, and the time from which that has all rows."""
        self._first_new = 0
        self._removed_rows = 0
        self._complete_time = 0.0
        self._invalid = threading.Event()
        connection.execute(CREATE_FOLD)
        self.clear()

    def refresh(self, client: Client) -> float | None:
        """Add new rows and delete expired ones. Return the age of the table in seconds if the history is stopped or unreachable.

        Raises `RequestError` if there are no earlier rows to show, and `SqlError`.
        """
        with self.lock:
            while True:
                if self._invalid.is_set():
                    self._invalid.clear()
                    self._cursor = ""
                try:
                    stopped_seconds = self._read(client)
                except RequestError as error:
                    is_outage = not isinstance(error, StatusError) or error.status in _OUTAGES
                    # Values of keys may have been erased since they were copied.
                    if not is_outage or not self._cursor or self._invalid.is_set() or self._name == "kv_history":
                        raise
                    return time.monotonic() - self._complete_time
                if not self._invalid.is_set():
                    return stopped_seconds

    def pop_first_new(self) -> int:
        """Return the lowest sequence that was added since the last call: 0 if the table was replaced, or else `NEVER`."""
        with self.lock:
            first = self._first_new
            self._first_new = NEVER
            return first

    def invalidate(self) -> None:
        """Make the next statement read all rows again, and fail if it cannot."""
        self._invalid.set()

    def clear(self) -> None:
        with self.lock:
            self._cursor = ""
            self._first_new = 0
            self._connection.create_table(self._name, self._table.columns)

    def _read(self, client: Client) -> int | None:
        connection = self._connection
        page: Record = {"Cursor": self._cursor, "More": True}
        # One transaction, so that no concurrent statement sees a table that is half loaded.
        with connection.transaction():
            while page["More"]:
                cursor = page["Cursor"]
                page = decode(client.get(self._source.path, {"after": cursor or True, "limit": _PAGE_ROWS}).body, dict)
                if page["Reset"] or not cursor:
                    connection.create_table(self._name, self._table.columns)
                    self._first_new = 0
                self._first_new = min([self._first_new, *(row["Sequence"] for row in page["Rows"])])
                connection.load(self._name, self._table.to_rows(page["Rows"]))
            if page["Start"]:
                self._remove_before(page["Start"])
        self._cursor = page["Cursor"]
        self.agent = page.get("Node", "")
        self.start = page["Start"]
        stopped_seconds: int | None = page.get("StoppedSeconds")
        self._complete_time = time.monotonic() - (stopped_seconds or 0)
        return stopped_seconds

    def _remove_before(self, start: str) -> None:
        deleted = self._connection.execute(_DELETE_EXPIRED.format(name=self._name, item=self._source.item), [start])
        self._removed_rows += deleted[0][0]
        if self._removed_rows > _MIN_REMOVED_ROWS:
            self._connection.execute(f"CREATE OR REPLACE TABLE {self._name} AS SELECT * FROM {self._name}")
            self._removed_rows = 0
