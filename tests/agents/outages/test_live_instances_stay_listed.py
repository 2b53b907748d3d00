"""Live instances stay in the answers if gossip fails while RPC works, and when a cut between servers and clients is repaired."""

import json
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.framework.agents import SEEDS, SERF_PORT, SERVER_PORT, Agent, BackEnd, Cluster, current_back_end, run_agent, running
from tests.framework.plugins.tiers import split_cases
from tests.framework.virtual.agents import current_links, run_virtual_agents
from tests.framework.waiting import until
from tests.framework.workloads.outage_observers import Applications

FLAGS = (
    '-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "root" agent = "root" default = "root" } }',
    '-hcl=dns_config { serve_stale_for = "1h" }',
)
WEB = "/v1/health/service/web?passing"


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests need faults of links."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


@contextmanager
def run_applications(directory: Path, servers: int) -> Iterator[tuple[Cluster, Applications]]:
    with running(Cluster(directory, servers, clients=3, flags=FLAGS)) as cluster:
        for server in cluster.servers:
            server.http("PUT", "/v1/agent/service/register", {"Name": "backup"})
        applications = Applications(cluster.clients)
        applications.instances["backup"] = cluster.servers
        current_back_end().sleep(5)
        applications.observe(1)
        yield cluster, applications


def list_nodes(observer: Agent, path: str = WEB) -> set[str]:
    return {each["Node"]["Node"] for each in observer.http("GET", path)}


@pytest.mark.parametrize("direction", split_cases(short=["both"], long=["in"], exhaustive=["out", "rejected"]))
@pytest.mark.parametrize("where", split_cases(short=["all servers"], long=["only server", "leader", "follower", "clients"]))
def test_blocked_gossip_port_removes_no_instance_or_lock(tmp_path: Path, where: str, direction: str) -> None:
    with run_applications(tmp_path, 1 if where == "only server" else 3) as (cluster, applications):
        blocked = {"leader": [cluster.leader()], "follower": cluster.followers()[:1]}.get(where, cluster.servers)
        others = cluster.clients if where == "clients" else cluster.agents
        if direction == "rejected":
            current_links().cut(others, blocked, both_ways=False, port=SERF_PORT)
        else:
            ends = (blocked, others) if direction == "out" else (others, blocked)
            current_links().silence(*ends, both_ways=direction == "both", port=SERF_PORT)
        applications.observe(80)
        assert applications.has_lock()
        current_links().heal_all()
        applications.observe(15)


def test_only_client_reports_to_the_leader_before_gossip_fails_it(tmp_path: Path, back_end: BackEnd) -> None:
    with running(Cluster(tmp_path, 3, clients=1)) as cluster:
        # The outcome depends on the order and the phase of the probes, so each block starts at a different point.
        for _ in range(5):
            back_end.sleep(45.37)
            current_links().silence(cluster.servers, cluster.clients, port=SERF_PORT)
            back_end.sleep(12)
            current_links().heal_all()
        assert [server.name for server in cluster.servers if "marking health critical" in server.log()] == []


def test_new_leader_without_gossip_fails_only_dead_machines(tmp_path: Path, back_end: BackEnd) -> None:
    with run_applications(tmp_path, 3) as (cluster, applications):
        current_links().silence(cluster.servers, cluster.agents, port=SERF_PORT)
        for _ in range(5):
            back_end.sleep(15)
            applications.observe(1)
        applications.instances["backup"] = cluster.followers()
        cluster.leader().kill()
        applications.observe(20)
        assert len(list_nodes(cluster.clients[0], "/v1/health/service/backup?passing")) == 2
        cluster.clients[2].kill()
        back_end.sleep(4.1)
        assert list_nodes(cluster.clients[0]) == {"c1", "c2"}


def test_report_needs_a_token_that_may_write_the_node(tmp_path: Path, back_end: BackEnd) -> None:
    with run_applications(tmp_path, 1) as (cluster, _):
        (server,) = cluster.servers
        token = server.http("PUT", "/v1/acl/token", {"NodeIdentities": [{"NodeName": "c1", "Datacenter": "dc1"}]})["SecretID"]
        for client in cluster.clients:
            client.http("PUT", "/v1/agent/token/agent", {"Token": token})
        current_links().silence(server, cluster.clients, port=SERF_PORT)
        back_end.sleep(80)
        assert list_nodes(server) == {"c1"}


def test_nodes_stay_after_the_server_restarts_without_gossip(tmp_path: Path, back_end: BackEnd) -> None:
    with run_applications(tmp_path, 1) as (cluster, _):
        (server,) = cluster.servers
        current_links().silence(server, cluster.clients, port=SERF_PORT)
        server.kill()
        server.start()
        back_end.sleep(70)
        assert len(list_nodes(cluster.clients[0])) == 3
        cluster.clients[2].kill()
        back_end.sleep(4.1)
        assert list_nodes(cluster.clients[0]) == {"c1", "c2"}


