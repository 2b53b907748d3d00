"""Nodes that no member of the gossip pool owns, so that gossip never reports their failure."""

import shutil
from pathlib import Path

import pytest

from tests.framework.agents import SHORT_TIMEOUTS, Agent, Cluster, current_back_end, running
from tests.framework.waiting import until

_NEW_ID = "11111111-1111-4111-8111-111111111111"


@pytest.mark.parametrize("min_quorum", [0, pytest.param(3, marks=pytest.mark.long)], ids=["removed", "kept"])
def test_server_that_misses_a_restart_of_all_is_not_healthy(tmp_path: Path, min_quorum: int) -> None:
    flags = [SHORT_TIMEOUTS, f"-hcl=autopilot {{ min_quorum = {min_quorum} }}"]
    with running(Cluster(tmp_path, 3, flags=flags)) as cluster:
        first, second, _ = cluster.servers

        def list_healthy() -> set[str]:
            return {entry["Node"]["Node"] for entry in first.http("GET", "/v1/health/service/consul?passing")}

        until(lambda: list_healthy() == {"s1", "s2", "s3"}, "three healthy servers")
        cluster.stop()
        first.start()
        second.start()
        assert "s3" in until(list_healthy, "a leader"), "a server has time to follow the others"
        until(lambda: list_healthy() == {"s1", "s2"}, "the failure of s3", 50)


def test_absent_server_fails_in_time_under_a_leader_that_is_elected_again(tmp_path: Path) -> None:
    """A new leader counts its election as contact with all servers."""
    with running(Cluster(tmp_path, 3, flags=[SHORT_TIMEOUTS])) as cluster:
        first, second, _ = cluster.servers
        cluster.stop()
        first.start()
        second.start()
        until(lambda: "leadership acquired" in first.log() + second.log(), "a leader")
        leader, other = (first, second) if "leadership acquired" in first.log() else (second, first)
        # Neither term lasts for the 30 s that s3 gets, but the third one begins after them.
        for server in (leader, other):
            current_back_end().sleep(18)
            server.http("POST", "/v1/operator/raft/transfer-leader")
        until(lambda: leader.http("GET", "/v1/health/node/s3")[0]["Status"] == "critical", "the failure of s3", 40)


def _read_health(agent: Agent, node: str) -> list[str]:
    return [check["Status"] for check in agent.http("GET", f"/v1/health/node/{node}")]


@pytest.mark.parametrize("is_noticed", [True, False], ids=["upgrade", "power cut"])
def test_failed_node_stays_until_its_timeout_although_the_servers_restart(tmp_path: Path, is_noticed: bool) -> None:
    with running(Cluster(tmp_path, 1, clients=1, flags=['-hcl=reconnect_timeout = "100s"'])) as cluster:
        server, client = cluster.agents
        client.http("PUT", "/v1/agent/service/register", {"Name": "web"})
        client.kill()
        if is_noticed:
            until(lambda: _read_health(server, "c1") == ["critical"], "the failure", 60)
        for _ in range(2):
            server.kill()
            server.start().ready()
            current_back_end().sleep(45)
            assert _read_health(server, "c1") == ["critical"]
            assert server.http("GET", "/v1/catalog/service/web")
        until(lambda: not server.http("GET", "/v1/catalog/node/c1"), "the timeout, which the restarts have not extended", 45)


@pytest.mark.parametrize("asked", [0, 1], ids=["agent that has forgotten it", "agent that lists it"])
def test_force_leave_removes_a_node_that_the_servers_do_not_list(tmp_path: Path, asked: int) -> None:
    with running(Cluster(tmp_path, 1, clients=2)) as cluster:
        server, _, failed = cluster.agents
        failed.kill()
        until(lambda: _read_health(server, "c2") == ["critical"], "the failure", 60)
        server.kill()
        server.start().ready()
        until(lambda: "not a member" in server.log() and _read_health(server, "c1") == ["passing"], "the reconciliation", 60)
        assert _read_health(server, "c2") == ["critical"]
        cluster.agents[asked].http("PUT", "/v1/agent/force-leave/C2")
        until(lambda: not server.http("GET", "/v1/catalog/node/c2"), "the removal", 10)


def test_restore_does_not_bring_back_a_node_that_has_left(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1)) as cluster:
        server, client = cluster.agents
        backup = server.exchange("GET", "/v1/snapshot")[2]
        client.kill()
        server.kill()
        server.start().ready()
        server.http("PUT", "/v1/snapshot", backup)
        until(lambda: not server.http("GET", "/v1/catalog/node/c1"), "the removal", 10)


def test_restored_node_of_a_rebuilt_and_failed_agent_is_not_healthy(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1)) as cluster:
        server, client = cluster.agents

        def read_node() -> tuple[str, str]:
            checks, node = server.http("GET", "/v1/health/node/c1"), server.http("GET", "/v1/catalog/node/c1")
            return (node["Node"]["ID"], checks[0]["Status"]) if node and checks else ("", "")

        (old_id, _), backup = read_node(), server.exchange("GET", "/v1/snapshot")[2]
        client.kill()
        until(lambda: read_node() == (old_id, "critical"), "the first failure", 60)
        shutil.rmtree(client.data_dir)
        client.flags += (f"-node-id={_NEW_ID}",)
        client.start()
        until(lambda: read_node() == (_NEW_ID, "passing"), "the new ID", 60)
        client.kill()
        until(lambda: read_node() == (_NEW_ID, "critical"), "the second failure", 60)
        server.http("PUT", "/v1/snapshot", backup)
        until(lambda: read_node() == (old_id, "critical"), "the failure of the restored node", 90)
