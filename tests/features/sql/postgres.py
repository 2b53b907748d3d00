"""A real PostgreSQL with the collation C and the time zone UTC, as the reference for results."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from discovery.features.sql.tables import TABLES
from tests.framework.installed_programs import find
from tests.framework.ports import free_port

INITDB = find("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
NOT_ROOT = ("unshare", "--user", "--map-user=65534", "--map-group=65534")
"""PostgreSQL refuses to run as root."""


@pytest.fixture(scope="session")
def postgres(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Start a server, and return its connection string. Tests share it, so they must create only temporary tables."""
    if not INITDB:
        pytest.skip("PostgreSQL's initdb is neither in PATH nor in /usr/lib/postgresql")
    if subprocess.run([*NOT_ROOT, "true"], check=False).returncode:
        pytest.skip("unshare cannot create user and PID namespaces")
    directory, port = tmp_path_factory.mktemp("postgres"), free_port()

    def control(*arguments: str) -> None:
        program = Path(INITDB).resolve().with_name("pg_ctl")
        subprocess.run([*NOT_ROOT, program, "--silent", "--timeout=300", "-D", directory / "data", *arguments], check=True)

    control("initdb", "-o", "--no-locale --no-sync --encoding=UTF8 --auth=trust --username=postgres")
    settings = f"-h 127.0.0.1 -p {port} -c unix_socket_directories= -c fsync=off -c timezone=UTC -c jit=off"
    control("start", "-l", str(directory / "log"), "-o", settings)
    yield f"host=127.0.0.1 port={port} user=postgres dbname=postgres"
    control("stop", "--mode=immediate")


@pytest.fixture(scope="module")
def reference(postgres: str) -> Iterator[str]:
    """Create a PostgreSQL database with the same owner and the same tables, and return its connection string."""
    with psycopg.connect(postgres, autocommit=True) as server:
        server.execute("CREATE ROLE discovery LOGIN")
        server.execute("CREATE DATABASE discovery OWNER discovery")
        conninfo = make_conninfo(postgres, user="discovery", dbname="discovery")
        with psycopg.connect(conninfo) as connection:
            connection.execute("ALTER SCHEMA public OWNER TO discovery")
            for name, table in TABLES.items():
                columns = ", ".join(f'"{each.name}" {each.type.name.replace("_ARRAY", "[]")}' for each in table.columns)
                columns = re.sub(r"TEXT(\[])?", r'\g<0> COLLATE "C"', columns)
                connection.execute(f"CREATE TABLE {name} ({columns})".encode())
        yield conninfo
        server.execute("DROP DATABASE discovery WITH (FORCE)")
        server.execute("DROP ROLE discovery")


def build_psql_command(conninfo: str, *commands: str) -> list[str]:
    program = find("psql") or pytest.skip("psql is neither in PATH nor in the directory that PEERS names")
    return [str(program), "-XA", conninfo, *(f"--command={command}" for command in commands)]


def run_psql(conninfo: str, *commands: str) -> str:
    result = subprocess.run(build_psql_command(conninfo, *commands), capture_output=True, text=True, timeout=120, check=False)
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout
