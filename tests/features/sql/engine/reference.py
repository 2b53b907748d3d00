"""The same rows in the engine and in PostgreSQL, and the comparison of their answers."""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple

import psycopg
from psycopg.types.string import TextLoader

from discovery.features.sql.engine import Connection, parse
from discovery.features.sql.engine.values import SQL_TYPES
from discovery.features.sql.errors import SqlError
from discovery.features.sql.protocol.values.intervals import INTERVAL
from discovery.features.sql.types import Column, Interval

START = datetime(2024, 2, 27, 22, 15, 7, 250000, UTC)
STATUSES = ("passing", "passing", "critical", "warning", "passing")
SERVICES = ("web", "db", "Cache_1", "api-v2")
METAS = ('{"zone":"a","rack":"7"}', '{"zone":"b","a/b":"x"}', "{}", '{"zone":"a","weight":"1.5"}')
TAGS: tuple[list[str] | None, ...] = (["v1", "primary"], [], ["v2"], ["v1", "a b", ""], None)
DOCUMENT = '{"pool": 8, "rate": 1.50, "db": {"host": "db1", "ports": [1, 2]}, "on": true, "none": null, "list": ["a", "b"]}'
TABLES: dict[str, tuple[str, list[tuple[object, ...]]]] = {
    "nodes": ("name text, address text, meta json", [(f"node-{n}", f"10.0.{n % 2}.{n * 3}", METAS[n % 4]) for n in range(6)]),
    "instances": (
        "service text, id text, node text, port int4, status text, tags text[], meta json, modify_index int8",
        [
            (SERVICES[n % 4], f"i{n}", f"node-{n % 5}", 8000 + n * 7, STATUSES[n * 3 % 5], TAGS[n % 5], METAS[n % 3], n * n + 3)
            for n in range(13)
        ],
    ),
    "check_history": (
        "time timestamptz, index int8, node text, service text, status text, output text",
        [
            (
                START + timedelta(seconds=n * n * 911.5),
                n,
                f"node-{n % 3}",
                (*SERVICES, None)[n % 5],
                STATUSES[n % 4],
                f"HTTP {n}0% é\nx",
            )
            for n in range(30)
        ],
    ),
    "kv": (
        "key text, value text, data bytea, flags numeric",
        [
            ("config/web", DOCUMENT, DOCUMENT.encode(), 0),
            ("config/db_1", "42", b"42", 7),
            ("config/db%", "", b"", 3),
            ("bin\\x", None, b"\xff\x00", 2**64 - 1),
        ],
    ),
}


class Answer(NamedTuple):
    columns: list[tuple[str, int]]
    rows: list[Sequence[object]]


def fill_engine(engine: Connection) -> None:
    for name, (definition, rows) in TABLES.items():
        engine.create_table(name, [Column(each.split()[0], SQL_TYPES[each.split()[1]]) for each in definition.split(",")])
        engine.load(name, rows)


def fill_postgres(postgres: psycopg.Connection[Any]) -> None:
    for name in ("json", "jsonb", "interval", "inet", "cidr"):
        postgres.adapters.register_loader(name, TextLoader)
    for name, (definition, rows) in TABLES.items():
        postgres.execute(f"CREATE TEMPORARY TABLE {name} ({definition})".encode())
        postgres.cursor().executemany(f"INSERT INTO {name} VALUES ({', '.join(['%s'] * len(rows[0]))})".encode(), rows)


def read_queries(name: str) -> list[str]:
    """Return the lines of a file. A line that is only an expression becomes a query."""
    lines = (line for line in Path(__file__).with_name(name).read_text().splitlines() if line and not line.startswith("--"))
    return [line if line.startswith(("SELECT", "WITH", "VALUES", "TABLE", "(SELECT")) else f"SELECT {line}" for line in lines]


def ask_engine(engine: Connection, query: str) -> Answer | str:
    """Return the answer or the SQLSTATE."""
    try:
        statement = parse(query)
        columns, rows = engine.describe(statement)[1], engine.run(statement)
    except SqlError as error:
        return error.state.value
    return _normalize(query, [(each.name, each.type.value) for each in columns], rows)


def ask_postgres(postgres: psycopg.Connection[Any], query: str) -> Answer | str:
    try:
        cursor = postgres.execute(query.encode())
    except psycopg.Error as error:
        return str(error.sqlstate)
    return _normalize(query, [(each.name, each.type_code) for each in cursor.description or ()], cursor.fetchall())


def _normalize(query: str, columns: list[tuple[str, int]], rows: Sequence[Sequence[object]]) -> Answer:
    texts: list[Sequence[object]] = [[_show(value) for value in row] for row in rows]
    is_sorted = "ORDER BY" in query.rpartition(")")[2] or query.endswith("-- sorted")
    return Answer(columns, texts if is_sorted else sorted(texts, key=repr))


def _show(value: object) -> object:
    if isinstance(value, Interval):
        return INTERVAL.format(value)
    if isinstance(value, Decimal):
        # The number of zeros at the end of a quotient can differ.
        text = f"{value:f}"
        return text.rstrip("0").removesuffix(".") if len(text.partition(".")[2]) >= 8 else text
    return f"{value:.14g}" if isinstance(value, float) else value
