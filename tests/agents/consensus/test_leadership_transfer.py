"""A leader with a network fault hands over to a server that is better off, and stays if there is none."""

import base64
import contextlib
import json
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from discovery.gossip.codec import encode
from discovery.gossip.messages import Dead
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.client import RpcPool
from tests.framework.agents import (
    SEEDS,
    SERF_PORT,
    SERVER_PORT,
    Agent,
    BackEnd,
    Cluster,
    background,
    current_back_end,
    running,
    time_of_day,
)
from tests.framework.plugins.tiers import split_cases
from tests.framework.virtual.agents import current_links, disk_of, run_virtual_agents
from tests.framework.waiting import until
from tests.framework.workloads.outage_observers import Applications

TOKEN = "5a1d2f6e-7b3c-4d58-9e21-0c4b8f7a6d13"
FLAGS = [
    f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{TOKEN}" default = "{TOKEN}" }} }}',
    f"-encrypt={base64.b64encode(bytes(32)).decode()}",
]
NO_GOSSIP = "transferring leadership, gossip does not reach"
NO_CALLS = "transferring leadership, a follower can call other servers"
LARGE_VALUE = b"x" * 3000

GOSSIP_FAULTS: dict[str, Callable[[Agent, list[Agent]], None]] = {
    "dropped": lambda bad, others: current_links().silence(bad, others, port=SERF_PORT),
    "dropped in": lambda bad, others: current_links().silence(others, bad, port=SERF_PORT, both_ways=False),
    "dropped out": lambda bad, others: current_links().silence(bad, others, port=SERF_PORT, both_ways=False),
    "rejected": lambda bad, others: current_links().cut(bad, others, port=SERF_PORT),
    "rejected in": lambda bad, others: current_links().cut(others, bad, port=SERF_PORT, both_ways=False),
    "rejected out": lambda bad, others: current_links().cut(bad, others, port=SERF_PORT, both_ways=False),
}
SIZE_FAULTS: dict[str, Callable[[Agent, list[Agent]], None]] = {
    "both ways": lambda bad, others: current_links().limit_size(bad, others, 1400),
    "in": lambda bad, others: current_links().limit_size(others, bad, 1400, both_ways=False),
    "out": lambda bad, others: current_links().limit_size(bad, others, 1400, both_ways=False),
}


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests have no variant with real processes."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with running(Cluster(tmp_path, 3, clients=3, flags=FLAGS)) as started:
        yield started


@pytest.fixture
def pools(monkeypatch: pytest.MonkeyPatch) -> list[RpcPool]:
    """Collect the RPC pools of the servers that start later."""
    created = []

    def create(dialer: Dialer) -> RpcPool:
        created.append(RpcPool(dialer))
        return created[-1]

    monkeypatch.setattr("discovery.server.server.RpcPool", create)
    return created


def count_transfers(cluster: Cluster) -> int:
    return sum(server.log().count("transferring leadership") for server in cluster.servers)


def elect(cluster: Cluster, server: Agent) -> None:
    cluster.leader().http("POST", f"/v1/operator/raft/transfer-leader?id={(server.data_dir / 'node-id').read_text()}")


def keep_requesting(agent: Agent, method: str, seconds: float) -> None:
    """Write or read a large value, like an application with a short timeout that retries."""
    clock = current_back_end()
    end = clock.now() + seconds
    while clock.now() < end:
        with contextlib.suppress(OSError):
            agent.status_of(method, "/v1/kv/large", LARGE_VALUE if method == "PUT" else None, timeout=2)
        clock.sleep(1)


def assert_requests_work(applications: Applications) -> None:
    started = current_back_end().now()
    for client in applications.clients:
        assert client.put("large", LARGE_VALUE)
        assert client.get("large") == LARGE_VALUE
        assert client.http("PUT", f"/v1/session/renew/{applications.session}")
    assert applications.has_lock()
    assert current_back_end().now() - started < 1


def connect_to(client: Agent, server: Agent, cluster: Cluster) -> None:
    """Make `server` the first one in the client's list."""
    current_links().cut(client, [each for each in cluster.servers if each is not server], port=SERVER_PORT)
    client.get("large")
    current_links().heal_all()


@pytest.mark.parametrize("fault", split_cases(short=["dropped"], long=list(GOSSIP_FAULTS)[1:]))
def test_leader_without_gossip_hands_over_before_it_fails_members(cluster: Cluster, fault: str) -> None:
    applications = Applications(cluster.clients)
    bad = cluster.leader()
    GOSSIP_FAULTS[fault](bad, cluster.agents)
    applications.observe(12)
    assert NO_GOSSIP in bad.log()
    applications.observe(70)
    assert cluster.leader() is not bad
    assert count_transfers(cluster) == 1
    assert_requests_work(applications)


def test_server_with_wrong_gossip_key_leaves_after_each_election(cluster: Cluster) -> None:
    applications = Applications(cluster.clients)
    bad = cluster.followers()[0]
    bad.kill()
    (bad.data_dir / "serf/local.keyring").write_text(json.dumps([base64.b64encode(b"x" * 32).decode()]))
    bad.start()
    until(bad.leader, "contact with the leader")
    applications.observe(8)
    for count in (1, 2):
        elect(cluster, bad)
        applications.observe(4)
        assert cluster.leader() is not bad
        assert bad.log().count(NO_GOSSIP) == count


