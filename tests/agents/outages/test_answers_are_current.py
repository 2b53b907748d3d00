"""While an agent can reach a leader, its answers are current, and an instance that no other agent can reach leaves them."""

import asyncio
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.local.checks.ports import TcpProbe
from discovery.local.checks.result import Result, critical, passing
from tests.agents.outages.lookups import observe, register, resolve, run_cluster, wait_for
from tests.framework.agents import SEEDS, SERF_PORT, SERVER_PORT, Agent, BackEnd, Cluster, current_back_end
from tests.framework.plugins.tiers import split_cases
from tests.framework.virtual.agents import current_links, run_virtual_agents
from tests.framework.waiting import until

FOREVER = {"TTL": "100h", "Status": "passing"}


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests need faults of links."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def has_failed(observer: Agent, agent: Agent) -> bool:
    checks = observer.http("GET", f"/v1/health/node/{agent.name}")
    return not any(each["CheckID"] == "serfHealth" and each["Status"] == "passing" for each in checks)


# --- Results from before a failure -------------------------------------------------------------------------------------


@pytest.mark.parametrize("case", ["pause", "deferred output", "force-leave", "slow restart", "slow restart, force-leave"])
def test_replaced_primary_does_not_return(tmp_path: Path, back_end: BackEnd, case: str) -> None:
    with run_cluster(tmp_path, '-hcl=check_update_interval = "20s"') as cluster:
        observer, old, new = cluster.clients
        register(old, "primary", {"TTL": "30s"})
        old.http("PUT", "/v1/agent/check/pass/service:primary")
        wait_for(observer, "primary", old)
        if case == "deferred output":
            old.http("PUT", "/v1/agent/check/pass/service:primary?note=later")
        old.signal(signal.SIGUSR2 if "restart" in case else signal.SIGSTOP)
        back_end.sleep(45)
        assert has_failed(observer, old)
        if "force-leave" in case:
            observer.http("PUT", f"/v1/agent/force-leave/{old.name}{'?prune' * ('restart' in case)}")
        register(new, "primary", FOREVER)
        wait_for(observer, "primary", new)
        back_end.sleep(2)
        if "restart" in case:
            old.wait()
            old.start()
        else:
            old.signal(signal.SIGCONT)
        observe(observer, "primary", new, seconds=35)
        assert not has_failed(observer, old)
        old.http("PUT", "/v1/agent/check/pass/service:primary")
        wait_for(observer, "primary", old, new, timeout=1)


def test_ttl_that_outlasts_a_failure_ends_on_time(tmp_path: Path, back_end: BackEnd) -> None:
    with run_cluster(tmp_path) as cluster:
        observer, paused, _ = cluster.clients
        register(paused, "web", {"TTL": "60s", "Status": "passing"})
        due = back_end.now() + 60
        paused.signal(signal.SIGSTOP)
        back_end.sleep(30)
        assert has_failed(observer, paused)
        paused.signal(signal.SIGCONT)
        wait_for(observer, "web", paused, timeout=10)
        observe(observer, "web", paused, seconds=due - 1 - back_end.now())
        wait_for(observer, "web", timeout=2)


