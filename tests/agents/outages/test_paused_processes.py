"""Time in which a process is paused does not count against sessions and checks."""

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import SEEDS, Agent, BackEnd, Cluster, running
from tests.framework.plugins.tiers import split_cases
from tests.framework.virtual.agents import current_links, run_virtual_agents
from tests.framework.waiting import until
from tests.framework.workloads.outage_observers import Applications

ACL = '-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "root-token" default = "root-token" } }'
FLAGS = [ACL, '-hcl=dns_config { serve_stale_for = "72h" }']


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests measure time."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def pause(back_end: BackEnd, agents: list[Agent], seconds: float) -> None:
    for agent in agents:
        agent.signal(signal.SIGSTOP)
    back_end.sleep(seconds)
    for agent in agents:
        agent.signal(signal.SIGCONT)


@pytest.mark.parametrize("seconds", split_cases(short=[70], long=[12, 30, 300]))
@pytest.mark.parametrize("servers", [1, 3])
def test_pause_of_all_servers_keeps_services_and_locks(tmp_path: Path, servers: int, seconds: int) -> None:
    with running(Cluster(tmp_path, servers, clients=3, flags=FLAGS)) as cluster:
        applications = Applications(cluster.clients)
        for server in cluster.servers:
            server.signal(signal.SIGSTOP)
        applications.observe(seconds)
        for server in cluster.servers:
            server.signal(signal.SIGCONT)
        applications.observe(65)
        assert applications.has_lock()
        for server in cluster.servers:
            assert "removal of failed server" not in server.log()
            assert "marking health critical" not in server.log()


def test_stalling_leader_releases_the_lock_of_a_dead_holder(tmp_path: Path, back_end: BackEnd) -> None:
    with running(Cluster(tmp_path, 1, flags=FLAGS)) as cluster:
        leader = cluster.leader()
        session = leader.http("PUT", "/v1/session/create", {"TTL": "10s"})["ID"]
        assert leader.http("PUT", f"/v1/kv/lock?acquire={session}")
        for _ in range(4):
            assert leader.http("GET", "/v1/kv/lock")[0].get("Session") == session
            pause(back_end, [leader], 30)
            back_end.sleep(5)
        assert not leader.http("GET", "/v1/kv/lock")[0].get("Session")


def test_replaced_leader_counts_its_pause_as_staleness(tmp_path: Path, back_end: BackEnd) -> None:
    with running(Cluster(tmp_path, 3)) as cluster:
        leader, follower = cluster.leader(), cluster.followers()[0]
        path = "/v1/kv/key?raw&max_stale=5s"
        leader.http("PUT", "/v1/kv/key", b"old")
        assert leader.status_of("GET", path)[1]["X-Consul-Lastcontact"] == "0"
        current_links().silence(leader, cluster.agents)
        pause(back_end, [leader], 20)
        assert int(leader.status_of("GET", "/v1/kv/key?stale")[1]["X-Consul-Lastcontact"]) >= 20_000
        follower.http("PUT", "/v1/kv/key", b"new")
        assert leader.status_of("GET", path, timeout=30)[0] == 500


def test_pause_postpones_ttl_expiry_and_deregistration(tmp_path: Path, back_end: BackEnd) -> None:
    with running(Cluster(tmp_path, 1, clients=1, flags=FLAGS)) as cluster:
        (client,) = cluster.clients

        def list_statuses() -> list[str]:
            return [check["Status"] for check in client.http("GET", "/v1/agent/checks").values()]

        check = {"TTL": "10s", "Status": "passing", "DeregisterCriticalServiceAfter": "1m"}
        client.http("PUT", "/v1/agent/service/register", {"Name": "web", "Check": check})
        for status in ("passing", "critical"):
            pause(back_end, cluster.agents, 200)
            back_end.sleep(8)
            assert list_statuses() == [status]
            back_end.sleep(3)
            assert list_statuses() == ["critical"]
        until(lambda: not list_statuses(), "the deregistration", timeout=90)
