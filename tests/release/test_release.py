"""The files of `scripts/release`, installed as docs/install.md describes. All tests share one build and one Debian system."""

import asyncio
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from aiohttp import test_utils, web

from discovery import __version__
from discovery.features.mesh.xds.messages import LISTENERS
from tests.cluster.agents import Agent, until
from tests.features.cloud_join.fake_aws import REGION, SECRET, FakeAws, Instance
from tests.features.cloud_join.test_kubernetes import write_kubeconfig
from tests.features.mesh.xds.proxies import subscribe
from tests.features.ranges.cluster import RangeCluster, run_ranges
from tests.features.sql.agents import SqlAgent

from .builds import PROJECT, require, run_pip
from .debian_root import DebianRoot, run

ARCHIVE = f"discovery-{__version__}-linux-{platform.machine()}.tar.gz"
WHEEL = f"discovery_agent-{__version__}-py3-none-any.whl"
LIBRARY = f"discovery_agent_client-{__version__}-py3-none-any.whl"
SOURCE = f"discovery_agent-{__version__}.tar.gz"

pytestmark = pytest.mark.long


@pytest.fixture
def dist(build: Path) -> Path:
    return build / "dist"


@pytest.fixture
def root(build: Path, request: pytest.FixtureRequest) -> DebianRoot:
    return DebianRoot(build / "root", build / request.node.name)


@contextmanager
def started(agent: Agent, *program: str) -> Iterator[Agent]:
    agent.program = list(program)
    try:
        yield agent.start().ready()
    finally:
        agent.kill()


def test_release_has_all_files_with_checksums(dist: Path) -> None:
    (package,) = dist.glob("discovery_*.deb")
    verified = run("sha256sum", "--check", "SHA256SUMS", folder=dist).splitlines()
    assert set(verified) == {
        f"{name}: OK" for name in (ARCHIVE, WHEEL, LIBRARY, SOURCE, package.name, "Containerfile", "docker-entrypoint.sh")
    }


