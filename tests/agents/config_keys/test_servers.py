"""Keys of servers, autopilot, backups and pods. The tests measure durations, so they use virtual time."""

import json
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.framework.agents import SEEDS, SHORT_TIMEOUTS, Agent, BackEnd, Cluster, run_agent, running
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

SINGLE = ("-server", "-bootstrap")


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def list_servers(agent: Agent) -> dict[str, bool]:
    """Return by name whether each server votes."""
    return {each["Node"]: each["Voter"] for each in agent.http("GET", "/v1/operator/raft/configuration")["Servers"]}


# --- Servers ---


@pytest.mark.effect_of("server", "bootstrap", "session_ttl_min")
def test_single_server_leads_and_accepts_short_sessions(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s1", *SINGLE, '-hcl=session_ttl_min = "2s"') as server:
        assert server.leader() == server.address
        assert server.status_of("PUT", "/v1/session/create", {"TTL": "2s"})[0] == 200
        assert b"Invalid Session TTL" in server.status_of("PUT", "/v1/session/create", {"TTL": "1s"})[2]


@pytest.mark.effect_of("bootstrap_expect")
def test_first_election_waits_for_the_expected_servers(tmp_path: Path, back_end: BackEnd) -> None:
    cluster = Cluster(tmp_path, 2)
    first, second = cluster.servers
    try:
        first.start()
        back_end.sleep(20)
        assert not first.leader()
        second.start()
        until(first.leader, "a leader")
    finally:
        cluster.stop()


@pytest.mark.effect_of("performance.raft_multiplier")
def test_short_timeouts_replace_a_silent_leader_sooner(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 3, flags=[SHORT_TIMEOUTS])) as cluster:
        leader, follower = cluster.leader(), cluster.followers()[0]
        leader.signal(signal.SIGSTOP)
        until(lambda: follower.leader() not in ("", leader.address), "another leader", 4)


@pytest.mark.effect_of("performance.leave_drain_time")
def test_leaving_server_answers_during_the_drain_time(tmp_path: Path, back_end: BackEnd) -> None:
    flag = '-hcl=performance { leave_drain_time = "12s" } leave_on_terminate = true'
    with running(Cluster(tmp_path, 3, flags=[flag])) as cluster:
        leaving = cluster.followers()[0]
        leaving.signal(signal.SIGTERM)
        back_end.sleep(11)
        assert leaving.put("key", b"value")
        assert leaving.wait() == 0


@pytest.mark.effect_of("performance.rpc_hold_timeout")
def test_requests_wait_for_a_leader_as_long_as_configured(tmp_path: Path, back_end: BackEnd) -> None:
    cluster = Cluster(tmp_path, 2, clients=1, flags=['-hcl=performance { rpc_hold_timeout = "20s" }'])
    with running(cluster):
        cluster.leader().kill()
        (server,) = (each for each in cluster.servers if each.process)
        until(lambda: not server.leader(), "the loss of the leader")
        for agent in (server, *cluster.clients):
            for method in ("PUT", "GET"):
                started = back_end.now()
                assert agent.status_of(method, "/v1/kv/key", timeout=60)[0] == 500
                assert 18 <= back_end.now() - started <= 25, (agent.name, method)


@pytest.mark.effect_of("raft_snapshot_interval", "raft_snapshot_threshold")
def test_reload_changes_when_snapshots_are_taken(tmp_path: Path, back_end: BackEnd) -> None:
    def read_snapshot_index() -> int:
        return int(server.http("GET", "/v1/agent/self")["Stats"]["raft"]["last_snapshot_index"])

    file = tmp_path / "snapshots.hcl"
    file.write_text('raft_snapshot_threshold = 5 raft_snapshot_interval = "1h"')
    with run_agent(tmp_path, "s1", *SINGLE, f"-config-file={file}") as server:
        for number in range(10):
            assert server.put(f"key{number}", b"")
        back_end.sleep(45)
        assert read_snapshot_index() == 0
        file.write_text('raft_snapshot_threshold = 5 raft_snapshot_interval = "2s"')
        server.http("PUT", "/v1/agent/reload")
        until(read_snapshot_index, "a snapshot")


# --- Autopilot ---


