"""DuckDB instance that can reach nothing but its own tables, and its connections."""

import json
from collections import ChainMap
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from datetime import date
from decimal import Decimal
from functools import cache
from itertools import chain, islice
from typing import Any, Final

import duckdb
from sqlglot import exp

from ..errors import SqlError, State
from ..results import Row
from ..types import Column, SqlType
from .casts import resolve_unknown
from .failures import convert_error
from .functions import FUNCTIONS
from .macros import MACROS, limit_expansion
from .output import find_converter, get_sql_type, select_output
from .overloads import Overload, index_overloads
from .parsing import Statement, limit_depth
from .queries import translate_query
from .scope import Context, Query, Scope
from .sources import quote_name
from .values import TYPE_NAMES, get_storage
from .zones import FIXED_OFFSET

MAX_RESULT_BYTES: Final = 256 << 20

_BYTES_PER_VALUE: Final = 48
_ROWS_PER_LOAD: Final = 5000
_ROWS_PER_FETCH: Final = 100
_CONFIGURATION: Final[dict[str, Any]] = {
    "enable_external_access": False,
    "python_enable_replacements": False,
    "autoinstall_known_extensions": False,
    "autoload_known_extensions": False,
    "allow_community_extensions": False,
    "temp_directory": "",
    "threads": 1,
    # By default, each instance starts four threads for each CPU, whose stacks count toward the limit on memory.
    "async_threads": 0,
}
_FROM_JSON: Final = {
    SqlType.BYTEA: "unhex({})",
    SqlType.INET: "_read_inet({})",
    SqlType.TIMESTAMPTZ: "TRY_CAST({} AS TIMESTAMPTZ)",
    **{each: f"TRY_CAST({{}} AS {get_storage(TYPE_NAMES[each])})" for each in (SqlType.INT4, SqlType.INT8)},
    **{each: """from_json({}, '["VARCHAR"]')""" for each, name in TYPE_NAMES.items() if name.endswith("[]")},
}
_SHORT_ZONES: Final = ("CET", "EET", "EST", "HST", "MET", "MST", "PRC", "ROC", "ROK", "WET")
"""The zones with three letters that PostgreSQL has. DuckDB also takes ambiguous abbreviations, such as IST."""

type _Tables = dict[str, Sequence[Column]]


class Database:
    """Instance in memory. Its connections may be used by different threads, each by one at a time."""

    def __init__(self, max_memory_bytes: int) -> None:
        self._tables: _Tables = {}
        self._root = duckdb.connect(config={**_CONFIGURATION, "memory_limit": f"{max_memory_bytes}B"})
        self._root.execute(f"{MACROS}; SET GLOBAL TimeZone = 'UTC'; SET GLOBAL lock_configuration = true")

    def connect(self) -> Connection:
        return Connection(self._root.cursor(), self._tables)

    def close(self) -> None:
        """Free the tables, and close all connections."""
        self._root.close()


