"""What Kubernetes does in normal operation costs neither the quorum nor data. The agents use virtual time."""

import json
import math
import random
import signal
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from discovery.replication.followers import Followers
from tests.framework.agents import Agent, current_back_end
from tests.framework.plugins.tiers import split_cases
from tests.framework.virtual.agents import current_links, run_virtual_agents
from tests.framework.waiting import until

from .stateful_set import StatefulSet, passes_probe

SERVERS = ["server-0", "server-1", "server-2"]


@pytest.fixture
def servers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[StatefulSet]:
    with run_virtual_agents(0), closing(StatefulSet(tmp_path)) as servers:
        monkeypatch.setattr(socket, "getaddrinfo", servers.resolve)
        yield servers


def list_nodes(agent: Agent) -> list[str]:
    return [node["Node"] for node in agent.http("GET", "/v1/catalog/nodes")]


def test_budget_waits_until_a_server_with_a_new_volume_has_replaced_its_old_id(servers: StatefulSet) -> None:
    servers.install(3)
    servers.delete(2, loses_volume=True)
    servers.run_until(lambda: servers.may_evict(1), 30)
    assert servers.list_voters() == SERVERS
    servers.delete(1, force=True)
    servers.check()


def test_needed_server_stays_ready_and_stops_only_at_its_limit_or_an_interrupt(servers: StatefulSet) -> None:
    servers.install(3)
    servers.pods[2].agent.signal(signal.SIGSTOP)
    servers.run_until(lambda: not servers.pods[2].is_ready, 10)
    servers.run_until(lambda: servers.may_evict(2), 10)
    assert not servers.may_evict(0)
    started, last = servers.now(), servers.pods[1].agent
    servers.delete(0)
    servers.starts_at[0] = math.inf
    servers.run_until(lambda: 0 not in servers.pods, 58)
    assert servers.now() - started >= 50
    servers.delete(1)
    servers.step()
    assert 1 in servers.pods
    last.signal(signal.SIGTERM)
    current_back_end().sleep(2)
    assert last.http("GET", "/v1/status/peers")
    last.signal(signal.SIGINT)
    last.wait(5)


def test_needed_follower_delays_its_stop_although_it_lags(servers: StatefulSet, monkeypatch: pytest.MonkeyPatch) -> None:
    servers.install(3)
    peers = servers.client.http("GET", "/v1/operator/raft/configuration")["Servers"]
    followers = [int(peer["Node"][-1]) for peer in peers if not peer["Leader"]]
    servers.delete(followers[0], force=True)
    servers.starts_at[followers[0]] = servers.now() + 15
    with monkeypatch.context() as patch:
        patch.setattr(Followers, "count_trailing_entries", lambda *_: 1000)
        servers.delete(followers[1])
        servers.run_until(lambda: servers.now() >= servers.starts_at[followers[0]] - 5, 15)
    servers.check()


@pytest.mark.parametrize("replicas", [3, pytest.param(5, marks=pytest.mark.long)])
def test_servers_that_are_deleted_at_once_stop_in_turn(servers: StatefulSet, replicas: int) -> None:
    servers.install(replicas)
    for number in range(replicas):
        servers.delete(number)
    servers.check()


@pytest.mark.long
def test_servers_of_a_range_stop_in_turn(servers: StatefulSet) -> None:
    servers.install(5)
    servers.client.http("POST", "/v1/operator/range/prefix/writes/", {"Replicas": 3})

    def list_holders() -> list[int]:
        listed = servers.client.http("GET", "/v1/operator/range/list")
        is_ready = listed["Prefixes"][0]["State"] == "ready" and listed["Ranges"][0]["State"] == "healthy"
        return [int(each["Server"][-1]) for each in listed["Ranges"][0]["Replicas"]] if is_ready else []

    servers.run_until(list_holders, 30)
    servers.settle()
    # The main group can lose both.
    restart = servers.now() + 15
    for number in list_holders()[:2]:
        servers.delete(number)
        servers.starts_at[number] = restart
    servers.run_until(lambda: servers.now() >= restart - 7, 10)
    assert len(servers.pods) == 4
    servers.check(longest_pause=8)


