"""Consul's key metrics, in the situations for which operators have alert rules."""

from functools import partial
from pathlib import Path

import pytest

from tests.framework.agents import Agent, Cluster, run_agent, running
from tests.framework.certificates import Ca
from tests.framework.operations.acls import MANAGEMENT, call
from tests.framework.operations.metrics import METRICS, scrape
from tests.framework.operations.tls import SERVER_NAME, create_auto_encrypt_agents, files
from tests.framework.plugins.tiers import split_cases
from tests.framework.waiting import until

DAY_SECONDS = 86400
TIMEOUTS = "-hcl=performance { raft_multiplier = 2 }"
ACL = f'-hcl=acl {{ enabled = true tokens {{ initial_management = "{MANAGEMENT}" }} }}'


def read(agent: Agent) -> dict[str, float]:
    """Return the Prometheus series by their names with labels, without the prefix."""
    lines = (line.rsplit(" ", 1) for line in scrape(agent).splitlines() if line.startswith("consul_"))
    return {name.removeprefix("consul_"): float(value) for name, value in lines}


def read_autopilot(agent: Agent) -> list[float]:
    return [value for name, value in read(agent).items() if name.startswith("autopilot_")]


def has_certificate_days(agent: Agent, days: int) -> bool:
    return round(read(agent).get("agent_tls_cert_expiry", 0) / DAY_SECONDS) == days


@pytest.mark.parametrize("role", split_cases(short=["leader"], long=["follower"]))
def test_last_server_reports_lost_quorum_until_it_returns(tmp_path: Path, role: str) -> None:
    with running(Cluster(tmp_path, 3, flags=[METRICS, TIMEOUTS])) as cluster:
        until(lambda: read_autopilot(cluster.leader()) == [1, 1], "a healthy cluster")
        survivor = cluster.leader() if role == "leader" else cluster.followers()[0]
        others = [server for server in cluster.servers if server is not survivor]
        for server in others:
            server.kill()
        until(lambda: read_autopilot(survivor) == [0, 0], "the gauges to show the outage")
        elections = read(survivor)["raft_state_candidate"]
        until(lambda: read(survivor)["raft_state_candidate"] >= elections + 2, "repeated elections")
        for server in others:
            server.start()
        until(lambda: sorted(map(read_autopilot, cluster.servers)) == [[], [], [1, 1]], "the gauges to show the recovery")


def test_last_contact_grows_while_a_follower_is_down(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 3, flags=[METRICS, TIMEOUTS])) as cluster:
        cluster.followers()[0].kill()
        until(lambda: read(cluster.leader())['raft_leader_lastContact{quantile="0.9"}'] > 2000, "the last contact to grow")


def test_certificate_expiry_follows_the_renewed_leaf(tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    intermediate = Ca(tmp_path, "intermediate", ca)
    settings = files(ca, intermediate.issue("agent", SERVER_NAME, days=2))
    with run_agent(tmp_path, "s", "-server", "-bootstrap", METRICS, f"-hcl={settings}") as server:
        until(partial(has_certificate_days, server, 2), "the first certificate's expiry")
        intermediate.issue("agent", SERVER_NAME, days=90)
        until(partial(has_certificate_days, server, 90), "the renewed certificate's expiry")


def test_certificate_expiry_covers_auto_encrypt(tmp_path: Path) -> None:
    server, client = create_auto_encrypt_agents(tmp_path)
    client.flags += (METRICS,)
    try:
        server.start().ready()
        client.start().ready()
        until(partial(has_certificate_days, client, 3), "the issued certificate's expiry")
    finally:
        client.kill()
        server.kill()


def test_agents_report_only_gauges_that_they_measure(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1, flags=[METRICS, "-hcl=connect { enabled = false }"])) as cluster:
        server, client = map(read, cluster.agents)
    unmeasured = ("agent_tls_", "mesh_active_", "raft_fsm_lastRestoreDuration")
    assert [name for name in server | client if name.startswith(unmeasured)] == []
    assert [name for name in client if name.startswith(("autopilot_", "members_", "state_", "raft_peers"))] == []
    assert server["raft_peers"] == server['members_servers{datacenter="dc1"}'] == server["raft_state_candidate"] == 1


def test_servers_and_clients_count_rpcs_and_token_lookups(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1, flags=[METRICS, ACL])) as cluster:
        for agent in cluster.agents:
            before = read(agent)
            for number in range(5):
                assert call(agent, "PUT", f"kv/{number}", 1)[0] == 200
                assert call(agent, "GET", f"kv/{number}")[0] == 200
                assert call(agent, "GET", f"catalog/service/web{number}")[0] == 200
            after = read(agent)
            assert after["client_rpc"] >= before["client_rpc"] + 15
            assert after["acl_ResolveToken_count"] > before["acl_ResolveToken_count"]


@pytest.mark.processes("memory")
def test_gc_pause_includes_young_collections(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s", "-dev", METRICS) as agent:
        assert read(agent)["runtime_total_gc_pause_ns"] > 0
