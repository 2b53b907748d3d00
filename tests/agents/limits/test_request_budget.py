"""One application floods its agent with watches. The other applications on its host must not notice."""

import re
import ssl
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import pytest

from tests.framework.agents import HTTP_PORT, Agent, Cluster, run_agent, running
from tests.framework.certificates import Ca
from tests.framework.operations.acls import MANAGEMENT, Operator, create_token, send
from tests.framework.operations.doctor import examine
from tests.framework.operations.metrics import METRICS, scrape
from tests.framework.waiting import until

from .held_requests import HTTPS_PORT, HttpRequests
from .held_requests import many_descriptors as many_descriptors

pytestmark = pytest.mark.processes("memory")

ACL: Final = f"""-hcl=acl {{
  enabled = true default_policy = "deny"
  tokens {{ initial_management = "{MANAGEMENT}" agent = "{MANAGEMENT}" dns = "{MANAGEMENT}" }}
}}"""
RULES: Final = 'key_prefix "" { policy = "write" } session_prefix "" { policy = "write" }'
LONG: Final = "x" * 8000
WAIT: Final = "index=999999&wait=10m"


def read_metric(agent: Agent, name: str) -> float:
    gauges = send(agent, "GET", "agent/metrics")["Gauges"]
    return float(next(each["Value"] for each in gauges if each["Name"].endswith(name)))


def count_rejections(agent: Agent) -> float:
    return sum(map(float, re.findall(r"(?m)^consul_requests_rejected(?:_total)? (\S+)", scrape(agent))))


def flood(requests: HttpRequests, limited: Agent, create_target: Callable[[int], str], tokens: Sequence[str]) -> None:
    """Add watches until the agent that is `limited` has rejected some."""
    numbers = iter(range(5000))
    while count_rejections(limited) < 50:
        for number in (next(numbers) for _ in range(20)):
            requests.send(create_target(number), tokens[number % len(tokens)])
    until(requests.is_rejected, "a rejection")


@contextmanager
def hold_lock(client: Agent, token: str) -> Iterator[Callable[[], None]]:
    """Acquire a lock, and yield a function that changes its key and repeats the holder's watch. No watch may fail."""
    session = send(client, "PUT", "session/create", {"TTL": "10m"})["ID"]

    def change() -> int:
        assert send(client, "PUT", f"kv/lock?acquire={session}", len(indexes))
        indexes.append(send(client, "GET", "kv/lock")[0]["ModifyIndex"])
        return indexes[-1]

    def repeat() -> None:
        assert watch.take_responses() == []
        index = change()
        (response,) = until(watch.take_responses, "the change of the lock")
        assert response.startswith(b"HTTP/1.1 200"), response
        watch.send(f"/v1/kv/lock?index={index}", token)
        assert send(client, "PUT", f"session/renew/{session}")

    indexes: list[int] = []
    with HttpRequests(client) as watch:
        watch.send(f"/v1/kv/lock?index={change()}", token)
        yield repeat
        repeat()
    send(client, "PUT", f"session/destroy/{session}")


def use_agent(client: Agent) -> None:
    """Do what the other applications on the host do."""
    check = {"CheckID": "web", "TTL": "10m", "Status": "critical"}
    send(client, "PUT", "agent/service/register", {"Name": "web", "Check": check})
    send(client, "PUT", "agent/check/pass/web")
    until(lambda: client.dns("web.service.consul").rr, "the service in DNS")
    assert send(client, "GET", "health/service/web?passing")
    assert client.name in Operator(client, MANAGEMENT).run("members").out


