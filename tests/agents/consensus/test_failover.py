"""Three servers and a client: consistency and availability when agents fail."""

import base64
import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection, HTTPMessage
from pathlib import Path

import pytest

from tests.framework.agents import HTTP_PORT, SHORT_TIMEOUTS, Agent, Cluster, background, running
from tests.framework.waiting import until


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with running(Cluster(tmp_path, 3, clients=1, flags=[SHORT_TIMEOUTS])) as started:
        yield started


def consul_index(agent: Agent, key: str) -> int:
    _, headers, _ = agent.exchange("GET", f"/v1/kv/{key}")
    return int(headers["X-Consul-Index"])


def send_request(connection: HTTPConnection, target: str) -> tuple[HTTPMessage, bytes]:
    """Send a request on a persistent connection, and return the headers and the body of the response."""
    connection.request("GET", target)
    response = connection.getresponse()
    assert response.status == 200
    return response.headers, response.read()


def test_write_to_any_agent_is_visible_on_every_agent(cluster: Cluster) -> None:
    for number, agent in enumerate(cluster.agents):
        assert agent.put(f"from/{agent.name}", str(number).encode())
    for reader in cluster.agents:
        for number, writer in enumerate(cluster.agents):
            assert reader.get(f"from/{writer.name}") == str(number).encode()
            assert reader.get(f"from/{writer.name}", "&consistent") == str(number).encode()
    for server in cluster.servers:
        server.wait_for_value("from/c1", b"3")


def test_read_responses_have_consul_headers(cluster: Cluster) -> None:
    cluster.clients[0].put("headers", b"x")
    for agent in cluster.agents:
        agent.wait_for_value("headers", b"x")
        for mode in ("", "?stale", "?consistent"):
            _, headers, _ = agent.exchange("GET", f"/v1/kv/headers{mode}")
            assert int(headers["X-Consul-Index"]) > 0
            assert headers["X-Consul-Knownleader"] == "true"
            assert int(headers["X-Consul-Lastcontact"]) >= 0


def test_leader_failure_loses_no_data_and_writes_continue(cluster: Cluster) -> None:
    first = cluster.leader()
    client = cluster.clients[0]
    for number in range(50):
        assert client.put(f"before/{number}", str(number).encode())
    first.kill()
    until(lambda: client.put("after", b"1"), "a write after the leader failed", 10)
    for number in range(50):
        assert client.get(f"before/{number}") == str(number).encode()
    first.start().ready()
    first.wait_for_value("after", b"1")
    assert cluster.leader() is not first


@pytest.mark.processes("crashes")
def test_data_survives_simultaneous_failure_of_all_servers(cluster: Cluster) -> None:
    client = cluster.clients[0]
    for number in range(30):
        assert client.put(f"stored/{number}", str(number).encode())
    index = consul_index(client, "stored/29")
    for server in cluster.servers:
        server.kill()
    for server in cluster.servers:
        server.start()
    for server in cluster.servers:
        server.ready()
    for number in range(30):
        assert until(partial(client.get, f"stored/{number}"), "the key") == str(number).encode()
    assert consul_index(client, "stored/29") == index


def test_minority_serves_only_stale_reads(cluster: Cluster) -> None:
    client = cluster.clients[0]
    client.put("key", b"1")
    survivor = cluster.followers()[0]
    survivor.wait_for_value("key", b"1")
    for server in cluster.servers:
        if server is not survivor:
            server.kill()
    assert survivor.get("key", "&stale") == b"1"
    with closing(HTTPConnection(survivor.address, HTTP_PORT)) as connection:

        def contact() -> int:
            """Return the milliseconds since the last message of a leader, or 0 while the survivor knows a leader."""
            headers, body = send_request(connection, "/v1/kv/key?stale&raw")
            assert body == b"1"
            return int(headers["X-Consul-Lastcontact"]) if headers["X-Consul-Knownleader"] == "false" else 0

        before = until(contact, "the survivor to notice the loss of the leader")
        until(lambda: contact() > before, "the time since the last contact to grow")
    status, _, body = survivor.status_of("PUT", "/v1/kv/key", b"2")
    assert status == 500
    assert body.startswith(b"No cluster leader")


def test_write_wakes_stale_blocking_queries_on_follower(cluster: Cluster) -> None:
    follower = cluster.followers()[0]
    cluster.clients[0].put("watched", b"0")
    follower.wait_for_value("watched", b"0")
    with background(10) as threads, ExitStack() as opened:
        watchers = [opened.enter_context(closing(HTTPConnection(follower.address, HTTP_PORT))) for _ in range(10)]
        for number in range(1, 4):
            index = send_request(watchers[0], "/v1/kv/watched?stale&raw")[0]["X-Consul-Index"]
            target = f"/v1/kv/watched?stale&raw&index={index}&wait=30s"
            responses = [threads.submit(send_request, watcher, target) for watcher in watchers]
            until(lambda: count_blocking_queries(follower) == 10, "all queries to wait")
            cluster.clients[0].put("watched", b"%d" % number)
            assert {response.result()[1] for response in responses} == {b"%d" % number}


