"""The bundle on an emulated arm64 CPU: the libraries of its extras, and a server among servers of this machine."""

import platform
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from discovery.base import extras
from tests.compatibility.upgrade import complete_data, sample_data
from tests.compatibility.upgrade.releases import FREQUENT_SNAPSHOTS, stop, wait_for_snapshot
from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.certificates import Ca
from tests.framework.faults.nemesis import KEEP_FAILED_SERVERS
from tests.framework.features.ranges import SETTLE_SECONDS, RangeCluster
from tests.framework.operations.leadership import make_leader
from tests.framework.operations.state_comparison import PATH as COMPARISON
from tests.framework.operations.tls import SERVER_NAME, files
from tests.framework.waiting import until

from .arm import build_emulated_bundle
from .debian_root import run

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

PROGRAMS: Final = {
    "cloud": "import botocore.session, kubernetes_asyncio.client",
    "etcd": "import bcrypt, discovery.features.etcd.api.messages; assert bcrypt.hashpw(b'secret', bcrypt.gensalt(4))",
    "mesh": "import envoy.config.cluster.v3.cluster_pb2, discovery.features.mesh.xds.messages",
    "sql": "import duckdb, sqlglot; assert duckdb.sql('SELECT 6 * 7').fetchall() == [(42,)]",
    "vault": "import hvac, requests",
}
"""Python code that imports the libraries of an extra, by the name of the extra."""
LONG_TIMEOUTS: Final = "-hcl=performance { raft_multiplier = 10 }"
"""Flag that keeps the slow, emulated leader from losing its leadership."""


@pytest.fixture(scope="module")
def bundle(build: Path, build_python: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    directory = tmp_path_factory.mktemp("arm64")
    yield build_emulated_bundle(build_python, next(build.glob("dist/discovery_agent-*.whl")), directory)
    shutil.rmtree(directory)


@pytest.fixture
def python(bundle: Path) -> Path:
    return bundle / "python"


def test_agent_starts_and_answers(bundle: Path, tmp_path: Path) -> None:
    agent = Agent(tmp_path, "arm", "-dev")
    agent.program = [str(bundle / "discovery")]
    try:
        assert agent.start().ready().http("GET", "/v1/agent/host")["Host"]["kernelArch"] == "aarch64"
        assert agent.put("greeting", b"hello")
        assert until(lambda: agent.http("GET", "/v1/catalog/nodes?filter=Node+matches+%22a.m%22"), "the node")
        assert agent.dns("consul.service.consul").rr
    finally:
        agent.kill()


@pytest.mark.parametrize("extra", extras.LIBRARIES)
def test_extra_installs_from_wheels_and_can_be_imported(python: Path, extra: str) -> None:
    assert run(python, "-I", "-c", f"{PROGRAMS[extra]}; import platform; print(platform.machine())") == "aarch64\n"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[RangeCluster]:
    """Yield three servers of this machine, with mTLS, gossip encryption and ACLs."""
    # On an ARM machine, all servers would be ARM servers, and the test would not compare two architectures.
    if platform.machine() != "x86_64":
        pytest.skip("the other servers must run on x86-64")
    # `complete_data` writes a CA with the default name into this directory.
    ca = Ca(tmp_path, "servers-ca")
    checks = "verify_incoming = true verify_outgoing = true verify_server_hostname = true"
    tls = f"-hcl=tls {{ internal_rpc {{ {files(ca, ca.issue('server', SERVER_NAME))} {checks} }} }}"
    flags = [
        *complete_data.FLAGS,
        complete_data.OPEN_ETCD,
        tls,
        FREQUENT_SNAPSHOTS,
        KEEP_FAILED_SERVERS,
        LONG_TIMEOUTS,
        "-log-level=info",
    ]
    cluster = RangeCluster(tmp_path, flags=flags)
    try:
        yield cluster.start()
    finally:
        cluster.stop()


def restart_from_snapshot(server: Agent, leader: Agent, python: str | Path) -> None:
    """Start `server` with the interpreter `python` and without Raft's data, and wait until it has the snapshot of `leader`."""
    wait_for_snapshot(leader)
    stop(server)
    shutil.rmtree(server.data_dir / "raft")
    sent, installed = leader.log().count("snapshot sent"), server.log().count("snapshot installed")
    server.program[0] = str(python)
    server.start().ready()
    until(lambda: leader.log().count("snapshot sent") > sent, f"{leader.name} to send a snapshot", SETTLE_SECONDS)
    until(lambda: server.log().count("snapshot installed") > installed, f"{server.name} to install it", SETTLE_SECONDS)


def wait_for_equal_digests(leader: Agent) -> None:
    def compare() -> list[dict[str, str]]:
        servers: list[dict[str, str]] = leader.http("PUT", COMPARISON, timeout=SETTLE_SECONDS)["Servers"]
        assert "differs" not in {each["Status"] for each in servers}, servers
        return servers if [each["Status"] for each in servers] == ["agrees"] * 3 else []

    assert len({each["Digest"] for each in until(compare, "all servers to be compared", SETTLE_SECONDS)}) == 1


def test_server_follows_and_leads_servers_on_x86_64(python: Path, cluster: RangeCluster) -> None:
    arm, first, second = cluster.servers
    make_leader(cluster, first)
    earlier = sample_data.write(first, "from-x86")
    restart_from_snapshot(arm, first, python)
    machines = [server.http("GET", "/v1/agent/host")["Host"]["kernelArch"] for server in cluster.servers]
    assert machines == ["aarch64", "x86_64", "x86_64"]
    wait_for_equal_digests(first)

    make_leader(cluster, arm)
    sample_data.verify(arm, earlier, local=False)
    policy = arm.http("PUT", "/v1/acl/policy", {"Name": "denied", "Rules": 'key "denied" { policy = "deny" }'})
    token = arm.http("PUT", "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})
    assert arm.status_of("PUT", f"/v1/kv/denied?token={token['SecretID']}", b"")[0] == 403
    responses = complete_data.write(cluster, "in-arm")
    for tcp in (False, True):
        assert [str(record.rdata) for record in arm.dns("from-x86.service.consul", tcp=tcp).rr] == ["192.0.2.1"]
    query = "SELECT node FROM instances WHERE service = 'in-arm'"
    assert "in-arm" in run(*arm.program, "sql", f"-http-addr={arm.address}:{HTTP_PORT}", query)
    wait_for_equal_digests(arm)

    restart_from_snapshot(second, arm, sys.executable)
    wait_for_equal_digests(arm)
    assert cluster.leader() is arm
    make_leader(cluster, second)
    complete_data.verify(second, responses, local=False)
    assert "Traceback" not in arm.log()