@pytest.mark.parametrize("short", ["client", "server", "descriptors"])
def test_flood_of_watches_gives_way_to_other_applications(tmp_path: Path, short: str) -> None:
    cluster = Cluster(tmp_path, 1, clients=1, flags=[ACL, METRICS, "-log-level=info"])
    (server,), (client,) = cluster.servers, cluster.clients
    limited = server if short == "server" else client
    if short == "descriptors":
        client.prefix = ["prlimit", "--nofile=1024"]
    else:
        limited.flags += ('-hcl=limits { max_memory = "192MiB" }',)
    with running(cluster), HttpRequests(client) as watches, HttpRequests(client) as other_watch:
        accessor, token = create_token(server, "application", RULES)
        # The lock has the same token and endpoint as the flood.
        with hold_lock(client, token) as repeat_lock_watch:
            flood(watches, limited, lambda number: f"/v1/kv/{number}{'' if short == 'descriptors' else LONG}?{WAIT}", [token])
            assert len(watches.sockets) > 300
            repeat_lock_watch()
            other_watch.send(f"/v1/catalog/nodes?{WAIT}", MANAGEMENT)
            use_agent(client)
            check = {"Name": "port", "TCP": f"{server.address}:{HTTP_PORT}", "Interval": "1h"}
            send(client, "PUT", "agent/check/register", check)
            assert send(client, "PUT", "agent/check/run/port")["Published"] == "passing"
        assert other_watch.take_responses() == []

        report = examine(limited, f"-token={MANAGEMENT}")["warning memory"]
        assert f"127.0.0.1 with the token {accessor}, for {'KVS.Get' if limited is server else 'GET /v1/kv/'}" in report
        assert ("file descriptors" in report) is (short == "descriptors")
        assert token not in report + limited.log()
        assert "no server" not in client.log(), "the client has lost its connection or the watch of a token"
        watches.close()
        until(lambda: read_metric(limited, "requests.bytes") < 2**20, "the memory to return")


def test_watches_with_many_tokens_do_not_cost_a_client_its_connection(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, clients=1, flags=[ACL, METRICS, "-log-level=info"])
    (server,), (client,) = cluster.servers, cluster.clients
    server.flags += ('-hcl=limits { max_memory = "192MiB" }',)
    with running(cluster), HttpRequests(client) as watches:
        _, token = create_token(server, "application", RULES)
        tokens = [send(server, "PUT", "acl/token", {"Policies": [{"Name": "application"}]})["SecretID"] for _ in range(150)]
        with hold_lock(client, token):
            flood(watches, server, lambda number: f"/v1/kv/{number}?{WAIT}", tokens)
            use_agent(client)
        assert "unread replies" not in server.log()


def test_idle_connections_with_invalid_tokens_do_not_displace_watches(tmp_path: Path) -> None:
    agent = Agent(tmp_path, "agent", "-dev", ACL)
    agent.prefix = ["prlimit", "--nofile=1024"]
    with ExitStack() as stack:
        stack.callback(agent.kill)
        agent.start().ready()
        watches, invalid = (stack.enter_context(HttpRequests(agent)) for _ in range(2))
        for number in range(5):
            watches.send(f"/v1/kv/{number}?{WAIT}", MANAGEMENT)
        for number in range(600):
            invalid.send(f"/v1/kv/key?{WAIT}", f"invalid-{number}")
            assert invalid.sockets[-1].recv(4096).startswith(b"HTTP/1.1 403")
        use_agent(agent)
        assert watches.take_responses() == []


@pytest.mark.parametrize("port", [HTTP_PORT, HTTPS_PORT])
def test_burst_of_watches_exceeds_the_connection_limit(tmp_path: Path, port: int) -> None:
    certificate, key = Ca(tmp_path).issue("agent", "localhost")
    settings = f"""-hcl=ports {{ https = {HTTPS_PORT} }} limits {{ http_max_conns_per_client = 20 }}
        tls {{ https {{ cert_file = "{certificate}" key_file = "{key}" }} }}"""
    with run_agent(tmp_path, "agent", "-dev", settings) as agent, HttpRequests(agent, port) as watches:
        agent.put("key", b"old")
        index = agent.http("GET", "/v1/kv/key")[0]["ModifyIndex"]
        for connection in [watches.connect() for _ in range(300)]:
            connection.sendall(b"GET /v1/kv/key?raw HTTP/1.1\r\nHost: a\r\n\r\n")
        unanswered = list(watches.sockets)

        def continue_watches() -> bool:
            for connection in list(unanswered):
                connection.setblocking(False)
                try:
                    response = connection.recv(4096)
                except BlockingIOError, ssl.SSLWantReadError:
                    continue
                assert response.endswith(b"old"), response
                connection.sendall(b"GET /v1/kv/key?raw&index=%d HTTP/1.1\r\nHost: a\r\n\r\n" % index)
                unanswered.remove(connection)
            return not unanswered

        while not continue_watches():
            pass
        assert agent.http("GET", "/v1/agent/members")
        agent.put("key", b"new")
        responses: list[bytes] = []
        while watches.sockets:
            responses += until(watches.take_responses, "the responses")
        assert [each[-3:] for each in responses] == [b"new"] * 300