@pytest.mark.effect_of("autopilot.min_quorum", "autopilot.cleanup_dead_servers")
@pytest.mark.parametrize(("cleanup", "remaining"), [("true", 2), ("false", 3)])
def test_dead_server_is_removed_only_with_cleanup(tmp_path: Path, back_end: BackEnd, cleanup: str, remaining: int) -> None:
    flag = f"-hcl=autopilot {{ min_quorum = 2 cleanup_dead_servers = {cleanup} }}"
    with running(Cluster(tmp_path, 3, flags=[flag])) as cluster:
        cluster.followers()[0].kill()
        back_end.sleep(40)
        assert len(list_servers(cluster.leader())) == remaining


@pytest.mark.effect_of("autopilot.last_contact_threshold", "autopilot.max_trailing_logs")
def test_silent_server_is_healthy_until_it_is_missing_entries(tmp_path: Path, back_end: BackEnd) -> None:
    def read_health() -> Any:
        health = json.loads(leader.status_of("GET", "/v1/operator/autopilot/health")[2])
        (found,) = (each for each in health["Servers"] if each["Name"] == silent.name)
        assert found["SerfStatus"] == "alive"
        return found["Healthy"]

    flag = '-hcl=autopilot { last_contact_threshold = "5m" max_trailing_logs = 20 } gossip_lan { suspicion_mult = 300 }'
    with running(Cluster(tmp_path, 3, flags=[flag])) as cluster:
        leader, silent = cluster.leader(), cluster.followers()[0]
        until(read_health, "a healthy follower")
        silent.signal(signal.SIGSTOP)
        back_end.sleep(5)
        assert read_health()
        for number in range(30):
            assert leader.put(f"key{number}", b"")
        until(lambda: not read_health(), "an unhealthy follower")


@pytest.mark.effect_of("autopilot.server_stabilization_time", "autopilot.redundancy_zone_tag")
def test_stable_servers_of_other_zones_get_a_vote(tmp_path: Path, back_end: BackEnd) -> None:
    flag = '-hcl=autopilot { server_stabilization_time = "25s" redundancy_zone_tag = "rack" }'
    with ExitStack() as agents:
        leader = agents.enter_context(run_agent(tmp_path, "a1", *SINGLE, flag, "-node-meta=rack:a"))
        started = back_end.now()
        for name in ("a2", "b1", "c1"):
            flags = ("-server", flag, f"-node-meta=rack:{name[0]}", f"-retry-join={leader.address}")
            agents.enter_context(run_agent(tmp_path, name, *flags))
        until(lambda: sum(list_servers(leader).values()) > 1, "a second voter", 60)
        assert back_end.now() - started >= 25
        until(lambda: list_servers(leader)["b1"] and list_servers(leader)["c1"], "a voter in each zone")
        assert not list_servers(leader)["a2"]


def test_leader_names_autopilot_keys_that_came_after_the_creation_of_the_cluster(tmp_path: Path) -> None:
    flag = "-hcl=autopilot { max_trailing_logs = 20 }"
    with run_agent(tmp_path, "s1", *SINGLE, flag) as server:
        server.http("PUT", "/v1/operator/autopilot/configuration", {"MaxTrailingLogs": 20, "MinQuorum": 3})
        assert "autopilot set-config" not in server.log()
        server.kill()
        server.flags += ('-hcl=autopilot { redundancy_zone_tag = "rack" }',)
        server.start().ready()
        (line,) = until(lambda: [each for each in server.log().splitlines() if "autopilot set-config" in each], "the warning")
        assert line.endswith("keys=autopilot.redundancy_zone_tag")


# --- Backups and pods ---


@pytest.mark.effect_of("backup.directory", "backup.interval", "backup.retain")
def test_newest_backups_remain(tmp_path: Path) -> None:
    directory = tmp_path / "backups"
    with run_agent(tmp_path, "s1", *SINGLE, f'-hcl=backup {{ directory = "{directory}" interval = "5s" retain = 2 }}') as server:
        until(lambda: server.log().count("backup saved") >= 4, "four backups")
        until(lambda: len(list(directory.glob("*.snap"))) == 2, "two files", 3)


@pytest.mark.effect_of("pod.stop_timeout")
def test_needed_server_delays_its_stop_for_the_configured_time(tmp_path: Path, back_end: BackEnd) -> None:
    with running(Cluster(tmp_path, 2, flags=['-hcl=pod { probe_port = 8510 stop_timeout = "15s" }'])) as cluster:
        started, needed = back_end.now(), cluster.followers()[0]
        needed.signal(signal.SIGTERM)
        needed.wait()
        assert 15 <= back_end.now() - started < 25
