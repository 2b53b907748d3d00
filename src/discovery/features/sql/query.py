"""Execution of a statement in an in-memory database that contains only the data that the statement reads.

Source: SQLite documentation, "Compile-Time Authorization Callbacks".
"""

import contextlib
import re
import sqlite3
from typing import Final, NamedTuple

from discovery.cli.client import error_context
from discovery.cli.errors import CommandError
from discovery.cli.terminal import Progress

from .query_tables import TABLES, Source, Value, describe_tables

_QUERY_START: Final = re.compile(r"(?:\s|--[^\n]*|/\*.*?\*/)*+(?:select|with|values)\b", re.IGNORECASE | re.DOTALL)
_WRITE_ACTIONS: Final = (sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE)
"""Actions of the other statements that can start with WITH."""
_ONLY_SELECT: Final = "Error in the query: expected a SELECT statement. This command cannot change data."
_STEPS_BETWEEN_SIGNAL_CHECKS: Final = 100_000


class QueryResult(NamedTuple):
    columns: list[str]
    rows: list[tuple[Value, ...]]


def run_query(statement: str, source: Source) -> QueryResult:
    """Return the result of a SELECT statement. Raise `CommandError`; for an invalid statement, before any request."""
    try:
        with contextlib.closing(_create_database()) as database:
            for name, columns in _find_columns(database, statement).items():
                _fill_table(database, source, name, columns)
            # Python handles Ctrl-C only while it executes Python code.
            database.set_progress_handler(lambda: 0, _STEPS_BETWEEN_SIGNAL_CHECKS)
            cursor = database.execute(statement)
            return QueryResult([column[0] for column in cursor.description], cursor.fetchall())
    except (sqlite3.Error, UnicodeEncodeError) as error:
        hint = f"\n\nThe tables are:\n{describe_tables()}" if str(error).startswith(("no such table", "no such column")) else ""
        raise CommandError(f"Error in the query: {error}{hint}") from None


def _create_database() -> sqlite3.Connection:
    database = sqlite3.connect(":memory:")
    # Values can be secret, so large sorts must not use temporary files.
    database.execute("PRAGMA temp_store = MEMORY")
    for name, table in TABLES.items():
        columns = ", ".join(f"{column_name} {column.sql_type}" for column_name, column in table.columns.items())
        database.execute(f"CREATE TABLE {name} ({columns})")
    return database


def _find_columns(database: sqlite3.Connection, statement: str) -> dict[str, set[str]]:
    """Compile the statement and return the columns that it reads, by table. Refuse statements that do anything else."""
    if not _QUERY_START.match(statement):
        raise CommandError(_ONLY_SELECT)
    found = _find_join_columns(statement)

    def record(action: int, table: str | None, column: str | None, *_context: str | None) -> int:
        if action in _WRITE_ACTIONS and table in TABLES:
            return sqlite3.SQLITE_DENY
        if action == sqlite3.SQLITE_READ and (name := (table or "").lower()) in TABLES:
            found.setdefault(name, set()).update(TABLES[name].columns.keys() & {column or ""})
        return sqlite3.SQLITE_OK

    database.set_authorizer(record)
    database.execute(f"EXPLAIN {statement}").close()
    database.set_authorizer(None)
    return found


def _find_join_columns(statement: str) -> dict[str, set[str]]:
    """Return the columns that `USING` and `NATURAL` joins may compare, which SQLite does not report to the authorizer."""
    words = set(re.findall(r"\w+", statement.lower()))
    if not words & {"using", "natural"}:
        return {}
    named = {name: set(table.columns) for name, table in TABLES.items() if name in words}
    return named if "natural" in words else {name: columns & words for name, columns in named.items()}


def _fill_table(database: sqlite3.Connection, source: Source, name: str, columns: set[str]) -> None:
    table = TABLES[name]
    with error_context(f"Error reading the table {name}"), Progress(f"Reading the table {name}"):
        records = table.read(source, columns)
    getters = [column.get_value if key in columns else None for key, column in table.columns.items()]
    rows = ([get(record) if get else None for get in getters] for record in records)
    database.executemany(f"INSERT INTO {name} VALUES ({', '.join('?' * len(getters))})", rows)
