"""Callers that have closed their connection, or only its sending side."""

import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
from dnslib import DNSRecord

from tests.framework.agents import DNS_PORT, HTTP_PORT, Agent, BackEnd, Cluster, running

LONG = b"x" * 70_000
WRITES = {
    "fast": b"PUT /v1/kv/fast HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nold",
    "normal": b"PUT /v1/kv/normal?flags=1 HTTP/1.0\r\nContent-Length: 3\r\n\r\nold",
    "chunked": b"PUT /v1/kv/chunked HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nold\r\n0\r\n\r\n",
    "long": b"PUT /v1/kv/long HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%b" % (len(LONG), LONG),
    "deleted": b"DELETE /v1/kv/deleted HTTP/1.1\r\nHost: a\r\n\r\n",
}
READ = b"GET /v1/kv/key?raw HTTP/1.1\r\nHost: a\r\n\r\n"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with running(Cluster(tmp_path, 1, clients=1)) as cluster:
        cluster.leader().put("key", b"value")
        yield cluster


def send(agent: Agent, data: bytes, port: int = HTTP_PORT, *, half_closes: bool = True) -> socket.socket:
    connection = socket.create_connection((agent.address, port), 30)
    connection.sendall(data)
    if half_closes:
        connection.shutdown(socket.SHUT_WR)
    return connection


def read_all(connection: socket.socket) -> bytes:
    with connection, connection.makefile("rb") as file:
        return file.read()


def test_write_of_a_closed_caller_is_not_started_after_a_pause(cluster: Cluster, back_end: BackEnd) -> None:
    leader, (client,) = cluster.leader(), cluster.clients
    client.signal(signal.SIGSTOP)
    for request in WRITES.values():
        send(client, request).close()
    half_closed, read = send(client, WRITES["fast"]), send(client, READ)
    waiting = send(client, WRITES["normal"].replace(b"normal", b"waiting"), half_closes=False)
    back_end.sleep(2)
    for key in WRITES:
        leader.put(key, b"new")
    client.signal(signal.SIGCONT)

    assert b"was not executed" in read_all(half_closed)
    assert read_all(read).endswith(b"value")
    assert b" 200 " in read_all(waiting)
    back_end.sleep(2)
    assert {key: leader.get(key) for key in WRITES} == dict.fromkeys(WRITES, b"new")
    assert b" 200 " in read_all(send(client, WRITES["fast"]))


def test_half_closed_caller_gets_each_response(cluster: Cluster, back_end: BackEnd) -> None:
    back_end.sleep(2)
    for agent in cluster.agents:
        started = back_end.now()
        for request in (*WRITES.values(), READ, READ.replace(b"1.1", b"1.0"), READ.replace(b"kv/key?raw", b"snapshot")):
            assert read_all(send(agent, request)).count(b" 200 OK") == 1, request[:30]
        pipeline = (WRITES["fast"] + READ) * 150 + b"GET /incomplete"
        assert read_all(send(agent, pipeline)).count(b" 200 OK") == 300
        assert back_end.now() - started < 9


def test_half_close_ends_waits_and_incomplete_requests_at_once(cluster: Cluster, back_end: BackEnd) -> None:
    index = cluster.leader().exchange("GET", "/v1/kv/key")[1]["X-Consul-Index"].encode()
    started = back_end.now()
    for agent in cluster.agents:
        for request in (READ.replace(b"raw", b"index=" + index), WRITES["fast"][:-1], READ[:-1], b""):
            assert read_all(send(agent, request)) == b""
        read_all(send(agent, READ.replace(b"kv/key?raw", b"agent/monitor")))
    assert back_end.now() - started < 5


@pytest.mark.parametrize("idle_seconds", [0, 2])
def test_half_closed_caller_gets_a_query_with_an_outdated_index(cluster: Cluster, back_end: BackEnd, idle_seconds: int) -> None:
    for agent in cluster.agents:
        for target in (b"kv/key?index=1", b"health/service/consul?index=1", b"catalog/nodes?index=1&stale"):
            connection = send(agent, b"", half_closes=False)
            back_end.sleep(idle_seconds)
            connection.sendall(READ.replace(b"kv/key?raw", target))
            connection.shutdown(socket.SHUT_WR)
            assert b" 200 OK" in read_all(connection), (agent.name, target)


def test_half_close_ends_a_waiting_query_without_delay(cluster: Cluster, back_end: BackEnd) -> None:
    index = cluster.leader().exchange("GET", "/v1/kv/key")[1]["X-Consul-Index"].encode()
    connection = send(cluster.clients[0], READ.replace(b"raw", b"index=" + index), half_closes=False)
    back_end.sleep(2)
    connection.shutdown(socket.SHUT_WR)
    back_end.sleep(0.5)
    cluster.leader().put("key", b"new")
    assert read_all(connection) == b""


def test_half_closed_caller_waits_for_a_limited_time(cluster: Cluster, back_end: BackEnd) -> None:
    cluster.leader().signal(signal.SIGSTOP)
    started = back_end.now()
    assert b" 200 " not in read_all(send(cluster.clients[0], READ))
    assert 1 < back_end.now() - started < 15


def test_half_closed_dns_client_gets_each_response(cluster: Cluster, back_end: BackEnd) -> None:
    queries = [DNSRecord.question(f"name{number}.service.consul").pack() for number in range(100)]
    started = back_end.now()
    data = read_all(send(cluster.clients[0], b"".join(len(each).to_bytes(2) + each for each in queries) + b"\x00", DNS_PORT))
    assert all(query[12:] in data for query in queries)
    assert back_end.now() - started < 5
