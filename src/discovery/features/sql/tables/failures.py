"""The table `failure_history`, which the engine derives from the token's copies of `check_history` and `catalog_history`.

It needs no permissions of its own, and costs the recorder nothing. New rows are applied in slices of their sequence. A slice
begins with the last earlier row of each check and instance, and continues the periods that were open then.
"""

import threading
from contextlib import nullcontext, suppress
from itertools import pairwise
from typing import Final

from discovery.api_client.client import Client, RequestError
from discovery.features.history.records import CATALOG, CHECKS
from discovery.features.history.schema import AWAITS_RESULT, CHECK_STATE, MAX_START_SECONDS

from ..engine import Connection
from ..errors import SqlError
from ..types import SqlType
from .definitions import FAILURE_TABLE, TABLES, list_columns, read_gaps
from .history import NEVER, HistoryCopy

_SLICE_ROWS: Final = 100_000
"""Rows of a slice, which bound the memory for sorting. A row of a node's check counts once for each instance."""
_MIN_REMOVED_ROWS: Final = 200_000
"""Number of deleted rows from which the tables are rewritten. In memory, DuckDB does not free them by itself."""

_GAP_COLUMNS: Final = list_columns(start_time=SqlType.TIMESTAMPTZ, end_time=SqlType.TIMESTAMPTZ)
# Periods have no texts, because a node with many instances multiplies them. An owner is an instance under one service name.
_CREATE_TABLES: Final = """
    CREATE OR REPLACE TABLE _failures (
        owner UHUGEINT, sequence BIGINT, end_sequence BIGINT, start_time TIMESTAMP, end_time TIMESTAMP,
        rank TINYINT, next_rank TINYINT, is_found BOOLEAN
    );
    CREATE OR REPLACE TABLE _failure_owners (owner UHUGEINT, node VARCHAR, service VARCHAR, service_id VARCHAR)"""
_REWRITE_TABLES: Final = """
    CREATE OR REPLACE TABLE _failures AS SELECT * FROM _failures;
    CREATE OR REPLACE TABLE _failure_owners AS SELECT * FROM _failure_owners SEMI JOIN _failures USING (owner)"""
_STATUSES: Final = "['deregistered', 'passing', 'warning', 'critical', 'maintenance']"
"""Names of the ranks from 1."""
# Before the start, the copies have only the last row of each check, which does not tell the status of an instance.
# The gaps are a list, because a join with them would sort all periods in memory.
_VIEW: Final = f"""
    SELECT greatest(f.start_time, s.time) AS start_time, f.end_time, sequence, node, service, service_id,
        {_STATUSES}[rank] AS status, {_STATUSES}[next_rank] AS next_status,
        is_found OR f.start_time <= s.time OR len(list_filter(
            gaps, lambda g: g.end_time >= f.start_time AND g.start_time <= coalesce(f.end_time, 'infinity')
        )) > 0 AS has_gap
    FROM _failures f JOIN _failure_owners USING (owner), _failure_start s,
        (SELECT coalesce(list(gap), []) AS gaps FROM _failure_gaps gap)"""

_FIND_SLICE_ENDS: Final = """
    WITH sizes AS (SELECT _fold(node) AS node_key, count(DISTINCT service_id) AS size FROM catalog_history GROUP BY 1),
    new AS (
        SELECT sequence, if(service_id IS NULL, greatest(size, 1), 1) AS size
        FROM check_history LEFT JOIN sizes ON node_key = _fold(node) WHERE sequence > $1
        UNION ALL
        SELECT sequence, 1 FROM catalog_history WHERE sequence > $1
    )
    SELECT max(sequence) FROM (SELECT sequence, sum(size) OVER (ORDER BY sequence ROWS UNBOUNDED PRECEDING) AS total FROM new)
    GROUP BY total // $2 ORDER BY 1"""

