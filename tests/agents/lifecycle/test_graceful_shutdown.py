"""An agent that stops answers its blocking queries with the current value, and finishes its other requests."""

import signal
import socket
from contextlib import ExitStack
from http.client import HTTPResponse
from pathlib import Path

import pytest

from tests.framework.agents import HTTP_PORT, SHORT_TIMEOUTS, Agent, Cluster, current_back_end, running
from tests.framework.waiting import TIMEOUT_SECONDS


def send(stack: ExitStack, agent: Agent, request: str) -> socket.socket:
    connection = stack.enter_context(socket.create_connection((agent.address, HTTP_PORT), TIMEOUT_SECONDS))
    connection.sendall(request.encode())
    # The agent reads connections in their order, so this reply proves that it has the request.
    agent.http("GET", "/v1/agent/checks")
    return connection


def start_queries(stack: ExitStack, agent: Agent) -> list[socket.socket]:
    """Start blocking queries that wait in the response cache, in a handler and at the leader."""
    agent.wait_for_value("a", b"value")
    index = agent.exchange("GET", "/v1/kv/a")[1]["X-Consul-Index"]
    for _ in range(3):
        agent.exchange("GET", "/v1/kv/a?raw")
    line = f"GET /v1/kv/a?raw&index={index}&wait=5m%s HTTP/1.1\r\nHost: a\r\n\r\n"
    return [send(stack, agent, line % mode) for mode in ("", "&stale", "&consistent")]


def receive(connection: socket.socket) -> tuple[int, bytes]:
    with HTTPResponse(connection) as response:
        response.begin()
        return response.status, response.read()


@pytest.mark.parametrize(
    ("first", "pause", "second", "status"),
    [
        (signal.SIGTERM, 0.01, signal.SIGTERM, 0),
        (signal.SIGINT, 0.01, signal.SIGINT, 0),
        (signal.SIGINT, 2, signal.SIGTERM, 0),
        (signal.SIGINT, 2, signal.SIGINT, 1),
    ],
)
def test_only_a_later_interrupt_aborts_a_leave(
    tmp_path: Path, first: signal.Signals, pause: float, second: signal.Signals, status: int
) -> None:
    flags = ['-hcl=leave_on_terminate = true skip_leave_on_interrupt = false performance { leave_drain_time = "5s" }']
    with running(Cluster(tmp_path, 1, clients=1, flags=flags)) as cluster:
        (server,) = cluster.servers
        server.signal(first)
        current_back_end().sleep(pause)
        server.signal(second)
        assert server.wait(60) == status
        assert "Graceful shutdown disabled" not in server.log()


def test_requests_are_answered_at_each_kind_of_stop(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 3, clients=2, flags=[SHORT_TIMEOUTS])) as cluster, ExitStack() as stack:
        cluster.leader().put("a", b"value")
        for agent, number in zip(cluster.clients, (signal.SIGTERM, signal.SIGINT), strict=True):
            queries = start_queries(stack, agent)
            write = send(stack, agent, "PUT /v1/kv/b HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nx")
            agent.signal(number)
            assert receive(queries[0]) == (200, b"value")
            write.sendall(b"y")
            assert [*map(receive, [*queries[1:], write])] == [(200, b"value"), (200, b"value"), (200, b"true")]
            agent.wait()

        leaving = cluster.leader()
        cluster.servers.remove(leaving)
        stack.callback(leaving.kill)
        queries = start_queries(stack, leaving)
        leaving.http("PUT", "/v1/agent/leave", timeout=TIMEOUT_SECONDS)
        assert [*map(receive, queries)] == [(200, b"value")] * 3

        leader = cluster.leader()
        queries = start_queries(stack, leader)
        leader.signal(signal.SIGTERM)
        assert [*map(receive, queries)] == [(200, b"value")] * 3