def count_blocking_queries(agent: Agent) -> int:
    """Return the number of blocking queries that wait in the agent."""
    gauges = agent.http("GET", "/v1/agent/metrics")["Gauges"]
    return next(int(each["Value"]) for each in gauges if each["Name"].endswith("rpc.queries_blocking"))


def test_client_agent_switches_to_another_server(cluster: Cluster) -> None:
    client = cluster.clients[0]
    client.http("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 80, "Tags": ["v1"]})
    until(lambda: client.http("GET", "/v1/catalog/service/web"), "the service in the catalog")
    for server in list(cluster.servers[:1]):
        server.kill()
    services = until(lambda: client.http("GET", "/v1/health/service/web?passing"), "the service through another server")
    assert services[0]["Service"]["Tags"] == ["v1"]


def test_restarted_client_registers_its_services_again(cluster: Cluster) -> None:
    client = cluster.clients[0]
    body = {"Name": "api", "Port": 81, "Check": {"TTL": "1h", "Status": "passing"}}
    client.http("PUT", "/v1/agent/service/register", body)
    until(lambda: client.http("GET", "/v1/health/service/api?passing"), "the service in the catalog")
    server = cluster.servers[0]
    client.kill()
    server.http("PUT", "/v1/catalog/deregister", {"Node": "c1", "ServiceID": "api"})
    client.start().ready()
    found = until(lambda: server.http("GET", "/v1/catalog/service/api"), "the service to be pushed again")
    assert found[0]["Node"] == "c1"


def resolves(agent: Agent, name: str) -> bool:
    return bool(agent.dns(name).rr)


def test_every_agent_resolves_dns_names(cluster: Cluster) -> None:
    client = cluster.clients[0]
    client.http("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 8080, "Tags": ["v1"]})
    for agent in cluster.agents:
        until(partial(resolves, agent, "web.service.consul"), f"{agent.name} to resolve the service")
        response = agent.dns("v1.web.service.consul", "SRV")
        assert response.rr[0].rdata.port == 8080
        assert str(response.rr[0].rdata.target) == "c1.node.dc1.consul."
        assert str(agent.dns("_web._tcp.service.consul", "SRV", tcp=True).rr[0].rdata.port) == "8080"
        assert str(agent.dns("s1.node.consul").rr[0].rdata) == cluster.servers[0].address


def test_failed_client_is_critical_and_leaving_client_is_deregistered(cluster: Cluster) -> None:
    client, server = cluster.clients[0], cluster.servers[0]
    client.http("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 80})
    until(lambda: server.http("GET", "/v1/health/service/web?passing"), "the service")
    client.kill()
    until(
        lambda: not server.http("GET", "/v1/health/service/web?passing"), "the service of the failed agent to become critical", 60
    )
    assert server.http("GET", "/v1/health/node/c1")[0]["Status"] == "critical"
    client.start().ready()
    until(lambda: server.http("GET", "/v1/health/service/web?passing"), "the service to come back")
    client.signal(signal.SIGTERM)
    assert client.wait() == 0
    # A read of the node `c1` would also find a server whose random ID begins with these digits.
    until(lambda: "c1" not in [node["Node"] for node in server.http("GET", "/v1/catalog/nodes")], "the node to be deregistered")


def test_blocking_query_on_follower_wakes_only_for_its_key(cluster: Cluster) -> None:
    follower = cluster.followers()[0]
    follower.put("watched", b"1")
    index = consul_index(follower, "watched")
    follower.put("other", b"1")
    _, headers, body = follower.exchange("GET", f"/v1/kv/watched?index={index}&wait=300ms")
    assert int(headers["X-Consul-Index"]) == index
    follower.put("watched", b"2")
    entry = follower.http("GET", f"/v1/kv/watched?index={index}&wait=10s")[0]
    assert base64.b64decode(entry["Value"]) == b"2"
    assert body


@pytest.mark.effect_of("raft_snapshot_threshold", "raft_trailing_logs")
def test_late_follower_catches_up_from_snapshot(tmp_path: Path) -> None:
    flags = ['-hcl=raft_snapshot_threshold = 50 raft_snapshot_interval = "200ms" raft_trailing_logs = 10']
    with running(Cluster(tmp_path, 3, flags=flags)) as cluster:
        late = cluster.followers()[0]
        late.kill()
        leader = cluster.leader()
        for number in range(300):
            assert leader.put(f"snap/{number}", b"x" * 100)
        until(lambda: "log compacted" in leader.log(), "the leader to compact its log")
        late.start().ready()
        late.wait_for_value("snap/299", b"x" * 100)
        until(lambda: "snapshot installed" in late.log(), "the line in the log")
