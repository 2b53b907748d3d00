"""What psql, Grafana and drivers ask about tables and types, beside a real PostgreSQL with the same tables."""

import asyncio
import re
import signal
import subprocess
from pathlib import Path

import asyncpg
import psycopg
import pytest
import sqlalchemy
from psycopg.types import TypeInfo

from discovery.features.sql.tables import TABLES
from tests.framework.features.sql.agents import SQL_PORT, SqlAgent
from tests.framework.waiting import until

from .postgres import build_psql_command, run_psql
from .postgres import reference as reference

RECORDED = {
    f"{path.stem}: {name}": statement
    for path in sorted(Path(__file__).with_name("recorded").glob("*.sql"))
    for name, statement in re.findall(r"^-- (.*?)\n(.*?);\n", path.read_text(), re.MULTILINE | re.DOTALL)
}
OWN_RESULTS = {
    "grafana: schemas": [("public",)],
    "jdbc: getCatalogs": [("discovery",)],
    r"psql-18: \l": [("discovery", "discovery", "UTF8", "libc", "C", "C", None, None, None)],
    r"psql-18: \l+": [("discovery", "discovery", "UTF8", "libc", "C", "C", None, None, None, None, "pg_default", None)],
    r"psql-18: \dn+": [("public", "discovery", None, None)],
    r"psql-18: \du": [("discovery", False, True, False, False, True, -1, None, False, False)],
    r"psql-18: \dx": [],
}
"""Results for the objects in which a PostgreSQL server differs: its other databases, roles and extensions."""


def query(conninfo: str, statement: str) -> tuple[list[str], list[tuple]]:
    with psycopg.connect(conninfo) as connection:
        cursor = connection.execute(statement.encode())
        return [column.name for column in cursor.description or ()], cursor.fetchall()


@pytest.mark.parametrize("name", RECORDED)
def test_recorded_query_has_the_result_of_postgresql(sql_agent: SqlAgent, reference: str, name: str) -> None:
    names, rows = query(sql_agent.conninfo(), RECORDED[name])
    expected_names, expected_rows = query(reference, RECORDED[name])
    assert names == expected_names
    # The macros read the agent's checks, which other tests change. `test_examples.py` checks their results.
    if "$__" not in name:
        assert rows == OWN_RESULTS.get(name, expected_rows)


@pytest.mark.parametrize(
    "command", [r"\dt", r"\d", r"\d kv", r"\d public.inst*", r"\dt *history*", r"\d+ members", r"\dn", r"\df"]
)
def test_psql_shows_the_same_as_for_postgresql(sql_agent: SqlAgent, reference: str, command: str) -> None:
    assert run_psql(sql_agent.conninfo(), command) == run_psql(reference, command)


def test_psql_lists_databases_and_roles_over_tls(secure_agent: SqlAgent) -> None:
    output = run_psql(secure_agent.conninfo(), r"\l", r"\l+", r"\d+", r"\dn+", r"\du", r"\dx", r"\conninfo")
    assert "discovery|discovery|UTF8|" in output
    assert "public|kv|table|discovery|permanent|heap||" in output
    assert "TLSv1.3" in output


def test_interrupt_of_psql_cancels_its_statement(secure_agent: SqlAgent) -> None:
    endless = "SELECT max(a % b) FROM generate_series(1, 1000000) AS a, generate_series(1, 1000000) AS b"
    command = build_psql_command(secure_agent.conninfo(), r"\warn connected", endless)
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as psql:

        def interrupt() -> bool:
            # A signal has no effect until the statement runs.
            psql.send_signal(signal.SIGINT)
            return psql.poll() is not None

        try:
            assert psql.stderr is not None
            assert psql.stderr.readline() == "connected\n"
            until(interrupt, "the end of psql")
            assert "canceling statement due to user request" in psql.stderr.read()
        finally:
            psql.kill()


