"""A TTL check does not expire because its agent cannot check tokens. It still expires if its application is dead."""

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import SEEDS, Agent, BackEnd, Cluster, running
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

ACL = '-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "root" agent = "root" default = "root" } }'
TTL_SECONDS = 20


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests measure time."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def send_heartbeat(agent: Agent) -> int:
    return agent.status_of("PUT", "/v1/agent/check/pass/service:web")[0]


def is_listed(agent: Agent) -> bool:
    return bool(until(lambda: [agent.http("GET", "/v1/health/service/web?passing")], "a leader")[0])


def stop(agent: Agent) -> None:
    agent.signal(signal.SIGUSR2)
    agent.wait()


def begin_outage(cluster: Cluster) -> tuple[Agent, Agent]:
    (server,), (client,) = cluster.servers, cluster.clients
    client.http("PUT", "/v1/agent/service/register", {"Name": "web", "Check": {"TTL": f"{TTL_SECONDS}s"}})
    assert send_heartbeat(client) == 200
    until(lambda: is_listed(server), "the instance")
    stop(server)
    return server, client


@pytest.mark.parametrize("cause", ["restart", "down_policy"])
@pytest.mark.parametrize("is_alive", [False, True])
def test_check_gets_one_ttl_after_the_servers_return(tmp_path: Path, back_end: BackEnd, cause: str, is_alive: bool) -> None:
    flags = [ACL, '-hcl=acl { down_policy = "deny" token_ttl = "2s" }'] if cause == "down_policy" else [ACL]
    with running(Cluster(tmp_path, 1, clients=1, flags=flags)) as cluster:
        server, client = begin_outage(cluster)
        if cause == "restart":
            stop(client)
            client.start()
        back_end.sleep(2 * TTL_SECONDS)
        assert send_heartbeat(client) == 403
        server.start()
        until(lambda: client.status_of("GET", "/v1/agent/checks")[0] == 200, "the server's return", timeout=60)
        for seconds in range(TTL_SECONDS + 6):
            assert seconds > TTL_SECONDS - 3 or is_listed(server), f"after {seconds} s"
            if is_alive and seconds == TTL_SECONDS - 4:
                assert send_heartbeat(client) == 200
            back_end.sleep(1)
        assert is_listed(server) == is_alive


@pytest.mark.parametrize("flags", [[ACL], []], ids=["cached token", "no ACLs"])
def test_check_expires_in_an_outage_if_heartbeats_are_accepted(tmp_path: Path, back_end: BackEnd, flags: list[str]) -> None:
    with running(Cluster(tmp_path, 1, clients=1, flags=flags)) as cluster:
        _, client = begin_outage(cluster)
        assert send_heartbeat(client) == 200
        back_end.sleep(TTL_SECONDS + 1)
        assert client.http("GET", "/v1/agent/checks")["service:web"]["Status"] == "critical"
