"""`COPY … TO STDOUT` and cursors: their messages beside those of PostgreSQL, their rejections and their limits."""

from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from tests.features.sql.protocol.wire import FIVE, WRONG, converse
from tests.framework.features.sql.agents import SQL_PORT, SqlAgent
from tests.framework.waiting import until

from .protocol.wire import SYNC, bind, describe, execute, parse, query, run
from .sessions import observe

TEXTS = r"""SELECT x AS "a,b", 1.5 AS "c\d" FROM unnest(ARRAY['', NULL, '\N', '\.', 'a,b;c|d', 'a"b''c', ' é ', 'NULL',
    'a' || chr(8) || chr(9) || chr(10), chr(11) || chr(12), chr(13)]) AS x"""
TYPES = r"""SELECT true, '\x00ff'::bytea, 1::int2, 2, 3::int8, 1.5::float4, 2.5::float8, 1.50, NULL::text, ARRAY['a b', NULL],
    ARRAY[1], '{"a": "\n"}'::json, '[1]'::jsonb, date '2024-01-02', timestamp '2024-01-02 03:04', to_timestamp(0),
    interval '1 day'"""
OPTIONS = (
    "",
    "WITH BINARY",
    "CSV HEADER",
    "(FORMAT binary)",
    "(HEADER, DELIMITER '|', NULL 'NULL')",
    r"WITH (FORMAT csv, DELIMITER E'\t', HEADER false, NULL 'NULL')",
    r"""(FORMAT 'csv', QUOTE '''', ESCAPE '\', FORCE_QUOTE *, HEADER on)""",
    "WITH DELIMITER AS ';' NULL AS '-' CSV QUOTE AS '|' FORCE QUOTE *",
)
INVALID = (
    "(FORMAT xml)",
    "(DELIMITER 'ab')",
    "(DELIMITER 'a')",
    "(QUOTE 'x')",
    "CSV BINARY",
    "()",
    "(HEADER",
    "CSV FORCE QUOTE m",
)
DECLARE = query(f"BEGIN; DECLARE c NO SCROLL CURSOR WITHOUT HOLD FOR {FIVE}")


def send_each(*texts: str) -> bytes:
    return b"".join(map(query, texts))


FLOWS = {
    "special characters": send_each(*(f"COPY ({TEXTS}) TO STDOUT {each}" for each in OPTIONS)),
    "types": send_each(*(f"COPY ({TYPES}) TO STDOUT {each}" for each in OPTIONS[:3])),
    "no rows": send_each(*(f"COPY (SELECT 1 AS a WHERE false) TO STDOUT {each}" for each in OPTIONS[:3])),
    "one column": query(r"COPY (VALUES ('\.'), (''), (NULL), (')')) TO STDOUT CSV"),
    "quoted column": query("COPY (SELECT 1 AS a, 2 AS b) TO STDOUT (FORMAT csv, FORCE_QUOTE (b))"),
    "table": query("COPY pg_catalog.pg_extension (extname, oid) TO STDOUT (DELIMITER '\\'); SELECT 1 AS a"),
    "invalid COPY": send_each(*(f"COPY ({FIVE}) TO STDOUT {each}" for each in INVALID), "COPY missing TO STDOUT", "COPY (SELECT"),
    "extended COPY": parse(f"COPY ({FIVE}) TO STDOUT") + describe("S") + bind() + describe("P") + execute("", 2) * 2 + SYNC,
    "FETCH": DECLARE + send_each("FETCH c", "FETCH FORWARD 2 FROM c", "FETCH NEXT IN c", "FETCH ALL c", "FETCH 9 c", "CLOSE c"),
    "cursor as a portal": DECLARE + describe("Pc") + execute("c", 2) + run("FETCH 2 c") + execute("c") + SYNC + query("FETCH c"),
    "parameters": query("BEGIN")
    + parse(f"DECLARE c CURSOR FOR {FIVE} WHERE n > $1")
    + describe("S")
    + bind(b"3")
    + execute()
    + parse("FETCH 5 c")
    + bind(results=[1])
    + describe("P")
    + execute()
    + SYNC,
    "cursor without a transaction": send_each(f"DECLARE c CURSOR FOR {FIVE}", f"DECLARE c CURSOR FOR {FIVE}; FETCH c", "FETCH c"),
    "duplicate cursor": DECLARE + query(f"DECLARE c CURSOR FOR {FIVE}"),
    "closed cursor": DECLARE + send_each("CLOSE c", "CLOSE c"),
    "cursor after COMMIT": DECLARE + send_each("COMMIT AND CHAIN", "FETCH c"),
    "cursor in a failed transaction": DECLARE + send_each(WRONG, "FETCH c", "CLOSE c"),
    "cursors and savepoints": DECLARE
    + send_each("SAVEPOINT a", f"DECLARE d CURSOR FOR {FIVE}", "FETCH c", "ROLLBACK TO a", "FETCH c", "FETCH d"),
}


