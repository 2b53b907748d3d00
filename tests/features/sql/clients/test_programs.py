"""psql's `\\copy` and `FETCH_COUNT`, postgres_fdw, PgBouncer, polars, ADBC and pgcli, all unchanged, with ACLs."""

import socket
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from tests.features.sql.postgres import reference, run_psql
from tests.framework.features.etcd.programs import install_python_client, run, run_in_background
from tests.framework.installed_programs import find, needs
from tests.framework.ports import free_port
from tests.framework.waiting import until

from ..postgres import NOT_ROOT
from .conftest import Account

__all__ = ["reference"]

TOOLS = Path(__file__).parent / "python"
TOOLS_PYTHON = "python3.14"
"""ConnectorX, through which Polars reads, has no build for Python 3.15 yet."""
INSTANCES = "SELECT port, tags, meta->>'zone' AS zone FROM instances ORDER BY port"
VALUES = """SELECT n, n::int8 AS long, n / 2.0::float8 AS half, n > 1 AS flag, nullif('é' || n, 'é2') AS word, 1.50 AS exact,
    ARRAY['a', 'b c'] AS list, '{"a":1}'::json AS map, convert_to('x', 'UTF8') AS data, to_timestamp(n) AS moment,
    date '2024-01-02' AS day FROM generate_series(1, 3) AS n"""


def test_psql_copies_to_a_file(account: Account, tmp_path: Path) -> None:
    account.agent.put(f"{account.prefix}a", b"two\nlines")
    commands = (rf"\copy ({INSTANCES}) TO '{tmp_path}/a' CSV HEADER", rf"\copy kv (key, value) TO '{tmp_path}/b'")
    assert run_psql(account.agent.conninfo(account.token), *commands) == "COPY 3\nCOPY 1\n"
    rows = [f'{port},"{{a,""b c""}}",é' for port in (8001, 8002, 8003)]
    assert (tmp_path / "a").read_text().splitlines() == ["port,tags,zone", *rows]
    assert (tmp_path / "b").read_text() == f"{account.prefix}a\ttwo\\nlines\n"


def test_psql_fetches_in_parts(account: Account) -> None:
    conninfo = account.agent.conninfo(account.token)
    assert run_psql(conninfo, r"\set FETCH_COUNT 2", INSTANCES) == run_psql(conninfo, INSTANCES)


@pytest.fixture
def english_database(postgres: str) -> Iterator[str]:
    """Create a database that sorts `a` before `B`, as most do, and return its connection string."""
    with psycopg.connect(postgres, autocommit=True) as server:
        server.execute("CREATE DATABASE english TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE en")
        yield psycopg.conninfo.make_conninfo(postgres, dbname="english")
        server.execute("DROP DATABASE english WITH (FORCE)")


def test_postgres_fdw_imports_reads_and_joins_tables(account: Account, english_database: str) -> None:
    agent = account.agent
    with psycopg.connect(english_database) as connection:
        connection.execute(
            f"""CREATE EXTENSION postgres_fdw; CREATE SCHEMA remote;
            CREATE SERVER agent FOREIGN DATA WRAPPER postgres_fdw
                OPTIONS (host '{agent.address}', port '{agent.port}', dbname 'discovery', fetch_size '2');
            CREATE USER MAPPING FOR postgres SERVER agent OPTIONS (password '{account.token}');
            IMPORT FOREIGN SCHEMA public FROM SERVER agent INTO remote;
            SET LOCAL search_path = remote""".encode()
        )
        joined = (
            "SELECT address, count(*) FROM nodes JOIN (SELECT node FROM instances WHERE port > 8001) i ON name = node GROUP BY 1"
        )
        repeated = "SELECT n, (SELECT count(*) FROM instances WHERE port > n) FROM generate_series(8000, 8003) AS n"
        for text in (INSTANCES, joined, repeated):
            assert connection.execute(text.encode()).fetchall() == agent.query(text, account.token)
        # A merge join fails if PostgreSQL expects another order than the port sends.
        keys = [account.prefix + name for name in ("B", "a")]
        for key in keys:
            agent.put(key, b"")
        connection.execute("SET enable_hashjoin = off; SET enable_nestloop = off")
        merged = "SELECT key FROM kv JOIN unnest(%s::text[]) AS wanted ON key = wanted ORDER BY key"
        assert [key for (key,) in connection.execute(merged, [keys])] == keys


