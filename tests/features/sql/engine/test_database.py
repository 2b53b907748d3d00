"""Values, limits and hostile statements."""

from concurrent.futures import ThreadPoolExecutor, wait
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path

import pytest

from discovery.features.sql.engine import Connection, Database, database, parse
from discovery.features.sql.errors import SqlError
from discovery.features.sql.types import Column, Interval, SqlType

from .reference import ask_engine

VALUES = {
    SqlType.BOOL: False,
    SqlType.BYTEA: b"\0'\xff",
    SqlType.INT8: -(2**63),
    SqlType.TEXT: "'); DROP TABLE nodes; -- \\' {0} $1 ? é",
    SqlType.JSON: '{"a": "\'"}',
    SqlType.FLOAT8: 0.1,
    SqlType.TEXT_ARRAY: ["'", None, '"'],
    SqlType.INT4_ARRAY: [],
    SqlType.DATE: date(2024, 2, 29),
    SqlType.TIMESTAMPTZ: datetime(2024, 2, 29, 1, 2, 3, 4, UTC),
    SqlType.NUMERIC: Decimal(2**64 - 1),
}


@pytest.mark.parametrize(
    ("sql_type", "value"), [*VALUES.items(), (SqlType.INTERVAL, Interval(-13, 2, -3)), (SqlType.NUMERIC, Decimal("-0.050"))]
)
def test_parameter_comes_back_unchanged(engine: Connection, sql_type: SqlType, value: object) -> None:
    assert repr(engine.run(parse("SELECT $1, $2"), [value, None], [sql_type, sql_type])) == repr([(value, None)])


def test_loaded_rows_come_back_and_only_to_their_connection() -> None:
    instance = Database(64 << 20)
    connection = instance.connect()
    connection.create_table("own", [Column(each.name, each) for each in VALUES], temporary=True)
    rows = [tuple(VALUES.values()), (None,) * len(VALUES)]
    connection.load("own", rows)
    assert connection.run(parse("SELECT * FROM own")) == rows
    assert ask_engine(instance.connect(), "SELECT * FROM own") == "42P01"
    connection.create_table("_private", [Column("a", SqlType.TEXT)])
    assert ask_engine(connection, "SELECT * FROM _private") == "42P01"


@pytest.mark.parametrize(
    "statement",
    [
        "SELECT * FROM read_text('{file}')",
        "SELECT * FROM read_csv('{file}')",
        "SELECT * FROM '{file}'",
        'SELECT * FROM "{file}"',
        "SELECT * FROM nodes, LATERAL glob('/*')",
        "SELECT pg_read_file('{file}')",
        "SELECT getenv('HOME')",
        "COPY nodes TO '{file}'",
        "COPY (SELECT 1) TO PROGRAM 'true'",
        "EXPORT DATABASE '{file}'",
        "ATTACH ':memory:' AS other",
        "INSTALL httpfs",
        "LOAD httpfs",
        "SET enable_external_access = true",
        "SET search_path = temp",
        "PRAGMA version",
        "CALL enable_logging()",
        "SELECT * FROM enable_logging()",
        "SELECT * FROM query('SELECT 1')",
        "SELECT * FROM query_table('nodes')",
        "SELECT * FROM duckdb_settings()",
        "SELECT * FROM duckdb_tables",
        "SELECT * FROM sqlite_master",
        "SELECT * FROM information_schema.schemata",
        "SELECT * FROM memory.main.nodes",
        "SELECT * FROM (WITH duckdb_views AS (SELECT 1) SELECT 1) a, duckdb_views",
        "WITH duckdb_views AS (SELECT * FROM duckdb_views) SELECT * FROM duckdb_views",
        "SELECT current_setting('memory_limit')",
        "SELECT _fail('XX000 a')",
        "SELECT main.lower('A')",
        "SELECT \"lower('a') || version\"()",
        "SELECT extract('day'', now()) || version() || date_part(''day' FROM now())",
        "SELECT COLUMNS('.*') FROM nodes",
        "SELECT * FROM (DESCRIBE nodes) a",
        "SELECT * FROM (SUMMARIZE nodes) a",
        "WITH a AS (DELETE FROM nodes RETURNING *) SELECT * FROM a",
        "DELETE FROM nodes",
        "INSERT INTO nodes (name) VALUES ('a')",
        "DROP TABLE nodes",
        "CREATE MACRO f() AS 1",
        "SELECT 1; DROP TABLE nodes",
    ],
)
def test_hostile_statement_is_refused(engine: Connection, tmp_path: Path, statement: str) -> None:
    file = tmp_path / "secret.csv"
    file.write_text("secret")
    assert ask_engine(engine, statement.replace("{file}", str(file))) in ("0A000", "42601", "42883", "42P01")
    assert file.read_text() == "secret"
    assert engine.run(parse("SELECT count(*) FROM nodes")) == [(6,)]


@pytest.mark.parametrize("sql", [f"SELECT * FROM read_text('{__file__}')", "SET threads = 2", "INSTALL httpfs", "FROM VALUES"])
def test_instance_is_locked_even_without_the_translation(engine: Connection, sql: str) -> None:
    with pytest.raises(SqlError):
        engine.execute(sql)


@pytest.mark.parametrize(
    "expression",
    ["(" * 5000 + "1" + ")" * 5000, "1" + "+1" * 5000, "nullif(" * 25 + "1" + ", 2)" * 25, "lower(" * 25 + "'a'" + ")" * 25],
    ids=["parentheses", "chain", "repeated arguments", "macros"],
)
def test_deep_nesting_is_an_error(engine: Connection, expression: str) -> None:
    assert ask_engine(engine, f"SELECT {expression}") == "54001"


def test_long_lists_are_accepted(engine: Connection) -> None:
    conditions = " OR ".join(f"name = 'node-{number}'" for number in range(1, 1200))
    assert engine.run(parse(f"SELECT count(*) FROM nodes WHERE {conditions}")) == [(5,)]


def test_size_of_a_result_is_limited(engine: Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(database, "MAX_RESULT_BYTES", 1 << 20)
    assert ask_engine(engine, "SELECT * FROM generate_series(1, 1000000000000)") == "54000"
    assert ask_engine(engine, "SELECT ARRAY[repeat('x', 2000000)]") == "54000"


def test_memory_is_limited() -> None:
    connection = Database(16 << 20).connect()
    assert ask_engine(connection, "SELECT count(DISTINCT n) FROM generate_series(1, 100000000) n") == "53200"
    assert connection.run(parse("SELECT 1")) == [(1,)]


def test_interruption_ends_only_the_running_statement(engine: Connection) -> None:
    with ThreadPoolExecutor() as threads:
        answer = threads.submit(ask_engine, engine, "SELECT count(*) FROM generate_series(1, 1000000000000)")
        while wait([answer], timeout=0.01).not_done:
            engine.interrupt()
    assert answer.result() == "57014"
    assert engine.run(parse("SELECT 1")) == [(1,)]