def test_servers_that_are_killed_at_once_keep_their_data(servers: StatefulSet) -> None:
    servers.install(3)
    for number in range(3):
        servers.delete(number, force=True)
    servers.check(longest_pause=20)


@pytest.mark.long
@pytest.mark.parametrize("sizes", [(3, 5, 3, 5), (7, 3), (1, 3)], ids=str)
def test_scaling_keeps_the_quorum(servers: StatefulSet, sizes: tuple[int, ...]) -> None:
    servers.install(sizes[0])
    for replicas in sizes[1:]:
        servers.scale(replicas)
        # The budget does not count the pods that scaling removes, so it allows this at first.
        if len(servers.pods) > 1:
            servers.delete(0)
        servers.settle()
        servers.wait_for_voters(replicas)
        servers.check()


@pytest.mark.long
def test_range_follows_the_scaling_of_the_servers(servers: StatefulSet) -> None:
    servers.install(3)
    servers.client.http("POST", "/v1/operator/range/prefix/writes/", {})

    def count_replicas() -> list[int]:
        status, _, text = servers.client.status_of("GET", "/v1/operator/range/list")
        return (
            [len(each["Replicas"]) for each in json.loads(text)["Ranges"] if each["State"] == "healthy"] if status == 200 else []
        )

    backups = []
    for replicas in (3, 5, 3):
        servers.scale(replicas)
        servers.run_until(lambda: count_replicas() == [servers.replicas], 120)
        servers.check(longest_pause=8)
        backups.append(servers.client.exchange("GET", "/v1/snapshot")[2])
    servers.client.exchange("PUT", "/v1/snapshot", backups[1], timeout=60)
    servers.run_until(lambda: count_replicas() == [3], 60)


@pytest.mark.long
def test_servers_that_scaling_removes_block_the_budget_and_then_leave_the_catalog(servers: StatefulSet) -> None:
    servers.install(5)
    servers.scale(3)
    servers.run_until(lambda: not servers.may_evict(0), 8)
    servers.run_until(lambda: servers.may_evict(0), 30)
    assert servers.list_voters() == SERVERS
    servers.run_until(lambda: list_nodes(servers.client) == ["node", *SERVERS], 130)
    servers.scale(5)
    servers.check()
    assert len(list_nodes(servers.client)) == 6


@pytest.mark.long
def test_empty_servers_that_find_only_each_other_create_no_second_cluster(servers: StatefulSet) -> None:
    servers.install(3)
    servers.hidden = {0, 1}
    servers.delete(2, loses_volume=True)
    servers.scale(5)
    servers.run_until(lambda: "expected 5 servers, found 3" in servers.pods[2].agent.log() if 2 in servers.pods else False, 20)
    servers.hidden.clear()
    servers.check()


@pytest.mark.long
def test_standbys_of_redundancy_zones_are_ready_only_while_a_voter_may_stop(servers: StatefulSet) -> None:
    servers.flags_of = lambda number: [f"-node-meta=zone:{number % 3}", '-hcl=autopilot { redundancy_zone_tag = "zone" }']
    servers.install(6)
    servers.run_until(lambda: len(servers.list_voters()) == 3, 60)
    servers.settle()
    voters = [int(name[-1]) for name in servers.list_voters()]
    servers.delete(voters[0])
    servers.starts_at[voters[0]] = servers.now() + 40
    servers.run_until(lambda: sum(pod.is_ready for pod in servers.pods.values()) == 2, 8)
    servers.check()
    servers.scale(3)
    servers.wait_for_voters(3)
    servers.check()


