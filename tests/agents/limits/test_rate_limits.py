"""Request limits on real servers: a client that sends as fast as it can disturbs neither others nor the cluster."""

import http.client
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.framework.agents import HTTP_PORT, Agent, Cluster, fresh_address, running
from tests.framework.waiting import until

CLIENT_RATE = 100
FLOOD = """
import socket, sys
target, source = sys.argv[1:]
connections = [socket.create_connection((target, 8500), source_address=(source, 0)) for _ in range(40)]
write = b"PUT /v1/kv/flood HTTP/1.1\\r\\nHost: a\\r\\nContent-Length: 1\\r\\n\\r\\nx"
read = b"GET /v1/kv/flood HTTP/1.1\\r\\nHost: a\\r\\n\\r\\n"
for connection in connections:
    connection.setblocking(False)
while True:
    for connection in connections:
        try:
            connection.send((write + read) * 50)
            connection.recv(1 << 20)
        except BlockingIOError:
            pass
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory: Path = tmp_path_factory.mktemp("limits")
    with running(Cluster(directory, 3, flags=[f"-hcl=limits {{ client_request_rate = {CLIENT_RATE} }}"])) as started:
        yield started


@pytest.mark.long
@pytest.mark.processes("other programs")
def test_fast_client_disturbs_neither_others_nor_the_cluster(cluster: Cluster) -> None:
    leader = cluster.leader()
    index_before = applied_index(leader)
    started = time.monotonic()
    write_during_flood(leader, lambda: applied_index(leader) > index_before + CLIENT_RATE, 100)
    assert cluster.leader() is leader
    allowed = CLIENT_RATE * (time.monotonic() - started + 2) + 200
    assert applied_index(leader) - index_before < allowed


@pytest.mark.processes("other programs")
def test_fast_client_cannot_use_up_the_limit_for_all(tmp_path: Path) -> None:
    settings = 'limits { request_limits { mode = "enforcing" write_rate = 40 } }'
    with running(Cluster(tmp_path, 3, flags=[f"-hcl={settings}"])) as cluster:
        leader = cluster.leader()
        write_during_flood(leader, lambda: "request above the limit" in leader.log(), 50)
        assert cluster.leader() is leader


@pytest.mark.effect_of("limits.request_limits.mode", "limits.request_limits.write_rate")
def test_reload_enables_changes_and_disables_limits(tmp_path: Path) -> None:
    file = tmp_path / "limits.hcl"
    file.write_text("")
    with running(Cluster(tmp_path, 1, flags=[f"-config-file={file}"])) as cluster:
        server = cluster.leader()
        connection = http.client.HTTPConnection(server.address, HTTP_PORT, timeout=15)
        for mode, rate, status in (("enforcing", 0.001, 503), ("enforcing", 100, 200), ("disabled", 0.001, 200)):
            file.write_text(f'limits {{ request_limits {{ mode = "{mode}" write_rate = {rate} }} }}')
            server.http("PUT", "/v1/agent/reload")
            for _ in range(3):
                connection.request("PUT", "/v1/kv/key")
                response = connection.getresponse()
                response.read()
            assert response.status == status
        connection.close()
        assert "option=limits" not in server.log()


def write_during_flood(leader: Agent, has_reached_limit: Callable[[], bool], count: int) -> None:
    """Assert that `count` writes succeed while another client sends as fast as it can."""
    flood = subprocess.Popen([sys.executable, "-c", FLOOD, leader.address, fresh_address()])
    try:
        until(has_reached_limit, "the client to reach its limit")
        connection = http.client.HTTPConnection(leader.address, HTTP_PORT, timeout=30, source_address=(fresh_address(), 0))
        for number in range(count):
            connection.request("PUT", f"/v1/kv/other/{number}", body=b"1")
            response = connection.getresponse()
            assert (response.status, response.read()) == (200, b"true")
        assert flood.poll() is None
    finally:
        flood.kill()
        flood.wait()


def applied_index(agent: Agent) -> int:
    return int(agent.http("GET", "/v1/agent/self")["Stats"]["raft"]["applied_index"])
