"""SQL queries that select the rows for one request. Functions that take a connection block, so they run in a thread.

A page is read in three steps:

1. `find_ids` narrows down the range of ids to examine.
2. `scan` returns the names in the matching rows, so that the caller can check permissions.
3. `encode` returns the visible rows in full.

Each statement aggregates its rows into one JSON string. Otherwise the thread would have to reacquire the GIL after every row.
"""

import re
import sqlite3
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from discovery.base.identifiers import fold
from discovery.base.redaction import strip_url
from discovery.features.history import schema
from discovery.features.history.records import CATALOG, CHECKS, FOUND, KV, OBJECTS, TABLES, Gap
from discovery.features.history.schema import GAPS, HistoryRequest
from discovery.features.history.tables import FOREVER
from discovery.model.authors import SESSION_KIND
from discovery.model.records import NODE_MAINTENANCE, SERVICE_MAINTENANCE_PREFIX
from discovery.tasks import runtime

type _Columns = tuple[Any, ...]

_STEP_ROWS: Final = 2000
"""Maximum number of rows that one `scan` call returns."""
_STEP_IDS: Final = 100_000
"""Maximum number of ids that one `scan` call examines. The recorder cannot write during the call."""
_MAX_PERIOD_IDS: Final = 20_000
"""Number of rows in the requested period at which `find_ids` stops narrowing and returns the whole table's id range.

For a period with that many rows, scanning the table once is cheaper than looking up the period's bounds again for every page.
"""
_STORED_AND_OPEN_GAPS: Final = """(
    SELECT id, 200 AS bytes, start_time, end_time, reason, tables FROM gaps UNION ALL
    SELECT (SELECT coalesce(max(id), 0) + 1 FROM gaps), 200, :gap_start, :gap_end, :gap_reason, :gap_tables WHERE :gap_end
)"""

_QUOTED_URL: Final = re.compile(r'(HTTP \w+ |\w+ ")(https?://.*?)(?="?: )', re.IGNORECASE)
"""Start of the output of an HTTP check, with or without a response."""


def format_time(column: str) -> str:
    """Return SQL that formats a time column as fixed-width RFC 3339, so that clients can compare times as strings."""
    return f"strftime('%Y-%m-%dT%H:%M:%S', {column} / 1000000, 'unixepoch') || printf('.%06dZ', {column} % 1000000)"


def _build_key_row(
    time: str, sequence: int, index: int, action: str, key: str, flags: str, hex_value: str, after_gap: int
) -> schema.KeyVersion:
    return schema.KeyVersion(time, sequence, index, action, key, int(flags), bytes.fromhex(hex_value) or None, bool(after_gap))


def _build_gap(start: str, end: str, reason: str, tables: str) -> schema.HistoryGap:
    return schema.HistoryGap(start, end, reason, tables.split())


def _add_author(row: msgspec.Struct, author: list[str] | None) -> msgspec.Struct:
    return replace(row, author=schema.ChangeAuthor(*author)) if author and any(author) else row


def _build_check_row(*columns: Any) -> schema.CheckTransition:
    row = schema.CheckTransition(*columns)
    # Earlier releases and Consul quote the whole URL of an HTTP check, with its credentials.
    if quoted := _QUOTED_URL.match(row.output):
        return replace(row, output=quoted[1] + strip_url(quoted[2]) + row.output[quoted.end() :])
    return row


class Table(NamedTuple):
    """Description of how to read one of the API's tables.

    `source` is the SQL table or subquery. `names` lists the columns that determine whether a row is visible. `build` converts the
    values of `columns` into an API row.
    """

    source: str
    names: str
    columns: str
    build: Callable[..., Any]