@pytest.mark.long
def test_reelected_server_without_gossip_fails_no_member(cluster: Cluster) -> None:
    applications = Applications(cluster.clients)
    bad = cluster.leader()
    GOSSIP_FAULTS["dropped"](bad, cluster.agents)
    applications.observe(90)
    elect(cluster, bad)
    applications.observe(10)
    assert bad.log().count(NO_GOSSIP) == 2
    assert_requests_work(applications)


@pytest.mark.parametrize("uses_leader", split_cases(short=[True], long=[False]))
@pytest.mark.parametrize("fault", split_cases(short=["out"], long=["in", "both ways"]))
def test_leader_that_loses_large_packets_hands_over(cluster: Cluster, fault: str, uses_leader: bool) -> None:
    applications = Applications(cluster.clients)
    bad = cluster.leader()
    assert bad.put("large", LARGE_VALUE)
    for client in cluster.clients:
        connect_to(client, bad if uses_leader else cluster.followers()[0], cluster)
    SIZE_FAULTS[fault](bad, cluster.agents)
    with background() as pool:
        loads = [pool.submit(keep_requesting, each, "GET" if fault == "out" else "PUT", 30) for each in cluster.clients]
        applications.observe(30, allows_errors=True)
        for load in loads:
            load.result()
    assert NO_CALLS in bad.log()
    assert_requests_work(applications)
    applications.observe(35)
    assert_requests_work(applications)
    assert count_transfers(cluster) == 1


@pytest.mark.parametrize("method", split_cases(short=["PUT"], long=["GET"]))
def test_client_leaves_a_server_that_loses_large_packets(cluster: Cluster, method: str) -> None:
    """The client makes no DNS lookups, which would try several servers."""
    bad = cluster.leader()
    client = cluster.clients[0]
    assert bad.put("large", LARGE_VALUE)
    connect_to(client, bad, cluster)
    SIZE_FAULTS["both ways"](bad, cluster.agents)
    keep_requesting(client, method, 30)
    assert client.http("PUT", "/v1/kv/large", LARGE_VALUE, timeout=1)


def test_leader_that_accepts_no_connections_hands_over(pools: list[RpcPool], cluster: Cluster) -> None:
    bad = cluster.leader()
    follower = cluster.followers()[0]
    current_links().block_new_connections(cluster.agents, bad, port=SERVER_PORT)
    # The open RPC connection would keep working.
    for pool in pools:
        pool.disconnect(f"{bad.address}:{SERVER_PORT}")
    keep_requesting(follower, "PUT", 15)
    assert NO_CALLS in bad.log()
    assert follower.put("large", LARGE_VALUE)


def test_leader_stays_if_all_servers_have_the_fault(cluster: Cluster) -> None:
    follower = cluster.followers()[0]
    current_links().silence(cluster.servers, cluster.agents, port=SERF_PORT)
    current_back_end().sleep(15)
    current_links().heal_all()
    current_back_end().sleep(10)
    current_links().limit_size(cluster.servers, cluster.agents, 1400)
    keep_requesting(follower, "PUT", 15)
    current_links().heal_all()
    current_back_end().sleep(5)
    assert count_transfers(cluster) == 0


def test_leader_stays_if_a_follower_has_the_fault(cluster: Cluster) -> None:
    bad = cluster.followers()[0]
    GOSSIP_FAULTS["dropped"](bad, cluster.agents)
    SIZE_FAULTS["out"](bad, cluster.agents)
    keep_requesting(bad, "PUT", 20)
    assert count_transfers(cluster) == 0


def test_leader_stays_despite_slow_requests_and_dead_members(cluster: Cluster) -> None:
    follower, lost = cluster.followers()
    for server in cluster.servers:
        disk_of(server).slow(3)
    keep_requesting(follower, "PUT", 15)
    for server in cluster.servers:
        disk_of(server).heal()
    current_links().silence([lost, *cluster.clients], cluster.agents)
    keep_requesting(follower, "PUT", 30)
    assert count_transfers(cluster) == 0


def test_forged_gossip_causes_no_transfer(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 3)) as cluster, socket.socket(type=socket.SOCK_DGRAM) as sender:
        leader = cluster.leader()
        for step in range(60):
            for victim in cluster.servers:
                forged = Dead(int(time_of_day()) + 10 * step, victim.name, "attacker")
                sender.sendto(encode(forged), (leader.address, SERF_PORT))
            current_back_end().sleep(0.25)
        assert int(leader.http("GET", "/v1/agent/self")["Stats"]["serf_lan"]["health_score"]) >= 4
        assert count_transfers(cluster) == 0


@pytest.mark.long
def test_gossip_fault_that_follows_the_leader_moves_it_rarely(cluster: Cluster) -> None:
    for _ in range(300):
        current_links().heal_all()
        GOSSIP_FAULTS["dropped"](cluster.leader(), cluster.agents)
        current_back_end().sleep(1)
    assert 2 <= count_transfers(cluster) <= 8
