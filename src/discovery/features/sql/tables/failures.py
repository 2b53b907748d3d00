"""The table `failure_history`, which the engine derives from the token's copies of `check_history` and `catalog_history`.

It needs no permissions of its own, and costs the recorder nothing. Only the nodes whose rows have changed are derived again.
"""

import threading
from typing import Final

from discovery.cli.client import Client, RequestError
from discovery.features.history.records import CATALOG, CHECKS
from discovery.features.history.schema import CHECK_STATE

from ..engine import Connection
from ..types import SqlType
from .definitions import FAILURE_TABLE, TABLES, list_columns, read_gaps
from .history import HistoryCopy

_BATCH_ROWS: Final = 100_000
"""Rows of the copies that are derived together, unless one node has more. This bounds the memory for sorting."""
_MIN_REMOVED_ROWS: Final = 200_000
"""Number of deleted rows from which the table is rewritten. In memory, DuckDB does not free them by itself."""

_PRIVATE_TABLES: Final = {
    "_failures": TABLES[FAILURE_TABLE].columns,
    "_failure_nodes": list_columns(node_key=SqlType.TEXT, digest=SqlType.TEXT),
    "_failure_gaps": list_columns(start_time=SqlType.TIMESTAMPTZ, end_time=SqlType.TIMESTAMPTZ),
    "_failure_start": list_columns(time=SqlType.TIMESTAMPTZ),
}
# Before the start, the copies have only the last row of each check, which does not tell the status of an instance.
_VIEW: Final = """
    SELECT f.* REPLACE (
        greatest(f.start_time, s.time) AS start_time,
        f.has_gap OR f.start_time <= s.time OR EXISTS (
            SELECT 1 FROM _failure_gaps g WHERE g.end_time >= f.start_time AND g.start_time <= coalesce(f.end_time, 'infinity')
        ) AS has_gap
    )
    FROM _failures f, _failure_start s WHERE coalesce(f.end_time, 'infinity') > s.time"""

_FIND_CHANGED_NODES: Final = f"""
    CREATE OR REPLACE TEMPORARY TABLE _changed_nodes AS
    WITH present AS (
        SELECT lower(node) AS node_key, sum(rows) AS rows, sum(digest)::VARCHAR AS digest FROM (
            SELECT node, count(*) AS rows, sum(hash(sequence, service)) AS digest FROM check_history GROUP BY node
            UNION ALL
            SELECT node, count(*), sum(hash(service, sequence, kind)) FROM catalog_history GROUP BY node
        ) GROUP BY 1
    )
    SELECT node_key, present.digest, coalesce(sum(rows) OVER (ORDER BY node_key), 0) // {_BATCH_ROWS} AS batch
    FROM present FULL JOIN _failure_nodes known USING (node_key) WHERE present.digest IS DISTINCT FROM known.digest"""

# Each row of the copies adds a weight to its instances until the next row of its item. The sum then tells the worst state.
_WARNING, _CRITICAL, _MAINTENANCE, _REGISTERED = (1 << bits for bits in (0, 20, 40, 60))
_WEIGHT: Final = f"""CASE {CHECK_STATE}
    WHEN 'warning' THEN {_WARNING} WHEN 'critical' THEN {_CRITICAL} WHEN 'maintenance' THEN {_MAINTENANCE} END"""
_STATUS: Final = f"""CASE WHEN {{0}} < {_REGISTERED} THEN 'deregistered'
    WHEN {{0}} >= {_REGISTERED + _MAINTENANCE} THEN 'maintenance' WHEN {{0}} >= {_REGISTERED + _CRITICAL} THEN 'critical'
    WHEN {{0}} >= {_REGISTERED + _WARNING} THEN 'warning' ELSE 'passing' END"""
# An item that moves to another service is deleted and created in one change.
_SPANS: Final = """
    SELECT lower(node) AS node_key, lower(service_id) AS id_key, {columns}, action = 'found' AS is_found,
        sequence, time, lead(sequence) OVER item AS end_sequence, lead(time) OVER item AS end_time
    FROM {table} WHERE lower(node) IN (SELECT node_key FROM _changed_nodes WHERE batch = $1)
    WINDOW item AS (PARTITION BY lower(node), lower({item}) ORDER BY sequence, action <> 'deleted')
    QUALIFY action <> 'deleted' AND {condition}"""
