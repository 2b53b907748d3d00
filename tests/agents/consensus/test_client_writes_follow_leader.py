"""A client agent with many simultaneous writes sends them to the leader, also after the leader has changed."""

import re
import signal
import socket
from collections.abc import Sequence
from contextlib import ExitStack
from http.client import HTTPResponse
from itertools import count
from pathlib import Path

from tests.framework.agents import HTTP_PORT, SHORT_TIMEOUTS, Agent, Cluster, running
from tests.framework.waiting import TIMEOUT_SECONDS, until

CONNECTIONS = 64
METRICS = '-hcl=telemetry { prometheus_retention_time = "1m" }'


def write_together(client: Agent, keys: Sequence[str]) -> list[str]:
    """Send one write on each connection while the agent is paused, so that all arrive together. Return the acknowledged keys."""
    with ExitStack() as stack:
        connections = [stack.enter_context(socket.create_connection((client.address, HTTP_PORT), TIMEOUT_SECONDS)) for _ in keys]
        # The agent accepts connections in their order, so this request proves that it has all of them.
        client.http("GET", "/v1/agent/checks")
        client.signal(signal.SIGSTOP)
        for key, connection in zip(keys, connections, strict=True):
            connection.sendall(f"PUT /v1/kv/{key} HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\nv".encode())
        client.signal(signal.SIGCONT)
        return [key for key, connection in zip(keys, connections, strict=True) if read_status(connection) == 200]


def read_status(connection: socket.socket) -> int:
    with HTTPResponse(connection) as response:
        response.begin()
        return response.status


def count_requests(servers: Sequence[Agent]) -> float:
    """Return the number of RPC requests that the servers have received. Each write of a batch counts."""
    pages = [server.http("GET", "/v1/agent/metrics?format=prometheus").decode() for server in servers]
    return sum(float(value) for page in pages for value in re.findall(r"^consul_rpc_request(?:_total)? (\S+)$", page, re.M))


def test_writes_of_a_busy_client_agent_bypass_the_followers(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 3, clients=1, flags=[SHORT_TIMEOUTS, METRICS])) as cluster:
        client, numbers = cluster.clients[0], count()
        acknowledged: list[str] = []

        def bypasses_followers() -> bool:
            leader, followers = cluster.leader(), cluster.followers()
            at_leader, at_followers = count_requests([leader]), count_requests(followers)
            keys = write_together(client, [f"busy/{next(numbers)}" for _ in range(CONNECTIONS)])
            acknowledged.extend(keys)
            has_all = len(keys) == CONNECTIONS and count_requests([leader]) - at_leader >= CONNECTIONS
            return has_all and count_requests(followers) - at_followers < CONNECTIONS / 2

        # The client selects its usual server at random. That server is a follower before or after the transfer.
        until(bypasses_followers, "writes to the first leader")
        first = cluster.leader()
        first.http("POST", "/v1/operator/raft/transfer-leader")
        until(lambda: cluster.leader() is not first, "another leader")
        until(bypasses_followers, "writes to the second leader")
        cluster.leader().kill()
        acknowledged += write_together(client, [f"busy/{next(numbers)}" for _ in range(CONNECTIONS)])
        until(bypasses_followers, "writes to the third leader")
        assert set(client.http("GET", "/v1/kv/busy/?keys")) >= set(acknowledged)