@pytest.mark.parametrize("name", FLOWS)
def test_responses_equal_those_of_postgresql(sql_agent: SqlAgent, postgres: str, name: str) -> None:
    expected = converse("127.0.0.1", int(str(conninfo_to_dict(postgres)["port"])), "postgres", FLOWS[name])
    assert converse(sql_agent.address, SQL_PORT, "discovery", FLOWS[name]) == expected


def test_files_programs_writes_and_other_cursors_are_refused(sql_agent: SqlAgent, tmp_path: Path) -> None:
    with sql_agent.connect() as connection:
        for text in (
            f"COPY kv TO '{tmp_path}/out'",
            f"COPY (SELECT 1) TO PROGRAM 'touch {tmp_path}/out'",
            "COPY kv FROM '/etc/passwd'",
            "COPY (SELECT 1) TO 'stdout'",
            f"COPY (COPY kv TO '{tmp_path}/out') TO STDOUT",
            "COPY (DELETE FROM kv RETURNING key) TO STDOUT",
            "COPY kv TO STDOUT (ENCODING 'LATIN1')",
            "DECLARE c CURSOR FOR DELETE FROM kv RETURNING key",
            "DECLARE c SCROLL CURSOR FOR SELECT 1",
            "DECLARE c BINARY CURSOR FOR SELECT 1",
            *(f"FETCH {direction} FROM c" for direction in ("PRIOR", "0", "-1", "ABSOLUTE 2")),
        ):
            assert observe(connection, text) == ("0A000", "IDLE"), text
    assert not list(tmp_path.iterdir())


def test_prepared_fetch_refuses_a_cursor_with_other_columns(sql_agent: SqlAgent) -> None:
    data = DECLARE + parse("FETCH c", "s") + SYNC + query("CLOSE c; DECLARE c CURSOR FOR SELECT 'a'") + bind(statement="s")
    assert converse(sql_agent.address, SQL_PORT, "discovery", data + execute() + SYNC)[-2:] == ["ERROR 0A000", "ZE"]


def test_cursor_keeps_the_rows_of_its_declaration(sql_agent: SqlAgent) -> None:
    with sql_agent.connect(autocommit=False) as connection, connection.cursor("keys") as cursor:
        connection.execute("INSERT INTO kv (key) VALUES ('cursor/a'), ('cursor/b')")
        cursor.execute("SELECT key FROM kv WHERE key LIKE %s ORDER BY key", ["cursor/%"])
        connection.execute("DELETE FROM kv WHERE key LIKE 'cursor/%'")
        assert [cursor.fetchone(), cursor.fetchall()] == [("cursor/a",), [("cursor/b",)]]
        connection.rollback()


def test_cursor_ends_with_the_permissions_that_read_its_rows(secure_agent: SqlAgent) -> None:
    token = secure_agent.create_token('node "secure" { policy = "read" }')
    with secure_agent.connect(token["SecretID"]) as connection:
        connection.execute("BEGIN; DECLARE c CURSOR FOR SELECT name FROM nodes, generate_series(1, 3)")
        assert connection.execute("FETCH c").fetchall() == [("secure",)]
        secure_agent.http("PUT", f"/v1/acl/token/{token['AccessorID']}", {"Policies": []})
        until(lambda: not connection.execute("SELECT name FROM nodes").fetchall(), "the new permissions")
        assert observe(connection, "FETCH c")[0] == "40001"
    secure_agent.http("DELETE", f"/v1/acl/token/{token['AccessorID']}")


def test_cursors_share_the_memory_limit_of_portals(sql_agent: SqlAgent) -> None:
    large = "CURSOR FOR SELECT repeat('x', 1000000) FROM generate_series(1, 70)"
    with sql_agent.connect() as connection:
        connection.execute(f"BEGIN; DECLARE a {large}; SAVEPOINT s".encode())
        assert observe(connection, "DECLARE b CURSOR FOR SELECT 1")[0] == "54000"
        connection.execute("ROLLBACK TO s; CLOSE a; DECLARE b CURSOR FOR SELECT 1")


@pytest.mark.parametrize("template", ["COPY ({}) TO STDOUT", "BEGIN; DECLARE c CURSOR FOR {}"])
def test_statement_timeout_applies(sql_agent: SqlAgent, template: str) -> None:
    endless = "SELECT sum(a + b) FROM generate_series(1, 100000) a, generate_series(1, 100000) b"
    with sql_agent.connect(options="-c statement_timeout=100ms") as connection, pytest.raises(psycopg.errors.QueryCanceled):
        connection.execute(template.format(endless).encode())
