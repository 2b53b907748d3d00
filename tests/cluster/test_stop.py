"""An agent that stops answers its blocking queries with the current value, and finishes its other requests."""

import signal
import socket
from contextlib import ExitStack
from http.client import HTTPResponse
from pathlib import Path

from .agents import HTTP_PORT, SHORT_TIMEOUTS, TIMEOUT_SECONDS, Agent, Cluster, running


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
