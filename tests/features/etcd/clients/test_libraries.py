"""Client libraries, unchanged, against three servers. The scenarios are in `python/`, `go_client/` and `npm_etcd3/`."""

import json
import shutil
from pathlib import Path

import pytest

from tests.compatibility.consul_clients.go_suite import has_suitable_go
from tests.features.etcd.security.users import PASSWORD, TLS_PORT, run_protected_agent
from tests.framework.certificates import Ca
from tests.framework.features.etcd.programs import GO_MODULE, PYTHON_CLIENTS, install_python_client, run
from tests.framework.features.etcd.servers import Server, find_leader
from tests.framework.namespaces import package_registries

needs_go = pytest.mark.skipif(not has_suitable_go(GO_MODULE), reason="go is not in PATH, or older than go_client/go.mod requires")


@pytest.fixture
def follower(servers: list[Server]) -> Server:
    return next(server for server in servers if not server.is_leader())


@pytest.mark.long
@pytest.mark.parametrize(
    ("library", "group"), [("etcd3gw", "Scenarios"), ("etcd3", "Scenarios"), ("aetcd", "Scenarios"), ("etcd3", "Maintenance")]
)
def test_python_client_passes_its_scenarios(library: str, group: str, follower: Server) -> None:
    python = install_python_client(library)
    run(python, "-E", "-m", "unittest", f"{library}_scenarios.{group}", directory=PYTHON_CLIENTS, ETCD_HOST=follower.address)


@pytest.mark.long
def test_python_clients_work_with_a_password(tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    logins = {
        "aetcd": {"username": "root", "password": PASSWORD},
        # This library sends its token only over TLS.
        "etcd3": {"user": "root", "password": PASSWORD, "port": TLS_PORT, "ca_cert": str(ca.file)},
    }
    selection = ("-ktransactions", "-kwatch", "-klease", "-klock")
    with run_protected_agent(tmp_path, ca) as address:
        for library, login in logins.items():
            command = (install_python_client(library), "-E", "-m", "unittest", *selection, f"{library}_scenarios.Scenarios")
            run(*command, directory=PYTHON_CLIENTS, ETCD_HOST=address, ETCD_LOGIN=json.dumps(login))


@pytest.mark.long
@pytest.mark.skipif(not (shutil.which("node") and shutil.which("npm")), reason="node or npm is not in PATH")
def test_npm_client_passes_its_scenarios(follower: Server, tmp_path: Path) -> None:
    directory = shutil.copytree(Path(__file__).parent / "npm_etcd3", tmp_path / "scenarios")
    with package_registries():
        run("npm", "ci", "--prefer-offline", "--ignore-scripts", "--no-audit", "--no-fund", directory=directory)
    run("node", "scenarios.mjs", directory=directory, ETCD_ENDPOINT=follower.endpoint)


@pytest.fixture(scope="module")
def go_tests(tmp_path_factory: pytest.TempPathFactory) -> Path:
    program = tmp_path_factory.mktemp("go") / "client.test"
    with package_registries():
        run("go", "test", "-c", "-vet=off", "-ldflags=-s -w", "-o", program, directory=GO_MODULE)
    return program


@needs_go
@pytest.mark.long
@pytest.mark.timeout(900)
def test_go_client_passes_its_scenarios(go_tests: Path, servers: list[Server]) -> None:
    run(go_tests, "-test.skip=LeaderFailure", ETCD_ENDPOINTS=",".join(server.endpoint for server in servers))


@needs_go
@pytest.mark.long
@pytest.mark.timeout(900)
def test_go_client_keeps_lock_and_watch_when_the_leader_is_killed(go_tests: Path, own_servers: list[Server]) -> None:
    leader = find_leader(own_servers)
    endpoints = ",".join(server.endpoint for server in sorted(own_servers, key=lambda server: server is not leader))
    run(go_tests, "-test.run=LeaderFailure", ETCD_ENDPOINTS=endpoints, FIRST_SERVER_PID=str(leader.process.pid))
    assert leader.process.poll() is not None