@pytest.mark.parametrize("seconds", split_cases(short=[70], long=[7, 12, 25]))
@pytest.mark.parametrize("fault", split_cases(short=["silence"], long=["cut", "only RPC is repaired"]))
def test_repaired_cut_gives_no_incomplete_answer(tmp_path: Path, back_end: BackEnd, fault: str, seconds: int) -> None:
    with run_applications(tmp_path, 3) as (cluster, _):
        client = cluster.clients[0]
        client.http("POST", "/v1/query", {"Name": "web", "Service": {"Service": "web"}})
        back_end.sleep(1)
        paths = [WEB, f"{WEB}&stale", f"{WEB}&index=1", "/v1/query/web/execute"]

        def check_answers() -> None:
            assert len(list_nodes(client, f"{WEB}&cached")) == 3
            for name in ("web.service.consul", "web.query.consul"):
                assert len(client.dns(name).rr) == 3, name
            for path in paths:
                with suppress(TimeoutError):
                    status, _, body = client.status_of("GET", path, timeout=0.1)
                    if status == 200:
                        assert len(json.loads(body)["Nodes"] if "query" in path else json.loads(body)) == 3, path

        check_answers()
        links = current_links()
        (links.cut if fault == "cut" else links.silence)(cluster.servers, cluster.clients)
        end = back_end.now() + seconds
        for _ in range(10):
            # A view still answers in the first seconds, which is no sign of a repair.
            with suppress(TimeoutError):
                client.status_of("GET", f"{WEB}&stale", timeout=0.1)
            back_end.sleep(0.3)
        back_end.sleep(end - back_end.now())
        links.heal(cluster.servers, cluster.clients, port=SERVER_PORT if fault == "only RPC is repaired" else None)
        end = back_end.now() + 20
        while back_end.now() < end:
            check_answers()
            back_end.sleep(0.3)
        assert [client.status_of("GET", path)[0] for path in paths] == [200] * len(paths)


@pytest.mark.parametrize("server", split_cases(short=["follower"], long=["none", "leader"]))
def test_lost_zone_leaves_the_answers_without_delay(tmp_path: Path, back_end: BackEnd, server: str) -> None:
    with run_applications(tmp_path, 3) as (cluster, _):
        zone = [cluster.clients[2], *{"leader": [cluster.leader()], "follower": cluster.followers()[:1], "none": []}[server]]
        rest = [each for each in cluster.agents if each not in zone]
        names = {each.name for each in zone}
        current_links().silence(zone, rest)

        def is_detected(observer: Agent) -> bool:
            failed = {each["Name"] for each in observer.http("GET", "/v1/agent/members") if each["Status"] == 4}
            return failed == names and observer.http("GET", "/v1/status/leader").startswith(f"{observer.address}:")

        until(lambda: any(is_detected(each) for each in rest if each in cluster.servers), "the leader to see the failures", 60)
        back_end.sleep(0.7)
        assert {each["Node"] for each in rest[0].http("GET", "/v1/health/state/critical")} == names
        assert len(cluster.clients[0].dns("web.service.consul").rr) == 2


def test_replaced_servers_do_not_count_as_a_cut(tmp_path: Path, back_end: BackEnd) -> None:
    with running(Cluster(tmp_path, 3, clients=2)) as cluster:
        client, other = cluster.clients
        for agent in cluster.clients:
            agent.http("PUT", "/v1/agent/service/register", {"Name": "web"})
        for server in cluster.servers:
            server.kill()
        back_end.sleep(30)
        with run_agent(tmp_path, "new", "-server", "-bootstrap", f"-retry-join={client.address}") as server:
            until(lambda: list_nodes(server) == {"c1", "c2"}, "the sync", 120)
            back_end.sleep(30)
            other.kill()
            until(lambda: list_nodes(server) == {"c1"}, "the failure", 60)
            assert list_nodes(client) == {"c1"}


def test_clients_that_restart_during_a_cut_keep_their_answers(tmp_path: Path, back_end: BackEnd) -> None:
    with run_applications(tmp_path, 1) as (cluster, _):
        for client in cluster.clients:
            # Only a reported result survives a crash.
            client.http("PUT", "/v1/agent/check/pass/service:web")
        current_links().silence(cluster.servers, cluster.clients)
        back_end.sleep(40)
        for client in cluster.clients:
            client.kill()
        for client in cluster.clients:
            client.start()
            back_end.sleep(3)
        back_end.sleep(10)
        for repaired in cluster.clients:
            current_links().heal(cluster.servers, repaired)
            for _ in range(15):
                assert len(cluster.clients[0].dns("web.service.consul").rr) == 3
                back_end.sleep(0.2)
        until(lambda: len(list_nodes(cluster.clients[0])) == 3, "all nodes to return")