@pytest.mark.parametrize(
    "statement",
    [
        "SELECT table_name, table_type FROM information_schema.tables WHERE table_schema = 'public' ORDER BY 1",
        "SELECT column_name, data_type, udt_name FROM information_schema.columns WHERE table_name = 'instances' ORDER BY 1",
        "SELECT attname, atttypid::regtype FROM pg_attribute WHERE attrelid = 'kv'::regclass AND attnum > 0 ORDER BY attnum",
        "SELECT 'public.kv'::regclass, 'int'::regtype, 'text[]'::regtype::oid, to_regclass('missing') IS NULL AS missing",
        "SELECT to_regclass('kv'), pg_catalog.to_regtype('int8')",
        "SELECT current_user, current_schema(), current_database(), current_setting('DateStyle'), current_setting('x', true)",
        """SELECT quote_ident(x) FROM unnest(ARRAY['a', 'A', 'a"b', 'time', 'user', '1', '', NULL]) AS x""",
        """SELECT parse_ident('Public."A.""b"')""",
        "SELECT pg_size_pretty(x::bigint) FROM unnest(ARRAY[0, 10239, 10240, -20000, 10485247, 10485248, 2000000000]) AS x",
        # None of these may be taken for a query without rows.
        "SELECT count(*) FROM pg_index WHERE indrelid = 1",
        "SELECT max(indrelid) FROM pg_index WHERE indrelid = 1",
        "SELECT nspname FROM pg_namespace LEFT JOIN pg_index ON false WHERE nspname = 'public'",
        "SELECT nspname FROM pg_index RIGHT JOIN pg_namespace ON false WHERE nspname = 'public'",
        "WITH pg_policy AS (SELECT 1 AS n) SELECT n FROM pg_policy",
        "SELECT 'pg_catalog.pg_policy::regclass' AS pg_policy",
    ],
)
def test_query_on_the_catalog_equals_postgresql(sql_agent: SqlAgent, reference: str, statement: str) -> None:
    assert query(sql_agent.conninfo(), statement) == query(reference, statement)


@pytest.mark.parametrize(
    ("statement", "state"),
    [
        ("SELECT 'missing'::regclass", "42P01"),
        ("SELECT current_setting('missing')", "42704"),
        ("SELECT set_config('search_path', 'other', false)", "0A000"),
        ("SELECT * FROM pg_stat_replication", "42P01"),
    ],
)
def test_unknown_system_object_gives_an_error(sql_agent: SqlAgent, statement: str, state: str) -> None:
    with pytest.raises(psycopg.Error) as raised:
        sql_agent.query(statement)
    assert raised.value.sqlstate == state


def test_types_have_the_functions_by_which_adbc_recognizes_them(sql_agent: SqlAgent, reference: str) -> None:
    statement = "SELECT typname, typinput::text, typreceive::text, typsend::text FROM pg_type WHERE typreceive != 0"
    assert set() < set(query(sql_agent.conninfo(), statement)[1]) < set(query(reference, statement)[1])


def test_prepared_statement_sees_the_current_setting(sql_agent: SqlAgent) -> None:
    with sql_agent.connect() as connection:
        for name in ("first", "{0}'"):
            connection.execute(f'SET application_name = "{name}"'.encode())
            assert connection.execute("SELECT current_setting('application_name')", prepare=True).fetchone() == (name,)


def test_psycopg_looks_up_types(sql_agent: SqlAgent) -> None:
    with sql_agent.connect() as connection:
        found = TypeInfo.fetch(connection, "bigint")
        assert found is not None
        assert (found.name, found.oid, found.array_oid, found.regtype) == ("int8", 20, 1016, "bigint")
        assert TypeInfo.fetch(connection, "hstore") is None


def test_asyncpg_looks_up_arrays_and_resets_its_pool(sql_agent: SqlAgent) -> None:
    async def fetch() -> tuple:
        async with asyncpg.create_pool(f"postgresql://test@{sql_agent.address}:{SQL_PORT}/discovery", min_size=1) as pool:
            return tuple(await pool.fetchrow("SELECT $1::int[], ARRAY[2::bigint]", [1, None]))

    assert asyncio.run(fetch()) == ([1, None], [2])


def test_sqlalchemy_reflects_and_queries_a_table(sql_agent: SqlAgent) -> None:
    assert sql_agent.put("tools/sqlalchemy", b"found")
    engine = sqlalchemy.create_engine(f"postgresql+psycopg://test@{sql_agent.address}:{SQL_PORT}/discovery")
    with engine.connect() as connection:
        assert sorted(sqlalchemy.inspect(connection).get_table_names()) == sorted(TABLES)
        kv = sqlalchemy.Table("kv", sqlalchemy.MetaData(), autoload_with=connection)
        assert [column.name for column in kv.columns] == [column.name for column in TABLES["kv"].columns]
        assert connection.scalar(sqlalchemy.select(kv.c.value).where(kv.c.key == "tools/sqlalchemy")) == "found"
    engine.dispose()
