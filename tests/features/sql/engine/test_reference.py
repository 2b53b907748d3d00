"""The engine answers as PostgreSQL does, or with an error."""

import re
from typing import Any

import psycopg
import pytest

from discovery.features.sql.engine import Connection, parse
from discovery.features.sql.engine.aggregates import AGGREGATES, ORDERED_AGGREGATES, WINDOW_FUNCTIONS
from discovery.features.sql.engine.functions import FUNCTIONS, SET_FUNCTIONS

from .reference import ask_engine, ask_postgres, read_queries

EQUAL = read_queries("equal.sql")


@pytest.mark.parametrize("query", EQUAL, ids=lambda query: query[7:50])
def test_answer_equals_that_of_postgres(engine: Connection, reference: psycopg.Connection[Any], query: str) -> None:
    expected = ask_postgres(reference, query)
    assert expected != "42601", "the line has a syntax error"
    assert ask_engine(engine, query) == expected


@pytest.mark.parametrize("query", read_queries("refused.sql"))
def test_construct_with_another_meaning_is_refused(engine: Connection, query: str) -> None:
    assert ask_engine(engine, query) in ("0A000", "42883", "42601", "42703", "22007", "22008")


def test_each_function_is_compared() -> None:
    called = set(re.findall(r"(\w+)\(", " ".join(EQUAL)))
    names = {*FUNCTIONS, *SET_FUNCTIONS, *AGGREGATES, *ORDERED_AGGREGATES, *WINDOW_FUNCTIONS}
    assert {name for name in names if name.isidentifier()} - called == set()


@pytest.mark.parametrize(
    "query",
    [
        "SELECT $1, $2::int, $3 || 'a', $4 + 1, now() - $5::interval, $6::jsonb",
        "SELECT id FROM instances WHERE port > $1 AND $2 < modify_index AND id LIKE $3 LIMIT $4 OFFSET $5",
        "SELECT id FROM instances WHERE port = ANY ($1) AND $2 = ANY (tags) AND tags @> $3 AND node IN ($4, $5) AND $6",
        "SELECT meta->>$1, coalesce(port, $2), left(id, $3), tags[$4], port BETWEEN $5 AND $6 FROM instances",
        "SELECT date_trunc($1, time), time > $2, time + $3, output ~ $4, round(index, $5) FROM check_history",
        "SELECT count(*) FROM kv WHERE flags = $1 AND data = $2 AND ($3::text IS NULL OR key = $3) HAVING count(*) > $4",
        "SELECT $2::cidr, address::inet FROM nodes WHERE address::inet << $1",
        "SELECT * FROM generate_series(1, $1) UNION SELECT $2",
    ],
)
def test_parameters_have_the_types_that_postgres_infers(
    engine: Connection, reference: psycopg.Connection[Any], query: str
) -> None:
    assert reference.pgconn.prepare(b"", query.encode()).error_message == b""
    described = reference.pgconn.describe_prepared(b"")
    types, columns = engine.describe(parse(query))
    assert types == [described.param_type(index) for index in range(described.nparams)]
    assert [each.type for each in columns] == [described.ftype(index) for index in range(described.nfields)]
