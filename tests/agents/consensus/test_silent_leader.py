"""A write that waits for a silent leader ends when another leader is known, and is never repeated. A transfer fails none."""

import signal
import urllib.error
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, Future
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from discovery.transport.rpc.server_selection import BUSY_REQUESTS
from tests.framework.agents import SEEDS, SHORT_TIMEOUTS, Agent, BackEnd, Cluster, background, current_back_end, running
from tests.framework.features.etcd.helpers import etcd_flag
from tests.framework.features.etcd.servers import Server
from tests.framework.features.ranges import RangeCluster, run_ranges
from tests.framework.operations.datacenters import SLOW_WAN
from tests.framework.virtual.agents import current_links, list_children, run_virtual_agents
from tests.framework.waiting import until

SLOW_LAN = '-hcl=gossip_lan { probe_interval = "10m" }'
"""Gossip would end the writes too, but much later."""
MAX_DELAY_SECONDS = 1.5


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests need faults of links."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


class Outcome(NamedTuple):
    status: int
    text: str
    ended_at: float


def send(agent: Agent, method: str, path: str, body: object = None) -> Outcome:
    status, _, text = agent.status_of(method, path, body, timeout=90)
    return Outcome(status, text.decode(), current_back_end().now())


def choose_server(caller: Agent, chosen: Agent, servers: Sequence[Agent]) -> None:
    """Make a client agent, or a server of another datacenter, send its requests to `chosen`."""
    others = [each for each in servers if each is not chosen]
    current_links().cut(caller, others, both_ways=False)
    until(lambda: caller.http("GET", "/v1/catalog/nodes?dc=dc1"), "a read")
    current_links().heal(caller, others)


def list_writes(agent: Agent) -> list[Callable[[], Outcome]]:
    """Return writes that travel in a batch, and in calls of their own."""
    keys = [partial(send, agent, "PUT", f"/v1/kv/lost/{agent.name}/{number}?dc=dc1", b"1") for number in range(2)]
    plain = [partial(send, agent, "PUT", f"/v1/kv/lost/{agent.name}/plain{number}", b"1") for number in range(3)]
    transaction = partial(send, agent, "PUT", "/v1/txn?dc=dc1", [{"KV": {"Verb": "set", "Key": "lost/txn"}}])
    return [*keys, transaction, *(plain if "-datacenter=dc2" not in agent.flags else [])]


class Fleet(NamedTuple):
    """`callers` reach the leader directly or through a follower: a follower, two client agents, and two remote servers."""

    cluster: Cluster
    leader: Agent
    follower: Agent
    callers: list[Agent]


@pytest.fixture
def fleet(tmp_path: Path, back_end: BackEnd) -> Iterator[Fleet]:
    with running(Cluster(tmp_path, 3, clients=2, flags=[SLOW_LAN, SLOW_WAN])) as cluster:
        (tmp_path / "dc2").mkdir()
        flags = ["-datacenter=dc2", SLOW_WAN, *(f"-retry-join-wan={each.address}" for each in cluster.servers)]
        with running(Cluster(tmp_path / "dc2", 2, flags=flags)) as remote:
            until(lambda: all(len(each.http("GET", "/v1/agent/members?wan=1")) == 5 for each in remote.servers), "the WAN")
            leader, follower = cluster.leader(), cluster.followers()[0]
            for first, second in (cluster.clients, remote.servers):
                choose_server(first, leader, cluster.servers)
                choose_server(second, follower, cluster.servers)
            yield Fleet(cluster, leader, follower, [follower, *cluster.clients, *remote.servers])


def wait_for_successor(leader: Agent, follower: Agent) -> float:
    until(lambda: follower.leader() not in ("", leader.advertised), "another leader")
    return current_back_end().now()


