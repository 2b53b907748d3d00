"""What logs and errors of a cluster say about requests, slow servers and lost servers."""

import contextlib
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import HTTP_PORT, Agent, Cluster, running
from tests.framework.operations.doctor import doctor
from tests.framework.waiting import until

FAULT_SECONDS = 1.5
SETTINGS = """
performance { raft_multiplier = 7 rpc_hold_timeout = "1s" }
raft_snapshot_threshold = 5 raft_snapshot_interval = "1s" raft_trailing_logs = 5
autopilot { server_stabilization_time = "1ms" }
leave_on_terminate = false
"""


def with_slow_disk(agent: Agent) -> Agent:
    agent.program = [
        sys.executable,
        "-m",
        "tests.framework.instrumented.slow_disk_agent",
        str(agent.log_file.with_suffix(".stalled")),
    ]
    return agent


@contextlib.contextmanager
def run_cluster(directory: Path) -> Iterator[Cluster]:
    cluster = Cluster(directory, 3, clients=1, flags=[f"-hcl={SETTINGS}"])
    for server in cluster.servers:
        with_slow_disk(server)
    with running(cluster):
        assert cluster.clients[0].put("key", b"1")
        yield cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with run_cluster(tmp_path_factory.mktemp("diagnosis")) as started:
        yield started


@pytest.fixture
def own_cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Yield a cluster whose servers the test may change."""
    with run_cluster(tmp_path) as started:
        yield started


@contextlib.contextmanager
def stalled_disks(*agents: Agent) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for marker in (agent.log_file.with_suffix(".stalled") for agent in agents):
            marker.touch()
            stack.callback(marker.unlink)
        yield


@contextlib.contextmanager
def suspended(*agents: Agent) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for agent in agents:
            agent.signal(signal.SIGSTOP)
            stack.callback(agent.signal, signal.SIGCONT)
        yield


def send(agent: Agent, request: str) -> socket.socket:
    """Send a request in a form that the fast path accepts."""
    connection = socket.create_connection((agent.address, HTTP_PORT), timeout=30)
    connection.sendall(f"{request} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
    return connection


def finish(connection: socket.socket) -> None:
    with connection:
        assert connection.recv(65536).startswith(b"HTTP/1.1 200")


def find_causes(fault: contextlib.AbstractContextManager[None], agents: list[Agent], *requests: str) -> set[str]:
    """Send the requests to each agent during a fault. Return the longest part of each, according to the logs."""
    with fault:
        connections = [send(agent, request) for agent in agents for request in requests]
        time.sleep(FAULT_SECONDS)
    for connection in connections:
        finish(connection)
    return {find_cause(agent, *request.partition("?")[0].split()) for agent in agents for request in requests}


def find_cause(agent: Agent, method: str, path: str) -> str:
    pattern = rf"slow request: method={method} path={path} client=\S+ total_ms=\d+ (.*)\n"
    (line,) = until(lambda: re.findall(pattern, agent.log()), f"{agent.name} to log {path}")
    parts: dict[str, int] = {name: int(value) for name, value in re.findall(r"(\w+)_ms=(\d+)", line)}
    assert list(parts) == ["agent", "leader", "disk", "followers"]
    return max(parts, key=parts.__getitem__)


@pytest.mark.processes("disks", "signals")
def test_finding_10_all_paths_log_requests_without_tokens(cluster: Cluster) -> None:
    leader = cluster.leader()
    for method, path in (("PUT", "/v1/kv/logged"), ("GET", "/v1/kv/key"), ("GET", "/v1/catalog/services")):
        for _ in range(4):
            finish(send(leader, f"{method} {path}?token=a-secret"))
        line = re.compile(rf"request finished: method={method} path={path} client=127\S+ status=200")
        until(lambda: len(line.findall(leader.log())) == 4, f"four lines about {path}")  # noqa: B023 (called at once)
    leader.status_of("GET", "/v1/acl//%69nfo/a-secret")
    leader.status_of("GET", "/v1/kv/key?dc=unknown")
    until(lambda: re.search(r'request failed: method=GET path=/v1/kv/key .* status=500 error="No path', leader.log()), "the line")
    assert "a-secret" not in leader.log()


@pytest.mark.processes("disks", "signals")
def test_finding_10_normal_start_logs_no_error(cluster: Cluster) -> None:
    assert not [line for agent in cluster.agents for line in agent.log().splitlines() if "[ERROR]" in line]


@pytest.mark.processes("disks", "signals")
def test_slow_write_names_the_disk(cluster: Cluster) -> None:
    blocking = send(cluster.leader(), "GET /v1/catalog/nodes?index=999999&wait=1100ms")
    assert find_causes(stalled_disks(*cluster.servers), cluster.agents, "PUT /v1/kv/a", "PUT /v1/kv/b?flags=1") == {"disk"}
    finish(blocking)
    assert "slow request: method=GET path=/v1/catalog/nodes" not in cluster.leader().log()


@pytest.mark.processes("disks", "signals")
def test_slow_write_names_the_followers(cluster: Cluster) -> None:
    assert find_causes(stalled_disks(*cluster.followers()), cluster.agents, "PUT /v1/kv/c") == {"followers"}


def read_stalled_seconds(agent: Agent) -> float:
    gauges = agent.http("GET", "/v1/agent/metrics")["Gauges"]
    return float(sum(gauge["Value"] for gauge in gauges if gauge["Name"].endswith("raft.commit_stalled_seconds")))


@pytest.mark.processes("disks", "signals")
def test_leader_reports_followers_that_reply_but_store_nothing(cluster: Cluster) -> None:
    leader, followers, address = cluster.leader(), cluster.followers(), f"-http-addr={cluster.clients[0].address}:{HTTP_PORT}"
    warning = "no write is committed although followers reply"
    assert warning not in leader.log(), "idle periods and short faults are not a stall"
    with stalled_disks(*followers):
        write = send(leader, "PUT /v1/kv/stalled")
        until(lambda: read_stalled_seconds(leader), "the metric")
        names = f"{followers[0].name}, {followers[1].name}"
        until(lambda: re.search(rf'\[WARN\].*{warning}.*waiting_for="{names}"', leader.log()), "the warning")
        assert re.search(rf"stopped at the leader {leader.name}: .* waiting for {names}", doctor(address)["error raft"])
    finish(write)
    until(lambda: not read_stalled_seconds(leader), "the metric to return to 0")
    until(lambda: "error raft" not in doctor(address), "doctor to notice that writes are committed again")


@pytest.mark.processes("disks", "signals")
def test_slow_write_names_the_leader(cluster: Cluster) -> None:
    assert find_causes(suspended(cluster.leader()), [*cluster.followers(), *cluster.clients], "PUT /v1/kv/d") == {"leader"}


@pytest.mark.processes("disks", "signals")
def test_slow_consistent_read_names_the_followers(cluster: Cluster) -> None:
    leader, cached = cluster.leader(), "GET /v1/catalog/service/consul?consistent"
    finish(send(leader, cached))
    assert find_causes(suspended(*cluster.followers()), [leader], cached, "GET /v1/kv/key?consistent") == {"followers"}


@pytest.fixture
def patient_cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Yield a server and a client that count as failed only after minutes, however long a restart takes on this machine."""
    settings = "-hcl=leave_on_terminate = false gossip_lan { suspicion_mult = 300 }"
    with running(Cluster(tmp_path, 1, clients=1, flags=[settings])) as started:
        yield started


