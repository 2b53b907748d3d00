"""While the servers' gossip is blocked, the end of a client's liveness reports fails a dead client, and no other."""

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.agents.outages.lookups import observe, register, run_cluster, wait_for
from tests.framework.agents import SEEDS, SERF_PORT, BackEnd, Cluster
from tests.framework.plugins.tiers import split_cases
from tests.framework.virtual.agents import current_links, run_virtual_agents

ALL_RECORDS = "-hcl=dns_config { udp_answer_limit = 10 }"


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests need faults of links."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def list_failed(cluster: Cluster) -> list[str]:
    logs = "".join(server.log() for server in cluster.servers)
    return [agent.name for agent in cluster.agents if f"marking health critical: member={agent.name}" in logs]


def block_gossip_of_servers(cluster: Cluster) -> None:
    for client in cluster.clients:
        register(client, "web")
    wait_for(cluster.clients[0], "web", *cluster.clients)
    current_links().silence(cluster.servers, cluster.agents, port=SERF_PORT)


@pytest.mark.parametrize("seconds", split_cases(short=[10], long=[6, 15, 20, 25, 30, 40]))
def test_dead_reporter_leaves_lookups_in_time(tmp_path: Path, back_end: BackEnd, seconds: int) -> None:
    with run_cluster(tmp_path, ALL_RECORDS, servers=3, clients=4) as cluster:
        block_gossip_of_servers(cluster)
        back_end.sleep(seconds)
        for dead in range(3, 1, -1):
            cluster.clients[dead].kill()
            wait_for(cluster.clients[0], "web", *cluster.clients[:dead], timeout=20)
        observe(cluster.clients[0], "web", *cluster.clients[:2], seconds=40)


def test_paused_reporter_returns_while_gossip_is_blocked(tmp_path: Path, back_end: BackEnd) -> None:
    with run_cluster(tmp_path, ALL_RECORDS, servers=3, clients=4) as cluster:
        block_gossip_of_servers(cluster)
        back_end.sleep(10)
        cluster.clients[3].signal(signal.SIGSTOP)
        wait_for(cluster.clients[0], "web", *cluster.clients[:3], timeout=20)
        cluster.clients[3].signal(signal.SIGCONT)
        wait_for(cluster.clients[0], "web", *cluster.clients, timeout=10)


@pytest.mark.parametrize("seconds", split_cases(short=[10], long=[4, 7, 20, 40]))
def test_end_of_reports_after_a_repair_fails_no_node(tmp_path: Path, back_end: BackEnd, seconds: int) -> None:
    with run_cluster(tmp_path, ALL_RECORDS, servers=3, clients=4) as cluster:
        block_gossip_of_servers(cluster)
        back_end.sleep(seconds)
        current_links().heal_all()
        back_end.sleep(80)
        assert list_failed(cluster) == []


def test_reporter_that_announces_a_restart_stays(tmp_path: Path, back_end: BackEnd) -> None:
    with run_cluster(tmp_path, ALL_RECORDS, servers=3, clients=4) as cluster:
        block_gossip_of_servers(cluster)
        back_end.sleep(10)
        cluster.clients[3].signal(signal.SIGUSR2)
        observe(cluster.clients[0], "web", *cluster.clients, seconds=20)
        wait_for(cluster.clients[0], "web", *cluster.clients[:3], timeout=35)


@pytest.mark.parametrize("direction", split_cases(short=["in"], long=["both", "out"]))
def test_client_with_blocked_gossip_fails_no_other_node(tmp_path: Path, back_end: BackEnd, direction: str) -> None:
    with run_cluster(tmp_path, ALL_RECORDS, servers=3, clients=4) as cluster:
        blocked = cluster.clients[0]
        ends = (blocked, cluster.agents) if direction == "out" else (cluster.agents, blocked)
        current_links().silence(*ends, both_ways=direction == "both", port=SERF_PORT)
        back_end.sleep(90)
        assert list_failed(cluster) == [blocked.name]