# An item that moves to another service is deleted and created in one change.
_ORDER: Final = "2 * sequence + (action <> 'deleted')::INTEGER"
_CHECK: Final = "md5_number(json_array(_fold(node), _fold(check_id))::VARCHAR)"
# The starts that end after the sequence $1 begin up to one limit earlier, and those that overlap them up to two.
_FIND_STARTS: Final = f"""
    CREATE OR REPLACE TEMPORARY TABLE _starts AS
    WITH recent AS NOT MATERIALIZED (
        SELECT rowid AS id, * FROM check_history WHERE sequence >= (
            SELECT min(sequence) FROM check_history
            WHERE time >= (SELECT min(time) FROM check_history WHERE sequence > $1) - INTERVAL {2 * MAX_START_SECONDS} SECONDS
        )
    ), waits AS MATERIALIZED (
        SELECT id, {_CHECK} AS item FROM recent
        WHERE {AWAITS_RESULT} AND (_fold(node), _fold(service_id), index) IN (
            SELECT _fold(node), _fold(service_id), index FROM catalog_history WHERE action = 'created'
        )
    )
    SELECT id, sequence, last FROM (
        SELECT id, sequence, time, lead(sequence) OVER own AS last, lead(time) OVER own AS end_time
        FROM (SELECT id, {_CHECK} AS item, {_ORDER} AS place, sequence, time FROM recent)
        SEMI JOIN waits USING (item)
        WINDOW own AS (PARTITION BY item ORDER BY place)
    ) SEMI JOIN waits USING (id) WHERE end_time <= time + INTERVAL {MAX_START_SECONDS} SECONDS"""

# The next statements concern the slice after the sequence $1, up to $2.
_NODES: Final = """(
    SELECT _fold(node) FROM check_history WHERE sequence > $1 AND sequence <= $2
    UNION SELECT _fold(node) FROM catalog_history WHERE sequence > $1 AND sequence <= $2
)"""
_SPANS: Final = f"""
    SELECT _fold(node) AS node_key, _fold(service_id) AS id_key, {{columns}}, action = 'found' AS is_found,
        greatest(sequence, $1) AS first, time, lead(sequence) OVER item AS last, lead(time) OVER item AS end_time
    FROM (
        SELECT rowid AS id, * FROM {{table}} WHERE sequence > $1 AND sequence <= $2
        UNION ALL
        SELECT rowid, * FROM {{table}} WHERE rowid IN (
            SELECT arg_max(rowid, {_ORDER}) FROM {{table}} WHERE sequence <= $1 AND _fold(node) IN {_NODES}
            GROUP BY _fold(node), _fold({{item}})
        )
    )
    WINDOW item AS (PARTITION BY _fold(node), _fold({{item}}) ORDER BY {_ORDER})
    QUALIFY action <> 'deleted' AND {{condition}}"""
_OWNER: Final = "md5_number(json_array(_fold(node), service, _fold(service_id))::VARCHAR)::UHUGEINT"
_FIND_REGISTRATIONS: Final = "CREATE OR REPLACE TEMPORARY TABLE _registrations AS " + _SPANS.format(
    table="catalog_history", item="service_id", columns=f"{_OWNER} AS owner, node, service, service_id", condition="id_key <> ''"
)
_ADD_OWNERS: Final = """
    INSERT INTO _failure_owners SELECT DISTINCT ON (owner) owner, node, service, service_id
    FROM _registrations ANTI JOIN _failure_owners USING (owner) ORDER BY first DESC"""
_IS_AFFECTED: Final = f"""
    coalesce(end_sequence, {NEVER}) > $1 AND owner IN (SELECT owner FROM _failure_owners WHERE _fold(node) IN {_NODES})"""
_FIND_OPEN: Final = f"CREATE OR REPLACE TEMPORARY TABLE _open AS SELECT * FROM _failures WHERE sequence <= $1 AND {_IS_AFFECTED}"