def test_release_refuses_a_folder_with_files(dist: Path) -> None:
    done = subprocess.run([PROJECT / "scripts/release", dist], capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "is not empty" in done.stderr


def test_archives_contain_all_modules_and_data_files(dist: Path) -> None:
    paths = [path for path in (PROJECT / "src/discovery").rglob("[!.]*") if path.is_file() and "__pycache__" not in path.parts]
    expected = {str(path.relative_to(PROJECT / "src")) for path in paths}
    with zipfile.ZipFile(dist / WHEEL) as wheel, tarfile.open(dist / ARCHIVE) as archive, tarfile.open(dist / SOURCE) as source:
        assert not expected - set(wheel.namelist())
        assert not expected - {name.removeprefix("discovery/_internal/") for name in archive.getnames()}
        build_files = {"scripts/release", "requirements/release.lock", "packaging/Containerfile", "config/server.hcl"}
        assert not build_files - {name.partition("/")[2] for name in source.getnames()}


def use_lazily_loaded_features(agent: Agent) -> None:
    assert agent.http("GET", "/v1/catalog/nodes?filter=Node+matches+%22unknown%22") == []
    assert b"process_resident_memory_bytes" in agent.http("GET", "/v1/agent/metrics?format=prometheus")
    assert agent.http("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "web", "Protocol": "http"})
    until(lambda: agent.http("GET", "/v1/agent/connect/ca/leaf/web")["CertPEM"], "a certificate")
    until(lambda: agent.dns("consul.service.consul").rr, "a DNS record")
    run_check(agent, "http", HTTP=f"http://{agent.address}:8500/v1/status/leader")
    run_check(agent, "grpc", GRPC=f"{agent.address}:8502")


def run_check(agent: Agent, name: str, **definition: object) -> str:
    """Register a check, wait until it passes, and return its output."""
    agent.http("PUT", "/v1/agent/check/register", {"Name": name, "Interval": "1s", **definition})
    until(lambda: agent.http("GET", "/v1/agent/checks")[name]["Status"] == "passing", f"the check {name} to pass")
    return agent.http("GET", "/v1/agent/checks")[name]["Output"]


def test_archive_runs_without_python(dist: Path, root: DebianRoot, tmp_path: Path) -> None:
    assert not list(root.path.glob("usr/bin/python*"))
    run("tar", "-C", root.path / "opt", "-xzf", dist / ARCHIVE)
    root.run("ln -s /opt/discovery/discovery /usr/bin/consul")
    assert root.run("/opt/discovery/etcd --version").startswith("etcd Version: 3.")
    assert "-data-dir" in root.run("/opt/discovery/discovery -P -m discovery migrate run-server -help")
    flags = ("-dev", "-grpc-port=8502", "-enable-script-checks", '-hcl=telemetry { prometheus_retention_time = "1m" }')
    agent = SqlAgent(tmp_path, "archive", *flags)
    with started(agent, *root.prefix(), "/opt/discovery/discovery"):
        use_lazily_loaded_features(agent)
        statement = "SELECT check_id FROM check_history WHERE check_id = 'grpc' AND status = 'passing' AND time <= now()"
        until(lambda: agent.query(statement), "the check in the history")
        assert "archive" in root.run(f"consul sql -http-addr={agent.address}:8500 'SELECT name, now() FROM nodes'")
        agent.http("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 80, "Connect": {"SidecarService": {}}})
        assert "DELTA_GRPC" in root.run(f"consul connect envoy -http-addr={agent.address}:8500 -sidecar-for=web -bootstrap")
        with subscribe(agent, "web-sidecar-proxy", LISTENERS) as (_, responses):
            assert next(responses).resources
        assert not re.search("LD_LIBRARY_PATH|_PYI_", run_check(agent, "environment", Args=["env"]))
        assert f"Revision {__version__} (discovery)" in run_check(agent, "link", Args=["consul", "version"])


def test_archive_starts_range_processes(dist: Path, root: DebianRoot, tmp_path: Path) -> None:
    run("tar", "-C", root.path / "opt", "-xzf", dist / ARCHIVE)
    cluster = RangeCluster(tmp_path)
    for server in cluster.servers:
        server.program = [*root.prefix(), "/opt/discovery/discovery"]
    with run_ranges(cluster, "ranged/"):
        assert cluster.servers[0].put("ranged/key", b"1")
        cluster.servers[1].wait_for_value("ranged/key", b"1")


async def test_archive_joins_through_both_cloud_providers(dist: Path, root: DebianRoot, tmp_path: Path) -> None:
    run("tar", "-C", root.path / "opt", "-xzf", dist / ARCHIVE)
    aws = FakeAws()
    aws.app.router.add_get("/api/v1/namespaces/default/pods", list_one_pod)
    async with test_utils.TestServer(aws.app) as server:
        url = f"http://127.0.0.1:{server.port}"
        shutil.copy(write_kubeconfig(tmp_path, 0, {}, {"server": url}), root.path / "kubeconfig")
        entry = f"provider=aws tag_key=role tag_value=server region={REGION} access_key_id=AKIA secret_access_key={SECRET}"
        aws.instances = [Instance("127.0.0.2")]
        entries = (f"{entry} endpoint={url}", f"{entry} service=ecs endpoint={url}/ecs", "provider=k8s kubeconfig=/kubeconfig")
        agent = Agent(tmp_path, "cloud", "-dev", *(f"-retry-join={each}" for each in entries))
        with started(agent, *root.prefix(), "/opt/discovery/discovery"):
            await asyncio.to_thread(until, lambda: re.search("servers=127.0.0.3|Cannot discover", agent.log()), "the lookups")
            assert "Cannot discover" not in agent.log()
            assert agent.log().count("servers=127.0.0.2") >= 2


async def list_one_pod(_request: web.Request) -> web.Response:
    return web.json_response({"items": [{"metadata": {}, "status": {"phase": "Running", "podIP": "127.0.0.3"}}]})


def test_package_runs_a_server_and_preserves_its_data(dist: Path, root: DebianRoot, tmp_path: Path) -> None:
    shutil.copy(next(dist.glob("*.deb")), root.path / "discovery.deb")
    root.run("dpkg --install /discovery.deb")
    assert root.run("stat -c '%a %U:%G' /etc/discovery /var/lib/discovery") == "750 root:discovery\n750 discovery:discovery\n"
    root.run("cd /usr/share; ls man/man1/discovery.1.gz bash-completion/*/discovery zsh/*/_discovery fish/*/discovery.fish")
    unit = (root.path / "usr/lib/systemd/system/discovery.service").read_text()
    agent = Agent(tmp_path, "package", "-server", "-bootstrap", *re.findall("ExecStart=.* agent (.*)", unit))
    agent.data_dir = Path("/var/lib/discovery")
    (root.path / "etc/discovery/agent.hcl").write_text(f'bind_addr = "{agent.address}"')
    root.run("cd /root; discovery init a; ls prometheus/agent-alerts.yml prometheus/dashboard.json a/resolver/unbound.conf")
    root.run(re.findall("ExecReload=(.* validate .*)", unit)[0], "discovery")
    with started(agent, *root.prefix("discovery"), "/usr/bin/discovery"):
        root.run(f"discovery kv put -http-addr={agent.address}:8500 größe 1")
    root.run("dpkg --purge discovery; test ! -e /usr/lib/discovery; dpkg --install /discovery.deb")
    with started(agent, *agent.program):
        agent.wait_for_value("gr%C3%B6%C3%9Fe", b"1")


def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    require("systemd-analyze")
    unit = tmp_path / "discovery.service"
    unit.write_text((PROJECT / "packaging/discovery.service").read_text().replace("/usr/bin/discovery", sys.executable))
    done = subprocess.run(["systemd-analyze", "verify", "--man=no", unit], capture_output=True, text=True, check=True)
    assert unit.name not in done.stderr


def test_wheel_runs_in_a_new_environment(build: Path, dist: Path, tmp_path: Path) -> None:
    run_pip(build, "install", "--no-compile", "--no-index", dist / WHEEL)
    with started(Agent(tmp_path, "wheel", "-dev"), str(build / "venv/bin/discovery")) as agent:
        assert agent.put("greeting", b"hello")
