"""Snapshot archives on a cluster with TLS: corrupt ones get the same error everywhere, and none needs much memory."""

import gzip
import http.client
import random
import re
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import SHORT_TIMEOUTS, Agent, Cluster, running
from tests.framework.certificates import Ca
from tests.framework.samples.archives import make_archive, member
from tests.framework.waiting import until

MAX_GROWTH_BYTES = 64 << 20


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory: Path = tmp_path_factory.mktemp("tls")
    ca = Ca(directory)
    certificate, key = ca.issue("server", "server.dc1.consul")
    tls = f'ca_file = "{ca.file}" cert_file = "{certificate}" key_file = "{key}"'
    flags = [f"-hcl={tls} verify_incoming_rpc = true verify_outgoing = true verify_server_hostname = true"]
    with running(Cluster(directory, 2, clients=1, flags=[SHORT_TIMEOUTS, *flags])) as started:
        started.servers[0].put("before", b"1")
        yield started


def roles(cluster: Cluster) -> dict[str, Agent]:
    return {"leader": cluster.leader(), "follower": cluster.followers()[0], "client": cluster.clients[0]}


def peak_memory(agent: Agent) -> int:
    """Return the largest amount of memory that an agent has used so far, in bytes."""
    assert agent.process is not None
    status = Path(f"/proc/{agent.process.pid}/status").read_text()
    found = re.search(r"VmHWM:\s+(\d+) kB", status)
    assert found is not None
    return int(found[1]) * 1024


@pytest.mark.parametrize("role", ["leader", "follower", "client"])
def test_archive_is_restored_through_any_agent_but_not_if_cut_off(cluster: Cluster, role: str) -> None:
    agent = roles(cluster)[role]
    _, _, archive = agent.exchange("GET", "/v1/snapshot")
    agent.put("after", b"2")
    status, _, text = agent.status_of("PUT", "/v1/snapshot", archive[: len(archive) // 2])
    assert (status, text) == (400, b"failed to read snapshot file: unexpected EOF")
    assert agent.get("after") == b"2"
    assert agent.status_of("PUT", "/v1/snapshot", archive)[0] == 200
    assert (agent.get("before"), agent.get("after")) == (b"1", None)


# The next test shows that a client agent passes an archive on without keeping it.
@pytest.mark.long
@pytest.mark.parametrize("role", ["leader", "client"])
@pytest.mark.processes("memory")
def test_small_archive_with_much_content_needs_little_memory(cluster: Cluster, role: str) -> None:
    agent = roles(cluster)[role]
    before = peak_memory(agent)
    for archive in (
        make_archive((member("pax", tarfile.XHDTYPE), 200 << 20)),
        make_archive((member("state.bin"), 200 << 20)),
        gzip.compress(bytes(200 << 20), compresslevel=1),
    ):
        status, _, text = agent.status_of("PUT", "/v1/snapshot", archive)
        assert (status, text.startswith(b"failed to read snapshot file")) == (400, True)
    assert peak_memory(agent) - before < MAX_GROWTH_BYTES
    assert agent.get("before") == b"1"


@pytest.mark.long
@pytest.mark.processes("memory")
def test_large_archive_passes_all_agents_without_much_memory(cluster: Cluster, tmp_path: Path) -> None:
    agents, value = roles(cluster), random.Random(1).randbytes(500_000)
    for number in range(100):
        agents["leader"].put(f"large/{number}", value)
    agents["follower"].wait_for_value("large/99", value)
    before = {role: reset_peak_memory(agent) for role, agent in agents.items()}
    run_snapshot(agents["follower"], "save", tmp_path / "large.snap")
    for role, agent in agents.items():
        assert peak_memory(agent) - before[role] < 25 << 20, role
    agents["leader"].http("DELETE", "/v1/kv/large?recurse")
    run_snapshot(agents["client"], "restore", tmp_path / "large.snap")
    assert peak_memory(agents["client"]) - before["client"] < 25 << 20
    assert agents["client"].get("large/99") == value

    connection = http.client.HTTPConnection(agents["client"].address, 8500, timeout=30)
    connection.request("GET", "/v1/snapshot")
    with connection.getresponse() as response:
        response.read(1000)
        agents["leader"].kill()
        with pytest.raises(http.client.IncompleteRead):
            response.read()
    connection.close()
    agents["leader"].start().ready()


def reset_peak_memory(agent: Agent) -> int:
    assert agent.process is not None
    Path(f"/proc/{agent.process.pid}/clear_refs").write_text("5")
    return peak_memory(agent)


def run_snapshot(agent: Agent, action: str, file: Path) -> None:
    subprocess.run([sys.executable, "-m", "discovery", "snapshot", action, f"-http-addr={agent.address}:8500", file], check=True)


def test_watcher_that_missed_a_restore_gets_the_lower_index(tmp_path: Path) -> None:
    def register(port: int) -> None:
        instance = {"Node": "n", "Address": "10.0.0.1", "Service": {"Service": "web", "Port": port}}
        leader.http("PUT", "/v1/catalog/register", instance)

    with running(Cluster(tmp_path, 2, clients=1)) as own:
        leader, path = own.leader(), "/v1/health/service/web"
        register(1)
        archive = leader.status_of("GET", "/v1/snapshot")[2]
        register(2)
        index = leader.http("GET", path)[0]["Service"]["ModifyIndex"]
        leader.http("PUT", "/v1/snapshot", archive)
        until(lambda: all(each.http("GET", f"{path}?stale")[0]["Service"]["Port"] == 1 for each in own.agents), "the restore")
        for agent in own.agents:
            for mode in ("", "stale&", "consistent&", "cached&"):
                (entry,) = agent.http("GET", f"{path}?{mode}index={index}&wait=10m")
                assert entry["Service"]["Port"] == 1