_REGISTRATIONS: Final = _SPANS.format(
    table="catalog_history", item="service_id", columns="node, service, service_id", condition="kind = 'service'"
)
_PROBLEMS: Final = _SPANS.format(table="check_history", item="check_id", columns=f"{_WEIGHT} AS weight", condition="weight > 0")
_SPAN_COLUMNS: Final = "is_found, sequence, time, end_sequence, end_time"
_DERIVE: Final = f"""
    INSERT INTO _failures BY NAME
    WITH registrations AS MATERIALIZED ({_REGISTRATIONS}), problems AS MATERIALIZED ({_PROBLEMS}),
    owners AS MATERIALIZED (
        SELECT row_number() OVER () AS owner, node_key, id_key, service,
            arg_max(node, sequence) AS node, arg_max(service_id, sequence) AS service_id,
            min(sequence) AS first, max(coalesce(end_sequence, {1 << 62})) AS last
        FROM registrations GROUP BY node_key, id_key, service
    ), spans AS MATERIALIZED (
        SELECT owner, {_REGISTERED} AS weight, {_SPAN_COLUMNS} FROM registrations JOIN owners USING (node_key, id_key, service)
        UNION ALL
        SELECT owner, weight, {_SPAN_COLUMNS} FROM problems JOIN owners USING (node_key, id_key)
        UNION ALL
        SELECT owner, weight, {_SPAN_COLUMNS} FROM problems JOIN owners USING (node_key)
        WHERE problems.id_key IS NULL AND sequence < last AND coalesce(end_sequence, last) > first
    ), steps AS (
        SELECT owner, sequence, min(time) AS time, bool_or(is_found) AS is_found, sum(weight)::BIGINT AS step FROM (
            SELECT owner, sequence, time, is_found, weight FROM spans
            UNION ALL
            SELECT owner, end_sequence, end_time, false, -weight FROM spans WHERE end_sequence IS NOT NULL
        ) GROUP BY owner, sequence
    ), totals AS (
        SELECT *, sum(step) OVER (PARTITION BY owner ORDER BY sequence ROWS UNBOUNDED PRECEDING)::BIGINT AS total FROM steps
    ), changes AS (
        SELECT owner, sequence, time, is_found, {_STATUS.format("total")} AS status
        FROM totals WHERE status <> {_STATUS.format("total - step")}
    ), periods AS (
        SELECT *, lead(time) OVER instance AS next_time, lead(status) OVER instance AS next_status FROM changes
        WINDOW instance AS (PARTITION BY owner ORDER BY sequence) QUALIFY status NOT IN ('passing', 'deregistered')
    )
    SELECT time AS start_time, CASE WHEN next_time < time THEN time ELSE next_time END AS end_time,
        node, service, service_id, status, next_status, is_found AS has_gap, sequence
    FROM periods JOIN owners USING (owner)"""


class FailureTable:
    """Periods that one token may read. Any thread may use it."""

    def __init__(self, connection: Connection, checks: HistoryCopy, catalog: HistoryCopy) -> None:
        self._connection = connection
        self._copies = (checks, catalog)
        self._lock = threading.Lock()
        self._removed_rows = 0
        self._gaps: list[tuple[str, str]] = []
        self.clear()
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
            with self._connection.transaction():
                self._replace("_failure_gaps", self._gaps)
                self._replace("_failure_start", [(max(copy.start for copy in self._copies),)])
                self._derive()
            return max(ages, default=None)

    def clear(self) -> None:
        with self._lock:
            for name, columns in _PRIVATE_TABLES.items():
                self._connection.create_table(name, columns)

    def _refresh_copies(self, client: Client) -> list[float]:
        """Return the ages of the copies that are old. Both must come from one agent, because each agent has its own order."""
        for _ in range(2):
            ages = [age for copy in self._copies if (age := copy.refresh(client)) is not None]
            if len({copy.agent for copy in self._copies}) == 1:
                return ages
            for copy in self._copies:
                copy.invalidate()
        raise RequestError("checks and registrations came from the histories of different servers; try again")

    def _replace(self, name: str, rows: list[tuple[str, str]] | list[tuple[str]]) -> None:
        self._connection.create_table(name, _PRIVATE_TABLES[name])
        self._connection.load(name, rows)

    def _derive(self) -> None:
        execute = self._connection.execute
        execute(_FIND_CHANGED_NODES)
        if not (batches := execute("SELECT DISTINCT batch FROM _changed_nodes")):
            return
        self._removed_rows += execute("DELETE FROM _failures WHERE lower(node) IN (SELECT node_key FROM _changed_nodes)")[0][0]
        if self._removed_rows > _MIN_REMOVED_ROWS:
            execute("CREATE OR REPLACE TABLE _failures AS SELECT * FROM _failures")
            self._removed_rows = 0
        for batch in batches:
            execute(_DERIVE, batch)
        execute("""CREATE OR REPLACE TABLE _failure_nodes AS
            SELECT * FROM _failure_nodes ANTI JOIN _changed_nodes USING (node_key)
            UNION ALL SELECT node_key, digest FROM _changed_nodes WHERE digest IS NOT NULL""")