_CATALOG_NAMES: Final = "node, service, service_id"
_CHANGE: Final = f"{format_time('time')}, time + clock_offset, state_index, action"
_PERIOD: Final = f"{format_time('start_time')}, {format_time('end_time')}"
_OLDER_INDEX: Final = (
    "(SELECT state_index FROM kv AS older WHERE older.key = kv.key AND older.id < kv.id ORDER BY id DESC LIMIT 1)"
)
# Compare `previous_index` with the preceding row's index, because the limits can remove a row from the middle of a key's versions
# if the clock was set back.
_AFTER_GAP: Final = f"""iif(
    previous_index IS NULL,
    action != '{FOUND}' OR {_OLDER_INDEX} IS NOT NULL,
    previous_index NOT IN (0, coalesce({_OLDER_INDEX}, previous_index))
)"""
_TABLES: Final = {
    CHECKS: Table(CHECKS, _CATALOG_NAMES, f"{_CHANGE}, {_CATALOG_NAMES}, check_id, old_status, status, output", _build_check_row),
    CATALOG: Table(CATALOG, _CATALOG_NAMES, f"{_CHANGE}, kind, {_CATALOG_NAMES}, override", schema.CatalogChange),
    KV: Table(KV, "key", f"{_CHANGE}, key, flags, iif(:omits_values, '', hex(value)), {_AFTER_GAP}", _build_key_row),
    OBJECTS: Table(OBJECTS, "kind, name", f"{_CHANGE}, kind, name, source", schema.ObjectChange),
    GAPS: Table(_STORED_AND_OPEN_GAPS, "tables", f"{_PERIOD}, reason, tables", _build_gap),
}