@pytest.mark.parametrize("seed", split_cases(long=[0, 1], exhaustive=range(2, 6)))
def test_generated_operations_keep_the_quorum(servers: StatefulSet, seed: int) -> None:
    rng = random.Random(seed)
    servers.install(3)
    for _ in range(12):
        number, choice = rng.choice(list(servers.pods)), rng.random()
        if choice < 0.5:
            servers.run_until(lambda: servers.may_evict(number % servers.replicas), 90)  # noqa: B023
            servers.delete(number % servers.replicas, loses_volume=rng.random() < 0.5)
        elif choice < 0.75:
            servers.delete(number)
        else:
            servers.scale(8 - servers.replicas)
        for _ in range(rng.choice([0, 1, 5, 15])):
            servers.step()
        # A longer queue could exceed the grace period.
        servers.run_until(lambda: sum(pod.is_terminating for pod in servers.pods.values()) < 2, 60)
    servers.check()


def test_single_server_is_ready_and_stops_at_once(servers: StatefulSet) -> None:
    servers.install(1)
    until(lambda: passes_probe(servers.client), "the client agent to be ready")
    servers.delete(0)
    servers.pods[0].agent.wait(2)


@pytest.mark.long
@pytest.mark.parametrize("absent_seconds", [1, 4, 25])
def test_replaced_client_is_soon_ready_and_has_its_services(servers: StatefulSet, absent_seconds: int) -> None:
    servers.install(3)
    servers.client.http("PUT", "/v1/agent/service/register", {"Name": "web", "Address": "192.0.2.1"})
    until(lambda: servers.client.dns("web.service.consul").rr, "the service to be in DNS")
    servers.client.signal(signal.SIGTERM)
    servers.client.wait()
    current_back_end().sleep(absent_seconds)
    assert servers.pods[0].agent.dns("web.service.consul").rr
    servers.client = servers.create_client().start()
    until(lambda: passes_probe(servers.client), "the new agent to be ready", 3)
    assert servers.client.dns("web.service.consul").rr
    servers.check()


@pytest.mark.long
@pytest.mark.parametrize(("number", "seconds"), [(signal.SIGTERM, 45), (signal.SIGKILL, 12)], ids=["stopped", "killed"])
def test_services_of_a_client_that_does_not_return_leave_dns(servers: StatefulSet, number: signal.Signals, seconds: int) -> None:
    servers.install(3)
    server = servers.pods[0].agent
    servers.client.http("PUT", "/v1/agent/service/register", {"Name": "web", "Address": "192.0.2.1"})
    until(lambda: server.dns("web.service.consul").rr, "the service to be in DNS")
    servers.client.signal(number)
    until(lambda: not server.dns("web.service.consul").rr, "the service to leave DNS", seconds)


@pytest.mark.parametrize("is_restarted", [True, pytest.param(False, marks=pytest.mark.long)])
def test_absent_node_leaves_the_catalog_and_registers_again(servers: StatefulSet, is_restarted: bool) -> None:
    servers.install(1)
    server = servers.pods[0].agent
    servers.client.http("PUT", "/v1/agent/service/register", {"Name": "web", "Address": "192.0.2.1"})
    until(lambda: server.dns("web.service.consul").rr, "the service to be in DNS")
    current_links().cut(servers.client, server)
    if is_restarted:
        servers.client.kill()
    current_back_end().sleep(175)
    assert "node" in list_nodes(server)
    current_back_end().sleep(40)
    assert list_nodes(server) == ["server-0"]
    current_links().heal_all()
    if is_restarted:
        servers.client = servers.create_client().start()
    until(lambda: server.dns("web.service.consul").rr, "the service to return", 15)


@pytest.mark.long
@pytest.mark.parametrize("is_server", [False, True])
def test_absent_node_keeps_its_lock_until_the_session_ends(servers: StatefulSet, is_server: bool) -> None:
    servers.install(4 if is_server else 1)
    agent, observer = servers.pods[3].agent if is_server else servers.client, servers.pods[0].agent
    session = agent.http("PUT", "/v1/session/create", {"TTL": "5m", "NodeChecks": []})["ID"]
    assert agent.http("PUT", f"/v1/kv/lock?acquire={session}", b"")
    agent.kill()
    current_back_end().sleep(240)
    assert observer.http("GET", "/v1/kv/lock")[0].get("Session") == session
    observer.http("PUT", f"/v1/session/destroy/{session}")
    current_back_end().sleep(65)
    assert agent.name not in list_nodes(observer)
