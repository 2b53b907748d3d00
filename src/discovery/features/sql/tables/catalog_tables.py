"""The tables `nodes`, `services`, `instances` and `checks` in the engine.

Private tables hold the records with their folded names as keys. The engine derives the status of the instances, so that no
second copy is needed in Python.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from discovery.base.identifiers import fold

from ..engine import Connection
from ..results import Row
from ..types import Column, SqlType
from .definitions import CATALOG_TABLES, encode_json, list_columns
from .records import Change, Check, Node, NodeContent, Service

_MIN_REMOVED_ROWS: Final = 50_000
"""Number of deleted rows from which a table is rewritten. In memory, DuckDB does not free them by itself."""

_KEYS: Final = list_columns(node_key=SqlType.TEXT, item_key=SqlType.TEXT)
_INSTANCE_COLUMNS: Final = CATALOG_TABLES["instances"].columns
_PRIVATE_TABLES: Final[dict[str, Sequence[Column]]] = {
    "_nodes": (*_KEYS, *CATALOG_TABLES["nodes"].columns),
    "_services": (*_KEYS, *(column for column in _INSTANCE_COLUMNS if column.name not in ("node", "status", "status_since"))),
    "_checks": (*_KEYS, Column("service_key", SqlType.TEXT), *CATALOG_TABLES["checks"].columns),
    "_instances": (*_KEYS, *_INSTANCE_COLUMNS),
    "_changed": (Column("kind", SqlType.TEXT), *_KEYS),
}
_VIEWS: Final = {
    "nodes": "SELECT * EXCLUDE (node_key, item_key) FROM _nodes",
    "checks": "SELECT * EXCLUDE (node_key, item_key, service_key) FROM _checks",
    "instances": "SELECT * EXCLUDE (node_key, item_key) FROM _instances",
    "services": """
        SELECT service AS name, list_sort(list_distinct(flatten(list(tags)))) AS tags, count(*) AS instances,
            count(*) FILTER (status = 'passing') AS passing,
            count(*) FILTER (status = 'warning') AS warning,
            count(*) FILTER (status = 'critical') AS critical
        FROM _instances GROUP BY service""",
}

_TABLES_BY_KIND: Final = {"node": "_nodes", "service": "_services", "check": "_checks"}
_IS_CHANGED: Final = "(node_key, item_key) IN (SELECT node_key, item_key FROM _changed WHERE kind = '{kind}')"
_ON_REMOVED_NODE: Final = "node_key IN (SELECT node_key FROM _changed WHERE kind = 'removal')"
_ON_CHANGED_NODE: Final = "node_key IN (SELECT node_key FROM _changed)"
# A passing instance has the time of its last passing check. Any other has that of the first check with its status.
_DERIVE_INSTANCES: Final = """
    INSERT INTO _instances
    WITH s AS NOT MATERIALIZED (SELECT * FROM _services WHERE {condition}),
    c AS NOT MATERIALIZED (SELECT * FROM _checks WHERE {condition}),
    relevant AS (
        SELECT node_key, service_key AS item_key, status, status_since FROM c WHERE service_key <> ''
        UNION ALL
        SELECT node_key, s.item_key, status, status_since FROM s JOIN c USING (node_key) WHERE service_key = ''
    ),
    health AS (
        SELECT node_key, item_key,
            min(coalesce(status_since, '-infinity')) FILTER (status = 'critical') AS critical,
            min(coalesce(status_since, '-infinity')) FILTER (status NOT IN ('passing', 'critical')) AS warning,
            max(status_since) FILTER (status = 'passing') AS passing
        FROM relevant GROUP BY node_key, item_key
    )
    SELECT s.node_key, s.item_key, s.service, s.id, n.name, coalesce(nullif(s.address, ''), n.address), s.port,
        CASE WHEN critical IS NOT NULL THEN 'critical' WHEN warning IS NOT NULL THEN 'warning' ELSE 'passing' END,
        nullif(coalesce(critical, warning, passing), '-infinity'), s.kind, s.tags, s.meta, s.create_index, s.modify_index
    FROM s JOIN _nodes n USING (node_key) LEFT JOIN health h ON h.node_key = s.node_key AND h.item_key = s.item_key"""


class CatalogTables:
    """Writer of the tables, for one thread at a time. Each change is one transaction. The methods raise `SqlError`."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._removed_rows = 0
        self.clear()
        for name, query in _VIEWS.items():
            connection.create_table(name, CATALOG_TABLES[name].columns)
            connection.execute(f"DROP TABLE {name}; CREATE VIEW {name} AS {query}")

    def clear(self) -> None:
        for name, columns in _PRIVATE_TABLES.items():
            self._connection.create_table(name, columns)
        self._removed_rows = 0

    def replace(self, nodes: Iterable[Node], contents: Sequence[NodeContent]) -> None:
        connection = self._connection
        with connection.transaction():
            self.clear()
            connection.load("_nodes", map(_to_node_row, nodes))
            services = (_to_service_row(content.node, service) for content in contents for service in content.services or ())
            connection.load("_services", services)
            connection.load("_checks", (_to_check_row(check) for content in contents for check in content.checks or ()))
            connection.execute(_DERIVE_INSTANCES.format(condition="true"))

    def apply(self, changes: Sequence[Change]) -> None:
        """Apply changes, which are in the order of their indexes."""
        # A node that the token no longer sees is reported as deleted, without events for its services and checks.
        removals = {fold(change.node_name): change.index for change in changes if change.deleted and change.kind == "node"}
        latest = {
            (change.kind, fold(change.node_name), fold(change.id)): change
            for change in changes
            if change.index >= removals.get(fold(change.node_name), 0)
        }
        connection = self._connection
        with connection.transaction():
            connection.create_table("_changed", _PRIVATE_TABLES["_changed"])
            connection.load("_changed", [*latest, *(("removal", node_key, "") for node_key in removals)])
            for kind in {kind for kind, _, _ in latest}:
                self._remove(_TABLES_BY_KIND[kind], _IS_CHANGED.format(kind=kind))
            for table in ("_services", "_checks") if removals else ():
                self._remove(table, _ON_REMOVED_NODE)
            current = latest.values()
            connection.load("_nodes", (_to_node_row(each.node) for each in current if each.node))
            connection.load("_services", (_to_service_row(each.node_name, each.service) for each in current if each.service))
            connection.load("_checks", (_to_check_row(each.check) for each in current if each.check))
            self._remove("_instances", _ON_CHANGED_NODE)
            connection.execute(_DERIVE_INSTANCES.format(condition=_ON_CHANGED_NODE))
            if self._removed_rows > _MIN_REMOVED_ROWS:
                for name in _PRIVATE_TABLES:
                    connection.execute(f"CREATE OR REPLACE TABLE {name} AS SELECT * FROM {name}")
                self._removed_rows = 0

    def _remove(self, table: str, condition: str) -> None:
        self._removed_rows += self._connection.execute(f"DELETE FROM {table} WHERE {condition}")[0][0]


def _to_node_row(node: Node) -> Row:
    maps = encode_json(node.tagged_addresses or {}), encode_json(node.meta or {})
    return fold(node.node), "", node.node, node.id, node.address, node.datacenter, *maps, node.create_index, node.modify_index


def _to_service_row(node: str, service: Service) -> Row:
    return (
        *(fold(node), fold(service.id)),
        *(service.service, service.id, service.address, service.port, service.kind),
        *(service.tags or (), encode_json(service.meta or {}), service.create_index, service.modify_index),
    )


def _to_check_row(check: Check) -> Row:
    return (
        *(fold(check.node), fold(check.id), fold(check.service_id)),
        *(check.node, check.id, check.name, check.status, check.status_changed_at or None),
        *(check.service_name or None, check.service_id or None, check.type, check.notes, check.output),
        *(check.create_index, check.modify_index),
    )
