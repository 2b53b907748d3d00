"""A real PostgreSQL with the collation C and the time zone UTC, as the reference for results."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.transport.peers import find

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