@pytest.mark.parametrize("fault", ["suspended", pytest.param("silent links", marks=pytest.mark.long)])
def test_writes_end_when_another_leader_is_known(fleet: Fleet, back_end: BackEnd, fault: str) -> None:
    cluster, leader, follower, callers = fleet
    assert follower.put("connected", b"1")
    if fault == "suspended":
        leader.signal(signal.SIGSTOP)
    else:
        current_links().silence(leader, [each for each in (*cluster.servers, *callers[1:]) if each is not leader])
    with background() as executor:
        writes = [executor.submit(write) for caller in callers for write in list_writes(caller)]
        elected_at = wait_for_successor(leader, follower)
        outcomes = [each.result() for each in writes]
    assert max(each.ended_at for each in outcomes) < elected_at + MAX_DELAY_SECONDS
    assert {each.status for each in outcomes} == {500}
    assert all("the server is silent" in each.text for each in outcomes)
    for caller in callers:
        assert send(caller, "PUT", "/v1/kv/next?dc=dc1", b"1").status == 200
    assert back_end.now() < elected_at + 2 * MAX_DELAY_SECONDS
    back_end.sleep(10)
    assert follower.status_of("GET", "/v1/kv/lost/?keys")[0] == 404


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_resumed_server_drops_the_writes_that_their_callers_have_given_up(fleet: Fleet, back_end: BackEnd, role: str) -> None:
    """A late write would overwrite a newer one. In a soak test, it brought back the first, critical status of a check."""
    paused, client = (fleet.leader, fleet.callers[1]) if role == "leader" else (fleet.follower, fleet.callers[2])
    paused.signal(signal.SIGSTOP)
    with background() as executor:
        writes = [executor.submit(write) for write in list_writes(client)]
        client.http("PUT", "/v1/agent/service/register", {"Name": "web", "Check": {"TTL": "1h"}})
        client.http("PUT", "/v1/agent/check/pass/service:web")
        assert {each.result().status for each in writes} == {500}
    (before,) = until(lambda: client.http("GET", "/v1/health/service/web?passing"), "the sync through another server")
    paused.signal(signal.SIGCONT)
    back_end.sleep(5)
    assert client.http("GET", "/v1/health/service/web?passing") == [before]
    assert client.status_of("GET", "/v1/kv/lost/?keys")[0] == 404


def test_transfer_fails_no_write_that_the_former_leader_answers_late(fleet: Fleet, back_end: BackEnd) -> None:
    cluster, leader, follower, callers = fleet
    (successor,) = (each for each in cluster.followers() if each is not follower)
    transfer = f"/v1/operator/raft/transfer-leader?id={(successor.data_dir / 'node-id').read_text()}"
    # The callers thus learn of the next leader while their writes are still on their way.
    current_links().delay(leader, callers, 0.4)
    with background(128) as executor:
        writes = []
        for step in range(4):
            writes += [executor.submit(write) for caller in callers for write in list_writes(caller)]
            back_end.sleep(0.3)
            if step == 1:
                writes.append(executor.submit(send, leader, "POST", transfer))
        assert {each.result().status for each in writes} == {200}
    assert cluster.leader() is successor


def test_pause_without_an_election_fails_no_write(fleet: Fleet, back_end: BackEnd) -> None:
    for paused in (fleet.leader, fleet.follower):
        paused.signal(signal.SIGSTOP)
        with background() as executor:
            writes = [executor.submit(write) for caller in fleet.callers[1:] for write in list_writes(caller)]
            back_end.sleep(3)
            paused.signal(signal.SIGCONT)
            assert {each.result().status for each in writes} == {200}


@pytest.mark.parametrize("count", [1, 2])
def test_write_does_not_wait_for_a_connection_to_hosts_that_are_gone(tmp_path: Path, back_end: BackEnd, count: int) -> None:
    """The address of a deleted pod or virtual machine neither accepts nor refuses a connection."""
    with running(Cluster(tmp_path, 5, clients=1, flags=[SLOW_LAN])) as cluster:
        (client,), followers = cluster.clients, cluster.followers()
        for number, first in enumerate(followers):
            gone = [first, followers[number - 1]][:count]
            choose_server(client, first, cluster.servers)
            current_links().cut(client, gone, both_ways=False)
            current_links().silence(client, gone, both_ways=False)
            started = back_end.now()
            outcome = send(client, "PUT", "/v1/kv/key", b"1")
            assert outcome.status == 200
            assert outcome.ended_at - started < 1 + count * MAX_DELAY_SECONDS
            current_links().heal_all()
        assert "unknown outcome" not in client.log()