@pytest.mark.parametrize("case", ["survives", "dies", "dies, with a threshold", "dies, force-leave"])
def test_node_returns_only_with_results_from_after_its_pause(
    tmp_path: Path, back_end: BackEnd, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    result = passing("")
    survives = case == "survives"

    async def run_slowly(_: TcpProbe) -> Result:
        found = result
        await asyncio.sleep(8)
        return found

    monkeypatch.setattr(TcpProbe, "run", run_slowly)
    with run_cluster(tmp_path) as cluster:
        observer, paused, _ = cluster.clients
        register(paused, "web", {"TCP": "127.0.0.1:1", "Interval": "10s", "FailuresBeforeCritical": 2 * ("threshold" in case)})
        register(paused, "db")
        wait_for(observer, "web", paused)
        paused.signal(signal.SIGSTOP)
        back_end.sleep(45)
        if "force-leave" in case:
            observer.http("PUT", f"/v1/agent/force-leave/{paused.name}")
            back_end.sleep(5)
        result = result if survives else critical("")
        paused.signal(signal.SIGCONT)
        if survives:
            wait_for(observer, "db", paused, timeout=5)
            wait_for(observer, "web", paused, timeout=20)
        else:
            observe(observer, "web", seconds=35)
        assert not has_failed(observer, paused)


# --- Liveness reports --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("direction", split_cases(short=["in"], long=["rejected", "both", "out"]))
@pytest.mark.parametrize("clients", split_cases(short=[3], long=[12]))
def test_client_with_only_rpc_fails_and_stays_failed(tmp_path: Path, back_end: BackEnd, direction: str, clients: int) -> None:
    with run_cluster(tmp_path, servers=3, clients=clients) as cluster:
        observer, isolated = cluster.clients[:2]
        register(observer, "web", FOREVER)
        register(isolated, "web", FOREVER)
        session = isolated.http("PUT", "/v1/session/create")["ID"]
        wait_for(isolated, "web", observer, isolated)
        ends = (isolated, cluster.agents) if direction == "out" else (cluster.agents, isolated)
        block = current_links().cut if direction == "rejected" else current_links().silence
        block(*ends, both_ways=direction == "both", port=SERF_PORT)
        wait_for(observer, "web", observer, timeout=15)
        assert not observer.http("GET", f"/v1/session/info/{session}")
        observe(observer, "web", observer, seconds=130)
        assert resolve(isolated, "web") == {observer.address}
        current_links().heal_all()
        wait_for(observer, "web", observer, isolated, timeout=45)


@pytest.mark.parametrize("restarted", ["isolated", "other"])
def test_isolated_client_stays_failed_during_a_restart(tmp_path: Path, restarted: str) -> None:
    with run_cluster(tmp_path) as cluster:
        observer, isolated, other = cluster.clients
        register(isolated, "web")
        current_links().silence(cluster.agents, isolated, both_ways=False, port=SERF_PORT)
        wait_for(observer, "web", timeout=15)
        observe(observer, "web", seconds=5)
        (isolated if restarted == "isolated" else other).signal(signal.SIGUSR2)
        observe(observer, "web", seconds=25)


def test_dead_clients_do_not_make_the_last_reporter_isolated(tmp_path: Path, back_end: BackEnd) -> None:
    with run_cluster(tmp_path) as cluster:
        survivor, *others = cluster.clients
        register(survivor, "web")
        for _ in range(5):
            current_links().silence(cluster.servers, cluster.clients, port=SERF_PORT)
            back_end.sleep(1)
            for agent in others:
                agent.kill()
            back_end.sleep(60)
            current_links().heal_all()
            back_end.sleep(35)
            for agent in others:
                agent.start().ready()
            back_end.sleep(10.37)
        assert f"marking health critical: member={survivor.name}" not in cluster.servers[0].log()
        assert f"marking health critical: member={others[0].name}" in cluster.servers[0].log()


def test_clients_report_to_servers_that_answer_only_over_tcp(tmp_path: Path, back_end: BackEnd) -> None:
    with run_cluster(tmp_path, servers=3) as cluster:
        current_links().cut(cluster.servers, cluster.clients, both_ways=False, port=SERF_PORT)
        back_end.sleep(70)
        assert [server.name for server in cluster.servers if "marking health critical" in server.log()] == []


def test_follower_that_cannot_reply_reports_its_true_age(tmp_path: Path, back_end: BackEnd) -> None:
    with run_cluster(tmp_path, servers=3, clients=0) as cluster:
        follower = cluster.followers()[0]
        current_links().cut(follower, cluster.servers, both_ways=False, port=SERVER_PORT)
        back_end.sleep(20)
        assert int(follower.status_of("GET", "/v1/catalog/nodes?stale")[1]["X-Consul-Lastcontact"]) > 19_000
        current_links().heal_all()
        until(lambda: int(follower.status_of("GET", "/v1/catalog/nodes?stale")[1]["X-Consul-Lastcontact"]) < 1000, "contact")


@pytest.mark.parametrize(("clients", "blocked"), [(2, 1), pytest.param(5, 2, marks=pytest.mark.long)])
def test_reporters_that_are_not_isolated_stay(tmp_path: Path, clients: int, blocked: int) -> None:
    with run_cluster(tmp_path, clients=clients) as cluster:
        observer, reporters = cluster.clients[-1], cluster.clients[:blocked]
        for agent in reporters:
            register(agent, "web", FOREVER)
        current_links().silence(reporters, cluster.agents, port=SERF_PORT)
        observe(observer, "web", *reporters, seconds=70)
        current_links().heal_all()
        observe(observer, "web", *reporters, seconds=70)


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "where", split_cases(long=["between zones"], exhaustive=["leader", "all servers", "within a zone"], short=[])
)
def test_blocked_gossip_in_a_large_pool_fails_no_node(tmp_path: Path, back_end: BackEnd, where: str) -> None:
    with run_cluster(tmp_path, "-log-level=info", servers=3, clients=97) as cluster:
        back_end.sleep(20)
        zone = [cluster.followers()[0], *cluster.clients[:32]]
        blocked = {"leader": [cluster.leader()], "all servers": cluster.servers}.get(where, zone)
        others = [each for each in cluster.agents if where != "between zones" or each not in zone]
        current_links().silence(blocked, others, port=SERF_PORT)
        back_end.sleep(90)
        current_links().heal_all()
        back_end.sleep(90)
        assert [server.name for server in cluster.servers if "marking health critical" in server.log()] == []


# --- Starts ------------------------------------------------------------------------------------------------------------