def test_search_path_of_postgres_fdw_hides_the_tables(account: Account) -> None:
    with account.agent.connect(account.token, options="-c search_path=pg_catalog") as connection:
        with pytest.raises(psycopg.errors.UndefinedTable):
            connection.execute("SELECT * FROM nodes")
        with pytest.raises(psycopg.errors.FeatureNotSupported):
            connection.execute("SELECT current_schema")


@pytest.fixture
def pgbouncer(account: Account, tmp_path: Path) -> Iterator[str]:
    """Start a pool with one connection that its clients share, and return its connection string."""
    agent, port = account.agent, free_port()
    (tmp_path / "pool.ini").write_text(
        f"[databases]\ndiscovery = host={agent.address} port={agent.port} user=pool password={account.token}\n"
        f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n"
        "pool_mode = transaction\ndefault_pool_size = 1\nserver_tls_sslmode = require\n"
    )

    def is_listening() -> bool:
        with socket.socket() as probe:
            return not probe.connect_ex(("127.0.0.1", port))

    with run_in_background(tmp_path / "log", *NOT_ROOT, str(find("pgbouncer")), "pool.ini"):
        until(is_listening, "PgBouncer")
        yield f"host=127.0.0.1 port={port} dbname=discovery user=test"


@needs("pgbouncer")
def test_pgbouncer_gives_each_client_its_time_zone(pgbouncer: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for zone, time in (("Europe/Berlin", "01:00:00+01"), ("Asia/Kolkata", "05:30:00+05:30"), ("UTC", "00:00:00+00")):
        monkeypatch.setenv("PGTZ", zone)
        assert run_psql(pgbouncer, "SELECT to_timestamp(0) AS t") == f"t\n1970-01-01 {time}\n(1 row)\n"


def build_uri(account: Account) -> str:
    agent = account.agent
    return f"postgresql://test:{account.token}@{agent.address}:{agent.port}/discovery?sslmode=require"


def install_tools() -> Path:
    return install_python_client("tools", TOOLS, str(find(TOOLS_PYTHON)))


def run_tool(*arguments: str, **variables: str) -> str:
    return run(install_tools(), TOOLS / "tools.py", *arguments, directory=None, **variables)


@pytest.mark.long
@needs(TOOLS_PYTHON)
@pytest.mark.parametrize("tool", ["polars", "adbc"])
def test_data_frame_equals_that_from_postgresql(account: Account, reference: str, tool: str) -> None:
    server = "postgresql://{user}@{host}:{port}/{dbname}".format_map(psycopg.conninfo.conninfo_to_dict(reference))
    for text in (VALUES, "SELECT * FROM instances WHERE false"):
        assert run_tool(tool, build_uri(account), text) == run_tool(tool, server, text)
    assert "8003" in run_tool(tool, build_uri(account), "SELECT * FROM instances")


@pytest.mark.long
@needs(TOOLS_PYTHON)
def test_pgcli_completes_names_and_uses_the_local_time_zone(account: Account, tmp_path: Path) -> None:
    variables = {"XDG_CONFIG_HOME": str(tmp_path), "TZ": "Europe/Berlin"}
    texts = ("SELECT * FROM insta", "SELECT * FROM kv WHERE lock_i")
    tables, columns = run_tool("pgcli", build_uri(account), *texts, **variables).splitlines()
    assert (tables.split()[0], columns.split()[0]) == ("instances", "lock_index")
    program = install_tools().with_name("pgcli")
    output = run(program, build_uri(account), "-c", "SELECT to_timestamp(0)", directory=None, **variables)
    assert "1970-01-01 01:00:00+01" in output