def test_finding_11_restart_leaves_the_service_in_the_catalog(patient_cluster: Cluster) -> None:
    """The client has `leave_on_terminate = false`, like `config/client.hcl`."""
    client, leader = patient_cluster.clients[0], patient_cluster.leader()
    check = {"TCP": f"{leader.address}:{HTTP_PORT}", "Interval": "1h", "Status": "passing"}
    client.http("PUT", "/v1/agent/service/register", {"Name": "web", "Check": check})
    client.http("PUT", "/v1/agent/check/run/service:web")
    until(lambda: leader.dns("web.service.consul").rr, "the service to be in DNS")
    (before,) = leader.http("GET", "/v1/catalog/service/web")
    client.signal(signal.SIGTERM)
    client.wait()
    assert leader.dns("web.service.consul").rr
    client.start().ready()
    assert client.http("GET", "/v1/agent/checks")["service:web"]["Status"] == "passing"
    assert leader.http("GET", "/v1/catalog/service/web")[0]["CreateIndex"] == before["CreateIndex"]


@pytest.mark.processes("disks", "signals")
def test_new_server_reports_its_progress(own_cluster: Cluster, tmp_path: Path) -> None:
    leader = own_cluster.leader()

    def has_compacted() -> bool:
        leader.put("filler", b"1")
        return int(leader.http("GET", "/v1/agent/self")["Stats"]["raft"]["last_snapshot_index"]) > 20

    until(has_compacted, "a snapshot")
    new = with_slow_disk(Agent(tmp_path, "new", "-server", f"-retry-join={leader.address}"))
    command = [sys.executable, "-m", "discovery", "operator", "raft", "list-peers"]
    command.append(f"-http-addr={own_cluster.clients[0].address}:{HTTP_PORT}")
    try:
        with stalled_disks(new):
            new.start()
            until(lambda: "server is behind: server=new" in leader.log(), "the leader to log the progress")
            assert b"new is behind: " in subprocess.run(command, capture_output=True, check=True).stderr
        until(lambda: "server has caught up: server=new" in leader.log(), "the server to catch up")
        assert "receiving snapshot: received_bytes=" in new.log()
    finally:
        new.kill()


@pytest.mark.processes("disks", "signals")
def test_finding_7_missing_leader_names_the_missing_voters(own_cluster: Cluster) -> None:
    assert len(own_cluster.leader().http("GET", "/v1/operator/autopilot/state")["Voters"]) == 3
    survivor = own_cluster.followers()[0]
    lost = [server for server in own_cluster.servers if server is not survivor]
    for server in lost:
        server.kill()
    expected = f"No cluster leader (1 of 3 voters reachable; missing: {lost[0].name}, {lost[1].name})".encode()
    until(lambda: expected == survivor.status_of("PUT", "/v1/kv/key")[2], "the reason at the server")
    until(lambda: expected in own_cluster.clients[0].status_of("PUT", "/v1/kv/key")[2], "the reason at the client agent")
    assert "no quorum" in survivor.log()
