"""Reference counts free everything that an agent releases. Reference cycles would hold memory until a rare full collection."""

import contextlib
import itertools
import socket
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest

from discovery.reads.records import MAX_CACHED
from tests.framework.agents import DNS_PORT, HTTP_PORT, Agent, running
from tests.framework.waiting import until
from tests.framework.workloads.mixed_activity import Activity, ProtectedCluster

pytestmark = pytest.mark.processes("memory")

ATTEMPTS = 8
"""A leak shows in each attempt. First uses also come from timers, such as that of the coordinates, so they can spoil several."""
CONNECTIONS = 20
"""Connections of each kind."""
ESTABLISHED, CLOSE_WAIT = "01", "08"
"""States of a connection in `/proc/net/tcp`."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProtectedCluster]:
    settings = "limits { http_max_conns_per_client = 1000 }"
    protected = ProtectedCluster(tmp_path_factory.mktemp("memory"), 1, clients=1, settings=settings, keeps_garbage=True)
    with running(protected):
        yield protected


@pytest.fixture
def activity(cluster: ProtectedCluster) -> Iterator[Activity]:
    with contextlib.closing(Activity(cluster)) as created:
        yield created


def find_garbage(cluster: ProtectedCluster, work: Callable[[], None], agents: Sequence[Agent] = ()) -> dict[str, dict[str, int]]:
    """Return the objects of all types that `work` leaves in reference cycles, by agent. By default, all agents count.

    The first use of a module or a type leaves cycles once. So the work is repeated, and only the last result counts.
    """
    agents = agents or cluster.agents
    for agent in agents:
        cluster.collect_garbage(agent)
    for attempt in range(ATTEMPTS):
        work()
        garbage = {agent.name: found for agent in agents if (found := cluster.collect_garbage(agent).garbage)}
        # Some steps release the objects of their previous run.
        if attempt and not garbage:
            break
    return garbage


def open_connections(agent: Agent, index: int, token: str) -> list[socket.socket]:
    """Open connections that wait: with shared and separate blocking queries, streams, and without a request."""
    connections = []
    for number in range(CONNECTIONS):
        for target in (
            f"/v1/kv/watched?index={index}&wait=5m",
            f"/v1/kv/watched?index={index + 1000 + number}&wait=5m",
            f"/v1/health/service/web-{number}?index={index + 1000}&wait=5m",
            "/v1/agent/monitor",
        ):
            connection = socket.create_connection((agent.address, HTTP_PORT))
            connection.sendall(f"GET {target} HTTP/1.1\r\nHost: x\r\nX-Consul-Token: {token}\r\n\r\n".encode())
            connections.append(connection)
        connections += [socket.create_connection((agent.address, port)) for port in (HTTP_PORT, DNS_PORT)]
    return connections


def count_connections(agent: Agent) -> int:
    """Return the number of connections that the agent has accepted on its HTTP and DNS ports and not closed yet."""
    address = socket.inet_aton(agent.address)[::-1].hex().upper()
    ports = [f"{address}:{port:04X}" for port in (HTTP_PORT, DNS_PORT)]
    sockets = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
    return sum(fields[1] in ports and fields[3] in (ESTABLISHED, CLOSE_WAIT) for fields in sockets)


def test_closed_connections_leave_no_garbage(cluster: ProtectedCluster, activity: Activity) -> None:
    def open_and_close() -> None:
        server = cluster.servers[0]
        activity.call(server, "PUT", "/v1/kv/watched", b"1")
        index = activity.call(server, "GET", "/v1/kv/watched")[0]["ModifyIndex"]
        connections = [connection for agent in cluster.agents for connection in open_connections(agent, index, cluster.token)]
        until(lambda: all(count_connections(agent) >= 6 * CONNECTIONS for agent in cluster.agents), "the connections")
        activity.call(server, "PUT", "/v1/kv/watched", b"2")
        for connection in connections:
            connection.close()
        until(lambda: not any(map(count_connections, cluster.agents)), "the end of the connections")

    assert find_garbage(cluster, open_and_close) == {}


def test_mixed_activity_leaves_no_garbage(cluster: ProtectedCluster, activity: Activity) -> None:
    def run_all_steps() -> None:
        for agent in cluster.agents:
            for step in (*activity.frequent_steps, *activity.rare_steps):
                step(agent)
        activity.disconnect()

    garbage = find_garbage(cluster, run_all_steps)
    assert not garbage, str(garbage)


def test_closed_rpc_connections_leave_no_garbage(cluster: ProtectedCluster, activity: Activity) -> None:
    def restart_client() -> None:
        client = cluster.clients[0]
        activity.block_and_wake(client)
        client.kill()
        activity.disconnect()
        client.start().ready()

    assert find_garbage(cluster, restart_client, cluster.servers) == {}


def test_evicted_cached_reads_leave_no_garbage(cluster: ProtectedCluster, activity: Activity) -> None:
    def read_new_names(count: int = 20) -> None:
        for number in itertools.islice(numbers, count):
            activity.call(cluster.servers[0], "GET", f"/v1/catalog/service/name-{number}?cached")

    numbers = itertools.count()
    read_new_names(MAX_CACHED)
    assert find_garbage(cluster, read_new_names) == {}