# Each row adds a weight to its instances until the next row of its item. The sum then tells the worst state.
_WARNING, _CRITICAL, _MAINTENANCE, _REGISTERED = (1 << bits for bits in (0, 20, 40, 60))
_WEIGHT: Final = f"""CASE {CHECK_STATE}
    WHEN 'warning' THEN {_WARNING} WHEN 'critical' THEN {_CRITICAL} WHEN 'maintenance' THEN {_MAINTENANCE} END"""
_RANK: Final = "1 + " + " + ".join(f"({{0}} >= {_REGISTERED + each})::INTEGER" for each in (0, _WARNING, _CRITICAL, _MAINTENANCE))
_PROBLEMS: Final = _SPANS.format(
    table="check_history",
    item="check_id",
    columns=f"if(id IN (SELECT id FROM _starts), 0, {_WEIGHT}) AS weight",
    condition="weight > 0",
)
_SPAN_COLUMNS: Final = "is_found, first, time, last, end_time"
_ADD_PERIODS: Final = f"""
    INSERT INTO _failures
    WITH problems AS MATERIALIZED ({_PROBLEMS}), owners AS (
        SELECT owner, node_key, id_key, min(first) AS since, max(coalesce(last, {NEVER})) AS until
        FROM _registrations GROUP BY ALL
    ), spans AS MATERIALIZED (
        SELECT owner, {_REGISTERED} AS weight, {_SPAN_COLUMNS} FROM _registrations
        UNION ALL
        SELECT owner, weight, {_SPAN_COLUMNS} FROM problems JOIN owners USING (node_key, id_key)
        UNION ALL
        SELECT owner, weight, {_SPAN_COLUMNS} FROM problems JOIN owners USING (node_key)
        WHERE problems.id_key IS NULL AND first < until AND coalesce(last, until) > since
    ), steps AS (
        SELECT owner, first AS sequence, max(time) AS time, bool_or(is_found) AS is_found, sum(weight)::BIGINT AS step FROM (
            SELECT owner, first, time, is_found, weight FROM spans
            UNION ALL
            SELECT owner, last, end_time, false, -weight FROM spans WHERE last IS NOT NULL
        ) GROUP BY owner, first
    ), totals AS (
        SELECT *, sum(step) OVER (PARTITION BY owner ORDER BY sequence ROWS UNBOUNDED PRECEDING)::BIGINT AS total FROM steps
    ), changes AS (
        SELECT owner, sequence, time, is_found, {_RANK.format("total")} AS rank
        FROM totals WHERE rank <> {_RANK.format("total - step")}
    ), periods AS (
        SELECT *, lead(sequence) OVER own AS end_sequence, lead(time) OVER own AS end_time, lead(rank) OVER own AS next_rank
        FROM changes WINDOW own AS (PARTITION BY owner ORDER BY sequence) QUALIFY rank > 2
    )
    SELECT p.owner, coalesce(o.sequence, p.sequence), p.end_sequence, coalesce(o.start_time, p.time) AS began,
        if(p.end_time < began, began, p.end_time), p.rank, p.next_rank, coalesce(o.is_found, p.is_found)
    FROM periods p LEFT JOIN (SELECT *, $1 AS continued FROM _open) o ON o.owner = p.owner AND o.continued = p.sequence"""