def move_after_one_lookup(cluster: Cluster, name: str, observer: Agent) -> None:
    old, new = cluster.clients[1:3]
    register(old, name)
    current_back_end().sleep(1)
    assert resolve(observer, name) == {old.address}
    old.http("PUT", f"/v1/agent/service/deregister/{name}")
    register(new, name)


@pytest.mark.parametrize("role", ["client", "server"])
def test_starting_agent_waits_for_the_servers(tmp_path: Path, role: str) -> None:
    with run_cluster(tmp_path, servers=3) as cluster:
        observer, new = cluster.clients[0] if role == "client" else cluster.followers()[0], cluster.clients[2]
        move_after_one_lookup(cluster, "db", observer)
        observer.signal(signal.SIGUSR2)
        observer.wait()
        current_links().delay(observer, cluster.agents, 0.05)
        observer.start()
        until(lambda: observer.status_of("GET", "/"), "the listeners")
        assert resolve(observer, "db") == {new.address}


def test_starting_agent_without_servers_answers_before_a_resolver_gives_up(tmp_path: Path, back_end: BackEnd) -> None:
    with run_cluster(tmp_path) as cluster:
        observer, old, _ = cluster.clients
        move_after_one_lookup(cluster, "db", observer)
        observer.signal(signal.SIGUSR2)
        observer.wait()
        current_links().silence(observer, cluster.agents)
        observer.start()
        until(lambda: observer.status_of("GET", "/"), "the listeners")
        for limit in (1.9, 1.9, 0.1):
            started = back_end.now()
            assert resolve(observer, "db") == {old.address}
            assert back_end.now() - started < limit


def test_late_network_does_not_make_an_old_failure_new(tmp_path: Path, back_end: BackEnd) -> None:
    with run_cluster(tmp_path, clients=4) as cluster:
        observer, _, new, dead = cluster.clients
        move_after_one_lookup(cluster, "db", observer)
        for agent in (new, dead):
            register(agent, "web")
        dead.kill()
        until(lambda: has_failed(new, dead), "the failure")
        observer.signal(signal.SIGUSR2)
        observer.wait()
        current_links().cut(observer, cluster.agents)
        observer.start()
        back_end.sleep(8)
        current_links().heal_all()
        until(lambda: observer.status_of("PUT", "/v1/kv/key", b"")[0] == 200, "a write")
        for path in ("web?passing", "web?filter=Service.Port==0"):
            assert observer.status_of("GET", f"/v1/health/service/{path}")[0] == 200
        assert resolve(observer, "db") == {new.address}


@pytest.mark.parametrize("how", split_cases(short=[signal.SIGUSR2], long=[signal.SIGTERM]))
def test_agent_that_starts_during_a_cut_waits_for_the_other_nodes(tmp_path: Path, back_end: BackEnd, how: signal.Signals) -> None:
    with run_cluster(tmp_path) as cluster:
        observer, other, _ = cluster.clients
        register(other, "db", FOREVER)
        wait_for(observer, "db", other)
        observer.signal(how)
        observer.wait()
        current_links().cut(cluster.clients, cluster.agents)
        observer.start()
        back_end.sleep(50)
        current_links().heal(observer, cluster.servers)
        until(lambda: observer.status_of("PUT", "/v1/kv/key", b"")[0] == 200, "a write")
        observe(observer, "db", other, seconds=5)
        wait_for(observer, "db", timeout=15)


def test_error_about_one_service_leaves_other_names_current(tmp_path: Path, back_end: BackEnd) -> None:
    with run_cluster(tmp_path, clients=4) as cluster:
        observer, _, new, dead = cluster.clients
        move_after_one_lookup(cluster, "db", observer)
        register(dead, "web")
        wait_for(observer, "web", dead)
        current_links().cut(observer, cluster.agents)
        dead.kill()
        back_end.sleep(20)
        current_links().heal_all()
        until(lambda: b"not synced yet" in observer.status_of("GET", "/v1/health/service/web")[2], "the reconnection")
        assert resolve(observer, "web") == {dead.address}
        assert resolve(observer, "db") == {new.address}


def test_clients_sync_after_a_restart_that_gossip_misses(tmp_path: Path, back_end: BackEnd) -> None:
    with run_cluster(tmp_path) as cluster:
        (server,), (observer, old, new) = cluster.servers, cluster.clients
        register(old, "db")
        back_end.sleep(5)
        server.signal(signal.SIGSTOP)
        shutil.copytree(server.data_dir, tmp_path / "image")
        server.signal(signal.SIGCONT)
        old.http("PUT", "/v1/agent/service/deregister/db")
        register(new, "db")
        server.kill()
        shutil.rmtree(server.data_dir)
        (tmp_path / "image").rename(server.data_dir)
        server.start().ready()
        wait_for(observer, "db", new, timeout=8)