class Selection:
    """The rows that match a request, before permission checks. The caller must have validated the request's `table`.

    `open_gap` is the ongoing gap if recording is currently interrupted. It is not in the file yet, but is listed with the stored
    gaps.
    """

    def __init__(self, request: HistoryRequest, open_gap: Gap | None) -> None:
        self._request = request
        self._table = _TABLES[request.table]
        self._condition = " AND ".join(_build_conditions(request))
        self._parameters: dict[str, object] = {
            "since": -FOREVER if request.since is None else request.since,
            "until": FOREVER if request.until is None else request.until,
            "node": fold(request.node),
            "service": fold(request.service),
            "spelled_service": request.service,
            "service_id": fold(request.service_id),
            "key": request.key,
            "prefix": request.prefix.encode(),
            "kind": request.kind,
            "name": fold(request.name),
            "omits_values": request.omits_values,
            "gap_start": open_gap and open_gap.start_time,
            "gap_end": open_gap and max(open_gap.end_time, runtime.time_ns() // 1000),
            "gap_reason": open_gap and str(open_gap.reason),
            "gap_tables": open_gap and " ".join(open_gap.tables),
        }

    def find_ids(self, connection: sqlite3.Connection) -> range:
        """Return a range of ids that includes all matching rows."""
        request = self._request
        source = self._table.source
        since = None if request.with_start else request.since
        if request.table != GAPS and (since, request.until) != (None, None):
            # Examine every id in the period, because ids are not in time order if the clock was set back.
            period = f"SELECT id FROM {source} WHERE time <= :until {'' if since is None else 'AND time >= :since'} LIMIT :count"
            # An ascending read with `until` needs exact bounds. Otherwise its cursor would move past the rows after `until`, and
            # a client that reuses the cursor would miss them. In all other cases, the bounds are only an optimization.
            limit = -1 if request.is_ascending and request.until is not None else _MAX_PERIOD_IDS
            statement = f"SELECT min(id), max(id), count(*) FROM ({period})"
            low, high, count = connection.execute(statement, {**self._parameters, "count": limit}).fetchone()
            if count != limit:
                return range(low, high + 1) if count else range(0)
        statement = f"SELECT (SELECT min(id) FROM {source}), (SELECT max(id) FROM {source})"
        low, high = connection.execute(statement, self._parameters).fetchone()
        return range(0) if low is None or high is None else range(low, high + 1)

    def scan(self, connection: sqlite3.Connection, ids: range) -> tuple[list[_Columns], range]:
        """Return the id, size and names of the first matching rows among `ids`, along with the ids not yet examined.

        `ids` must not be empty. It may be ascending or descending, and the rows are returned in the same order.
        """
        source = self._table.source
        order = "ASC" if ids.step > 0 else "DESC"
        within = f"FROM {source} WHERE id BETWEEN min(:first, :last) AND max(:first, :last)"
        # Skip to the first id that exists. An old row is kept for as long as it is current, so old ids are sparse.
        bounds = {**self._parameters, "first": ids[0], "last": ids[-1]}
        existing = connection.execute(f"SELECT id {within} ORDER BY id {order} LIMIT 1", bounds).fetchone()
        if existing is None:
            return [], ids[:0]
        ids = ids[ids.index(existing[0]) :]
        bounds.update(first=ids[0], last=ids[:_STEP_IDS][-1])
        columns = f"id, bytes, {self._table.names}"
        matching = f"SELECT {columns} {within} AND {self._condition} ORDER BY id {order} LIMIT {_STEP_ROWS}"
        rows = self._query(connection, f"SELECT json_group_array(json_array({columns})) FROM ({matching})", bounds)
        return rows, ids[ids.index(rows[-1][0]) + 1 :] if len(rows) == _STEP_ROWS else ids[_STEP_IDS:]

    def encode(self, connection: sqlite3.Connection, ids: list[int], *, with_authors: bool) -> bytes:
        """Return the rows with these ids as JSON."""
        table = self._table
        has_authors = with_authors and table.source in TABLES
        author = "json_array(author_accessor, author_description, author_agent)" if has_authors else "NULL"
        statement = (
            f"SELECT json_group_array(json_array(id, {author}, {table.columns})) FROM {table.source} "
            "WHERE id IN (SELECT value FROM json_each(:ids))"
        )
        rows = self._query(connection, statement, {**self._parameters, "ids": str(ids)})
        return msgspec.json.encode([_add_author(table.build(*row[2:]), row[1]) for row in rows])

    def _query(self, connection: sqlite3.Connection, statement: str, parameters: dict[str, object]) -> list[_Columns]:
        (text,) = connection.execute(statement, parameters).fetchone()
        return sorted(msgspec.json.decode(text, type=list[_Columns]), reverse=not self._request.is_ascending)


def find_start(connection: sqlite3.Connection, table: str) -> str:
    """Return the time from which a table is complete: when recording started, or when the last removed row ended."""
    times = " UNION ALL ".join(f"SELECT min(time) AS time FROM {name}" for name in TABLES if name != OBJECTS or name == table)
    removed = "SELECT complete_since FROM totals WHERE name = :table"
    start = f"SELECT max(coalesce(min(time), :now), coalesce(({removed}), 0)) AS start FROM ({times})"
    parameters = {"table": table, "now": runtime.time_ns() // 1000}
    return str(connection.execute(f"SELECT {format_time('start')} FROM ({start})", parameters).fetchone()[0])


def _build_conditions(request: HistoryRequest) -> list[str]:
    if request.table == GAPS:
        return ["end_time >= :since", "start_time <= :until"]
    # The unary plus stops SQLite from using an index that is not in id order.
    conditions = ["+ended >= :since" if request.with_start else "+time >= :since", "+time <= :until"]
    if request.table == KV:
        by_key = {"key = :key": request.key, "substr(CAST(key AS BLOB), 1, length(:prefix)) = :prefix": request.prefix}
        return conditions + [condition for condition, value in by_key.items() if value]
    if request.table == OBJECTS:
        # Omit sessions by default, because they can change so often that they would drown out all other objects.
        conditions.append("kind = :kind" if request.kind else f"kind != '{SESSION_KIND}'")
        return [*conditions, "name_key = :name"] if request.name else conditions
    if request.only_maintenance and request.table == CHECKS:
        conditions.append(f"(check_id = '{NODE_MAINTENANCE}' OR check_id GLOB '{SERVICE_MAINTENANCE_PREFIX}*')")
    by_name = {"node_key = :node": request.node, "service_key = :service": request.service}
    by_name["service_id_key = :service_id"] = request.service_id
    names = " AND ".join(condition for condition, value in by_name.items() if value) or "1"
    if request.with_node_checks and request.table == CHECKS:
        # Match the service name case-sensitively, because permissions were checked only for this exact spelling.
        instances = f"{names} AND service = :spelled_service AND ended >= :since AND time <= :until"
        names = f"({names} OR service_id_key = '' AND node_key IN (SELECT node_key FROM catalog WHERE {instances}))"
    return [*conditions, names]