class FailureTable:
    """Periods that one token may read. Any thread may use it."""

    def __init__(self, connection: Connection, checks: HistoryCopy, catalog: HistoryCopy) -> None:
        self._connection = connection
        self._copies = (checks, catalog)
        self._lock = threading.Lock()
        self._removed_rows = 0
        self._gaps: list[tuple[str, str]] = []
        self._first_new = 0
        """Lowest sequence of the rows that have not been applied. 0: the table must be built again."""
        self.clear()
        self._set_bounds(None)
        connection.create_table(FAILURE_TABLE, TABLES[FAILURE_TABLE].columns)
        connection.execute(f"DROP TABLE {FAILURE_TABLE}; CREATE VIEW {FAILURE_TABLE} AS {_VIEW}")

    def refresh(self, client: Client) -> float | None:
        """Update the copies and the table. The result and the exceptions are those of `HistoryCopy.refresh`."""
        with self._lock:
            ages = self._refresh_copies(client)
            try:
                gaps = read_gaps(client, self._copies[0].agent)
                self._gaps = [(gap["StartTime"], gap["EndTime"]) for gap in gaps if {CHECKS, CATALOG} & set(gap["Tables"])]
            except RequestError:
                if not ages:
                    raise
            # All slices must read the same rows.
            with self._copies[0].lock, self._copies[1].lock:
                self._first_new = min(self._first_new, *(copy.pop_first_new() for copy in self._copies))
                self._apply_new_rows()
            self._first_new = NEVER
            if self._removed_rows > _MIN_REMOVED_ROWS:
                self._removed_rows = 0
                # The table is right without this, which needs memory for a second copy.
                with suppress(SqlError), self._connection.transaction():
                    self._connection.execute(_REWRITE_TABLES)
            return max(ages, default=None)

    def clear(self) -> None:
        with self._lock:
            self._first_new = 0
            self._connection.execute(_CREATE_TABLES)

    def _refresh_copies(self, client: Client) -> list[float]:
        """Return the ages of the copies that are old. Both must come from one agent, because each agent has its own order."""
        for _ in range(2):
            ages = [age for copy in self._copies if (age := copy.refresh(client)) is not None]
            if len({copy.agent for copy in self._copies}) == 1:
                return ages
            for copy in self._copies:
                copy.invalidate()
        raise RequestError("checks and registrations came from the histories of different servers; try again")

    def _apply_new_rows(self) -> None:
        """Apply one slice in a transaction. For several, remove the view until the end, so that no statement reads a part.

        One transaction for several slices would keep all replaced temporary tables, and copy the periods when it commits.
        """
        execute = self._connection.execute
        after = self._first_new - 1
        is_replaced = self._first_new == 0
        if self._first_new != NEVER:
            # A wait counts as a failure until its end shows that it was a start, so its rows are applied again.
            execute(_FIND_STARTS, [after])
            after = execute("SELECT least($1, min(sequence) - 1) FROM _starts WHERE last > $1", [after])[0][0]
        ends = [] if self._first_new == NEVER else [end for (end,) in execute(_FIND_SLICE_ENDS, [after, _SLICE_ROWS])]
        if is_large := len(ends) > 1:
            # After an error, the next call starts from the beginning.
            self._first_new = 0
            execute(f"DROP VIEW IF EXISTS {FAILURE_TABLE}")
        with nullcontext() if is_large else self._connection.transaction():
            if is_replaced:
                execute(_CREATE_TABLES)
            for bounds in pairwise([after, *ends]):
                execute(_FIND_OPEN, bounds)
                self._removed_rows += execute(f"DELETE FROM _failures WHERE {_IS_AFFECTED}", bounds)[0][0]
                execute(_FIND_REGISTRATIONS, bounds)
                execute(_ADD_OWNERS)
                execute(_ADD_PERIODS, bounds)
            self._set_bounds(max(copy.start for copy in self._copies))
            if self._first_new == 0:
                execute(f"CREATE VIEW IF NOT EXISTS {FAILURE_TABLE} AS {_VIEW}")

    def _set_bounds(self, start: str | None) -> None:
        """Store the gaps and the start of the history, and remove the periods before it."""
        connection = self._connection
        connection.create_table("_failure_gaps", _GAP_COLUMNS)
        connection.load("_failure_gaps", self._gaps)
        connection.execute("CREATE OR REPLACE TABLE _failure_start AS SELECT $1::TIMESTAMPTZ::TIMESTAMP AS time", [start])
        self._removed_rows += connection.execute("DELETE FROM _failures WHERE end_time <= (FROM _failure_start)")[0][0]