class Connection:
    """Connection with its own temporary tables, which hide shared ones of the same name. Its methods raise `SqlError`."""

    def __init__(self, connection: duckdb.DuckDBPyConnection, shared_tables: _Tables) -> None:
        self._connection = connection
        self._shared_tables = shared_tables
        self._temporary_tables: _Tables = {}
        self._tables = ChainMap(self._temporary_tables, shared_tables)
        self._functions: dict[str, Sequence[Overload]] = dict(FUNCTIONS)
        self._is_interrupted = False

    def create_table(self, name: str, columns: Sequence[Column], *, temporary: bool = False) -> None:
        """Create or replace a table. Statements can read only these tables, and none whose name starts with `_`."""
        definitions = ", ".join(f"{quote_name(each.name)} {get_storage(TYPE_NAMES[each.type])}" for each in columns)
        self.execute(f"CREATE OR REPLACE {'TEMPORARY ' if temporary else ''}TABLE {quote_name(name)} ({definitions})")
        (self._temporary_tables if temporary else self._shared_tables)[name] = columns

    def create_function(self, signature: str, template: str) -> None:
        """Let statements call a function, such as `"twice(int4) int4"` with the DuckDB expression `"{0} * 2"`."""
        for name, (new,) in index_overloads({signature: template}).items():
            self._functions[name] = [new, *(old for old in self._functions.get(name, ()) if old.parameters != new.parameters)]

    def load(self, name: str, rows: Iterable[Row]) -> None:
        """Append rows with the values of `SqlType`. A time may also be a text in the format of RFC 3339.

        An integer or time that does not fit its column becomes NULL, so that one object cannot fail a table for all readers.
        """
        values = (_FROM_JSON.get(each.type, "{}").format(f"r[{number}]") for number, each in enumerate(self._tables[name], 1))
        source = """(SELECT unnest(from_json(?, '[["VARCHAR"]]')) AS r)"""
        sql = f"INSERT INTO {quote_name(name)} SELECT {', '.join(values)} FROM {source}"
        remaining = iter(rows)
        while batch := list(islice(remaining, _ROWS_PER_LOAD)):
            # JSON from the agent can contain half of a surrogate pair, which DuckDB rejects.
            self.execute(sql, [json.dumps(batch, default=_encode, ensure_ascii=False).encode(errors="replace").decode()])

    @contextmanager
    def transaction(self, mode: str = "READ WRITE") -> Iterator[None]:
        """Make the changes of the block visible to other connections at once, or not at all."""
        try:
            self.execute(f"BEGIN TRANSACTION {mode}")
            yield
            self.execute("COMMIT")
        except BaseException:
            self._roll_back()
            raise

    def _roll_back(self) -> None:
        """End the transaction if there is one. An interruption can hit any statement, also this one."""
        while True:
            try:
                self._connection.rollback()
            except duckdb.InterruptException:
                continue
            except duckdb.Error:
                return
            return

    def execute(self, sql: str, parameters: Sequence[object] = ()) -> list[tuple[Any, ...]]:
        """Run DuckDB's SQL without any check. It must not contain text from a client."""
        with _convert_errors():
            return self._connection.execute(sql, parameters).fetchall()

    def describe(
        self, statement: Statement, parameter_types: Sequence[SqlType | None] = ()
    ) -> tuple[list[SqlType], list[Column]]:
        """Return the types of the parameters of a query, and its columns. A parameter that nothing decides is `text`."""
        types = {number: TYPE_NAMES[each] for number, each in enumerate(parameter_types, 1) if each}
        query = self._translate(statement, types, None)
        values = [resolve_unknown(each.value) for each in query.fields]
        count = max([len(parameter_types), *(int(each.name) for each in statement.tree.find_all(exp.Parameter))])
        return (
            [get_sql_type(types.get(number, "text")) for number in range(1, count + 1)],
            [Column(each.name, get_sql_type(value.type)) for each, value in zip(query.fields, values, strict=True)],
        )

    def run(self, statement: Statement, parameters: Sequence[object] = (), types: Sequence[SqlType] = ()) -> list[Row]:
        """Return the rows of a query. `types` are the types of the parameters, as `describe` returned them."""
        self._is_interrupted = False
        query = self._translate(statement, {number: TYPE_NAMES[each] for number, each in enumerate(types, 1)}, parameters)
        limit_expansion(query.sql)
        outputs = ", ".join(select_output(each.value, f"c{index}") for index, each in enumerate(query.fields))
        with self.transaction("READ ONLY"), _convert_errors():
            # DuckDB forgets an interruption that came during the translation.
            if self._is_interrupted:
                raise duckdb.InterruptException
            self._connection.execute(f"SELECT {outputs or 'NULL'} FROM ({query.sql})")
            rows = self._fetch_rows()
        converters = [find_converter(each.value) for each in query.fields]
        if converters and not any(converters):
            return rows
        with limit_depth():
            return [
                tuple(
                    each if each is None or not convert else convert(each) for convert, each in zip(converters, row, strict=False)
                )
                for row in rows
            ]

    def _translate(self, statement: Statement, types: dict[int, str], parameters: Sequence[object] | None) -> Query:
        context = Context(self._tables, self._functions, types, parameters, translate_query)
        with limit_depth():
            return translate_query(statement.tree, Scope(context))

    def _fetch_rows(self) -> list[Row]:
        rows: list[Row] = []
        size = 0
        while batch := self._connection.fetchmany(_ROWS_PER_FETCH):
            size += _measure(chain.from_iterable(batch))
            if size > MAX_RESULT_BYTES:
                message = f"the result is larger than {MAX_RESULT_BYTES >> 20} MiB"
                raise SqlError(State.PROGRAM_LIMIT_EXCEEDED, message, "Add a condition or LIMIT.")
            rows += batch
        return rows

    def interrupt(self) -> None:
        """Make the running statement fail with `57014`. Any thread may call this."""
        self._is_interrupted = True
        self._connection.interrupt()

    def close(self) -> None:
        self._connection.close()


def find_zone(text: str) -> str | None:
    """Return the name of a time zone as PostgreSQL spells it, or None if it is not supported. Raise `SqlError`."""
    return text.upper() if FIXED_OFFSET.fullmatch(text.upper()) else _list_zones().get(text.lower())


@cache
def _list_zones() -> dict[str, str]:
    with _convert_errors(), closing(duckdb.connect(config=_CONFIGURATION)) as connection:
        rows = connection.execute("SELECT name FROM pg_timezone_names() WHERE name NOT LIKE 'SystemV/%'").fetchall()
    return {name.lower(): name for (name,) in rows if len(name) != 3 or name in _SHORT_ZONES}


@contextmanager
def _convert_errors() -> Iterator[None]:
    try:
        yield
    except (duckdb.Error, MemoryError) as error:
        raise convert_error(error) from error


def _measure(values: Iterable[object]) -> int:
    """Estimate the bytes that values take in Python."""
    size = 0
    for value in values:
        size += _BYTES_PER_VALUE
        if isinstance(value, str | bytes):
            size += len(value)
        elif isinstance(value, list):
            size += _measure(value)
    return size


def _encode(value: bytes | date | Decimal) -> str:
    return value.hex() if isinstance(value, bytes) else str(value)
