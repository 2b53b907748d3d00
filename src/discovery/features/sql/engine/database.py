"""DuckDB instance that can reach nothing but its own tables, and its connections."""

import json
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import date
from decimal import Decimal
from itertools import islice
from typing import Any, Final

import duckdb

from ..errors import SqlError, State
from ..results import Row
from ..types import Column, SqlType
from .failures import convert_error
from .parsing import Statement

_ROWS_PER_LOAD: Final = 5000
_CONFIGURATION: Final[dict[str, Any]] = {
    "enable_external_access": False,
    "python_enable_replacements": False,
    "autoinstall_known_extensions": False,
    "autoload_known_extensions": False,
    "allow_community_extensions": False,
    "temp_directory": "",
    "threads": 1,
}
_T = {
    "BOOL": "BOOLEAN",
    "BYTEA": "BLOB",
    "INT8": "BIGINT",
    "INT2": "SMALLINT",
    "INT4": "INTEGER",
    "TEXT": "VARCHAR",
    "JSON": "JSON",
    "FLOAT4": "FLOAT",
    "FLOAT8": "DOUBLE",
    "INT4_ARRAY": "INTEGER[]",
    "TEXT_ARRAY": "VARCHAR[]",
    "INT8_ARRAY": "BIGINT[]",
    "DATE": "DATE",
    "TIMESTAMP": "TIMESTAMP",
    "TIMESTAMPTZ": "TIMESTAMP WITH TIME ZONE",
    "INTERVAL": "INTERVAL",
    "NUMERIC": "DECIMAL(38,0)",
}


class Database:
    """Instance in memory. Its connections may be used by different threads, each by one at a time."""

    def __init__(self, max_memory_bytes: int) -> None:
        self._root = duckdb.connect(config={**_CONFIGURATION, "memory_limit": f"{max_memory_bytes}B"})
        self._root.execute("SET GLOBAL TimeZone = 'UTC'; SET GLOBAL lock_configuration = true")

    def connect(self) -> "Connection":
        return Connection(self._root.cursor())

    def close(self) -> None:
        """Free the tables, and close all connections."""
        self._root.close()


class Connection:
    """Connection with its own temporary tables. Its methods raise `SqlError`."""

    def __init__(self, connection: duckdb.DuckDBPyConnection) -> None:
        self._connection = connection
        self._tables = connection_tables = _TABLES

    def create_table(self, name: str, columns: Sequence[Column], *, temporary: bool = False, key: str | None = None) -> None:
        """Create or replace a table. Only temporary tables can be written by statements. `key` is a unique column."""
        self._tables[name] = columns
        parts = [f'"{c.name}" {_T[c.type.name]}{" PRIMARY KEY" if c.name == key else ""}' for c in columns]
        self.execute(f'CREATE OR REPLACE {"TEMPORARY" if temporary else ""} TABLE "{name}" ({", ".join(parts)})')

    def create_function(self, signature: str, template: str) -> None:
        """Let statements call a function, such as `"twice(int4) int4"` with the DuckDB expression `"{0} * 2"`."""
        name, _, rest = signature.partition("(")
        names = [f"a{i}" for i, each in enumerate(rest.partition(")")[0].split(",")) if each]
        self.execute(f"CREATE OR REPLACE TEMP MACRO {name}({', '.join(names)}) AS {template.format(*names)}")

    def load(self, name: str, rows: Iterable[Row]) -> None:
        """Append rows with the values of `SqlType`. A time may also be a text in the format of RFC 3339."""
        self._apply_rows(f'INSERT INTO "{name}" {{}}', self._tables[name], rows)

    def delete(self, name: str, columns: Sequence[str] = (), keys: Iterable[Row] = ()) -> None:
        """Delete the rows that have one of `keys` in `columns`, or all rows if no column is given."""
        if not columns:
            self.execute(f'DELETE FROM "{name}"')
            return
        by_name = {column.name: column for column in self._tables[name]}
        matches = " AND ".join(f't."{column}" = k.c{index}' for index, column in enumerate(columns))
        self._apply_rows(f'DELETE FROM "{name}" t USING ({{}}) k WHERE {matches}', [by_name[each] for each in columns], keys)

    def _apply_rows(self, template: str, columns: Sequence[Column], rows: Iterable[Row]) -> None:
        values = []
        for index, column in enumerate(columns):
            text = f"r[{index + 1}]"
            if column.type is SqlType.BYTEA:
                text = f"unhex({text})"
            elif column.type.name.endswith("_ARRAY"):
                text = f"""from_json({text}, '["VARCHAR"]')"""
            values.append(f"CAST({text} AS {_T[column.type.name]}) AS c{index}")
        source = f"""SELECT {", ".join(values)} FROM (SELECT unnest(from_json(?, '[["VARCHAR"]]')) AS r)"""
        remaining = iter(rows)
        while batch := list(islice(remaining, _ROWS_PER_LOAD)):
            text = json.dumps(batch, default=_encode, ensure_ascii=False)
            self.execute(template.format(source), [text.encode(errors="replace").decode()])

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Make the changes of the block visible to other connections at once, or not at all."""
        self.execute("BEGIN")
        try:
            yield
        except BaseException:
            self.execute("ROLLBACK")
            raise
        self.execute("COMMIT")

    def execute(self, sql: str, parameters: Sequence[object] = ()) -> list[tuple[Any, ...]]:
        """Run DuckDB's SQL without any check. It must not contain text from a client."""
        try:
            return self._connection.execute(sql, parameters).fetchall()
        except (duckdb.Error, MemoryError) as error:
            raise convert_error(error) from error

    def describe(
        self, statement: Statement, parameter_types: Sequence[SqlType | None] = ()
    ) -> tuple[list[SqlType], list[Column] | None]:
        """Return the types of the parameters, and the columns; `None` for a write without `RETURNING`."""
        from sqlglot import exp

        count = max([len(parameter_types), *(int(each.name) for each in statement.tree.find_all(exp.Parameter))])
        types = [each or SqlType.TEXT for each in [*parameter_types, *[None] * count][:count]]
        if statement.target and not statement.tree.args.get("returning"):
            return types, None
        tree = exp.select(*statement.tree.args["returning"].expressions).from_("kv") if statement.target else statement.tree
        sql = tree.transform(lambda n: exp.null() if isinstance(n, exp.Parameter) else n).sql("duckdb")
        back = {v: SqlType[k] for k, v in _T.items()}
        return types, [
            Column(r[0].replace("count_star()", "count"), back.get(r[1], SqlType.NUMERIC))
            for r in self.execute("DESCRIBE " + sql)
        ]

    def run(self, statement: Statement, parameters: Sequence[object] = (), types: Sequence[SqlType | None] = ()) -> list[Row]:
        """Return the rows. `types` is what `describe` returned. A write without `RETURNING` gives an empty row for each change."""
        from sqlglot import exp

        used = {each.name: parameters[int(each.name) - 1] for each in statement.tree.find_all(exp.Parameter)}
        rows = self.execute(statement.tree.sql("duckdb"), used)
        return [()] * rows[0][0] if statement.target and not statement.tree.args.get("returning") else list(rows)

    def interrupt(self) -> None:
        """Make the running statement fail with `57014`. Any thread may call this."""
        self._connection.interrupt()

    def close(self) -> None:
        self._connection.close()


_TABLES: dict[str, Sequence[Column]] = {}


def _encode(value: bytes | date | Decimal) -> str:
    return value.hex() if isinstance(value, bytes) else str(value)