def test_write_of_etcd_ends_before_its_timeout(tmp_path: Path, back_end: BackEnd) -> None:
    with running(Cluster(tmp_path, 3, flags=[SLOW_LAN, SHORT_TIMEOUTS, etcd_flag()])) as cluster:
        leader, follower = cluster.leader(), cluster.followers()[0]
        assert follower.process is not None
        server = Server(follower.address, follower.process)
        server.wait_until_ready()
        leader.signal(signal.SIGSTOP)
        with background() as executor:
            write = executor.submit(server.put, "lost", "1")
            elected_at = wait_for_successor(leader, follower)
            with pytest.raises(urllib.error.HTTPError) as refusal:
                write.result()
        assert back_end.now() < elected_at + MAX_DELAY_SECONDS
        assert b"possibly due to previous leader failure" in refusal.value.read()
        assert "kvs" not in server.call("kv/range", key="bG9zdA==")


def test_write_to_a_suspended_range_ends_and_is_not_repeated(tmp_path: Path, back_end: BackEnd) -> None:
    with run_ranges(RangeCluster(tmp_path, clients=1), "app/") as cluster:
        (client,), leader = cluster.clients, cluster.find_range_leader("app/")
        assert client.put("app/connected", b"1")
        (process,) = list_children(leader)
        process.suspend()
        started = back_end.now()
        outcome = send(client, "PUT", "/v1/kv/app/lost", b"1")
        assert outcome.status == 500
        assert outcome.ended_at < started + 10
        until(lambda: client.put("app/next", b"1"), "a write to the next leader")
        assert client.get("app/lost") is None


@contextmanager
def run_busy_client(directory: Path, multiplier: int) -> Iterator[tuple[Cluster, Agent]]:
    """Yield a cluster and its leader. The client agent bypasses its usual server, which is a follower."""
    flags = [SLOW_LAN, f"-hcl=performance {{ raft_multiplier = {multiplier} }}"]
    with running(Cluster(directory, 3, clients=1, flags=flags)) as cluster:
        leader, follower, client = cluster.leader(), cluster.followers()[0], cluster.clients[0]
        choose_server(client, follower, cluster.servers)
        assert client.put("busy", b"1")
        for _ in range(3 * BUSY_REQUESTS):
            assert client.get("busy")
        # The follower is not needed any more.
        current_links().cut(client, [follower], both_ways=False)
        started = current_back_end().now()
        assert send(client, "GET", "/v1/catalog/nodes").ended_at < started + 0.1
        current_links().heal(client, [follower])
        yield cluster, leader


def start_requests(executor: Executor, client: Agent) -> list[Future[Outcome]]:
    """Start two reads and then two writes, each in a batch and in a call of its own."""
    reads = [("GET", "/v1/kv/busy"), ("GET", "/v1/catalog/nodes")]
    writes = [("PUT", "/v1/kv/lost/key", b"1"), ("PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": "lost/txn"}}])]
    return [executor.submit(send, client, *request) for request in (*reads, *writes)]


@pytest.mark.parametrize("fault", ["suspended", "cut off from the client", "cut off from the servers"])
def test_busy_client_returns_to_its_server_when_the_leader_is_unusable(tmp_path: Path, back_end: BackEnd, fault: str) -> None:
    with run_busy_client(tmp_path, 1) as (cluster, leader):
        client, others = cluster.clients[0], cluster.followers()
        if fault == "suspended":
            leader.signal(signal.SIGSTOP)
        elif fault == "cut off from the client":
            current_links().silence(leader, [client])
        else:
            current_links().silence(leader, others)
            until(lambda: not leader.leader(), "the leader to step down")
        started = back_end.now()
        with background() as executor:
            outcomes = [each.result() for each in start_requests(executor, client)]
        assert [each.status for each in outcomes] == [200, 200, 500, 500]
        assert max(each.ended_at for each in outcomes) < started + 3
        assert client.put("later", b"1")
        assert client.status_of("GET", "/v1/kv/lost?keys")[0] == 404
        leader.signal(signal.SIGCONT)


@pytest.mark.parametrize("seconds", [0.6, 1.3, 2.2])
def test_busy_client_waits_for_a_paused_leader_that_is_not_replaced(tmp_path: Path, back_end: BackEnd, seconds: float) -> None:
    with run_busy_client(tmp_path, 5) as (cluster, leader):
        leader.signal(signal.SIGSTOP)
        with background() as executor:
            requests = start_requests(executor, cluster.clients[0])
            back_end.sleep(seconds)
            leader.signal(signal.SIGCONT)
            assert [each.result().status for each in requests] == [200] * 4
