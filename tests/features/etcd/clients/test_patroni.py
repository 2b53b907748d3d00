"""Patroni, unchanged, with two real PostgreSQL servers. It uses the JSON gateway."""

import json
import shutil
import subprocess
import urllib.request
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

from tests.features.etcd.security.users import PASSWORD, add_user, enable_authentication
from tests.framework.agents import fresh_address
from tests.framework.features.etcd.helpers import Client
from tests.framework.features.etcd.programs import install_python_client, run, run_in_background
from tests.framework.features.etcd.servers import Server, find_leader
from tests.framework.installed_programs import find
from tests.framework.waiting import until

TIMEOUT_SECONDS = 120.0
REST_PORT = 8008
INITDB = find("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
ISOLATED = ("unshare", "--user", "--map-user=65534", "--map-group=65534", "--ipc", "--pid", "--mount-proc", "--kill-child")
"""PostgreSQL refuses to run as root. In a PID namespace it also ends together with Patroni, as if their machine had failed."""
SETTINGS = {
    # The shortest times that Patroni allows for the lease and its loop.
    "ttl": 20,
    "loop_wait": 1,
    "retry_timeout": 9,
    "postgresql": {
        "pg_hba": ["host all all 127.0.0.0/8 trust", "host replication all 127.0.0.0/8 trust"],
        "parameters": {"fsync": "off", "unix_socket_directories": "", "dynamic_shared_memory_type": "mmap"},
    },
}


class Node:
    """Patroni and its PostgreSQL server."""

    def __init__(self, name: str, directory: Path, postgres: Path, servers: list[Server]) -> None:
        self._address, self._file, self._postgres = fresh_address(), directory / f"{name}.yml", postgres
        self._python = install_python_client("patroni")
        configuration = {
            "scope": "demo",
            "name": name,
            "etcd3": {"hosts": [server.endpoint for server in servers], "username": "patroni", "password": PASSWORD},
            "restapi": dict.fromkeys(["listen", "connect_address"], f"{self._address}:{REST_PORT}"),
            "bootstrap": {"dcs": SETTINGS, "initdb": ["no-locale"]},
            "watchdog": {"mode": "off"},
            "postgresql": {
                **dict.fromkeys(["listen", "connect_address"], f"{self._address}:5432"),
                "bin_dir": str(postgres),
                "data_dir": str(directory / name),
                "pgpass": str(directory / f"{name}.pgpass"),
                "basebackup": [{"checkpoint": "fast"}, "no-sync"],
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
            },
        }
        self._file.write_text(json.dumps(configuration))

    def running(self) -> AbstractContextManager[subprocess.Popen[bytes]]:
        return run_in_background(self._file.with_suffix(".log"), *ISOLATED, self._python.with_name("patroni"), self._file)

    def wait_for_role(self, role: str) -> None:
        url = f"http://{self._address}:{REST_PORT}/{role}"
        until(lambda: urllib.request.urlopen(url, timeout=15).read(), f"{self._file.stem} to be {role}", TIMEOUT_SECONDS)

    def query(self, statement: str) -> str:
        return run(self._postgres / "psql", "-XAt", "-h", self._address, "-U", "postgres", "-c", statement).strip()

    def wait_for_result(self, statement: str, result: str) -> None:
        until(lambda: self.query(statement) == result, f"{statement!r} to return {result}", TIMEOUT_SECONDS)

    def patronictl(self, *arguments: str) -> str:
        return run(self._python.with_name("patronictl"), "-c", self._file, *arguments)


@pytest.fixture(scope="module")
def postgres() -> Path:
    """Return the directory with the programs of PostgreSQL."""
    if not INITDB:
        pytest.skip("PostgreSQL's initdb is neither in PATH nor in /usr/lib/postgresql")
    if not shutil.which("unshare") or subprocess.run([*ISOLATED, "true"], capture_output=True).returncode != 0:
        pytest.skip("unshare cannot create user and PID namespaces")
    return Path(INITDB).resolve().parent


@pytest.mark.long
@pytest.mark.timeout(600)
def test_patroni_survives_the_loss_of_our_leader_and_then_of_its_primary(
    postgres: Path, own_servers: list[Server], tmp_path: Path
) -> None:
    first, second = (Node(name, tmp_path, postgres, own_servers) for name in ("first", "second"))
    with first.running() as primary:
        first.wait_for_role("primary")
        first.query("create table orders (id int)")
        with second.running():
            second.wait_for_role("replica")
            leader = find_leader(own_servers)
            leader.process.kill()
            survivor = next(server for server in own_servers if server is not leader)
            survivor.wait_until_ready()
            with Client(survivor.address) as client:
                add_user(client, "patroni", "/service")
                enable_authentication(client)

            # Both nodes learn of a new setting through their watches.
            first.patronictl("edit-config", "--force", "--quiet", "--pg", "work_mem=7MB")
            first.wait_for_result("show work_mem", "7MB")
            second.wait_for_result("show work_mem", "7MB")
            first.query("insert into orders values (1)")
            second.wait_for_result("select count(*) from orders", "1")

            primary.kill()
            second.wait_for_role("primary")
            second.wait_for_result("select pg_is_in_recovery()", "f")
            second.query("insert into orders values (2)")
            assert second.query("select count(*) from orders") == "2"
            members = json.loads(second.patronictl("list", "--format=json"))
            assert [(member["Member"], member["Role"]) for member in members] == [("second", "Leader")]
