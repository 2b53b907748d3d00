"""Periods in which no check result could reach the catalog are gaps. An interruption of the recorder alone is not."""

import signal
from datetime import datetime
from pathlib import Path

import pytest

from tests.features.history.helpers import HISTORY
from tests.framework.agents import SHORT_TIMEOUTS, Agent, Cluster, run_agent, running, time_of_day
from tests.framework.faults.nemesis import KEEP_FAILED_SERVERS
from tests.framework.waiting import until

FLAGS = [SHORT_TIMEOUTS, KEEP_FAILED_SERVERS, HISTORY]


def read_gaps(agent: Agent) -> list[tuple[float, float, str, list[str]]]:
    return [
        (*(datetime.fromisoformat(row[name]).timestamp() for name in ("StartTime", "EndTime")), row["Reason"], row["Tables"])
        for row in agent.http("GET", "/v1/history/gaps")["Rows"]
    ]


def wait_until_recorded(writer: Agent, recorders: list[Agent], node: str) -> None:
    until(lambda: writer.http("PUT", "/v1/catalog/register", {"Node": node, "Address": "192.0.2.1"}), "a leader")
    for agent in recorders:

        def has_row(agent: Agent = agent) -> bool:
            page = agent.http("GET", f"/v1/history/catalog?node={node}&agent={agent.name}")
            return bool(page["Rows"]) and "StoppedSeconds" not in page

        until(has_row, f"{agent.name} to record {node}")


def expect_gap(agent: Agent, began: float, ended: float) -> None:
    ((start, end, reason, tables),) = until(lambda: read_gaps(agent), f"the gap of {agent.name}")
    assert (reason, tables) == ("no_servers", ["checks", "catalog"])
    assert began - 35 <= start <= began
    assert ended <= end <= time_of_day()


@pytest.mark.parametrize(("fault", "count"), [("kill", 2), ("kill", 3), ("pause", 3)])
def test_period_without_a_leader_is_a_gap_on_every_recorder(tmp_path: Path, back_end, fault, count) -> None:
    with running(Cluster(tmp_path, 3, clients=1, flags=FLAGS)) as cluster:
        leader = cluster.leader()
        servers = [*cluster.followers(), leader]
        wait_until_recorded(leader, cluster.agents, "before")
        for server in servers[:count]:
            server.kill() if fault == "kill" else server.signal(signal.SIGSTOP)
        began = time_of_day()
        back_end.sleep(25)
        if count == 2:
            assert until(lambda: leader.http("GET", "/v1/history/checks").get("StoppedSeconds"), "the open gap") >= 20
            assert [gap[2] for gap in read_gaps(leader)] == ["no_servers"]
        ended = time_of_day()
        for server in servers[:count]:
            server.start() if fault == "kill" else server.signal(signal.SIGCONT)
        wait_until_recorded(leader, cluster.agents, "after")
        for agent in cluster.agents:
            expect_gap(agent, began, ended)


def test_pause_of_the_only_server_is_a_gap(tmp_path: Path, back_end) -> None:
    with run_agent(tmp_path, "server", "-server", "-bootstrap", HISTORY) as server:
        wait_until_recorded(server, [server], "before")
        server.signal(signal.SIGSTOP)
        began = time_of_day()
        back_end.sleep(15)
        ended = time_of_day()
        server.signal(signal.SIGCONT)
        expect_gap(server, began, ended)


def test_restarts_of_one_agent_at_a_time_are_no_gap(tmp_path: Path, back_end) -> None:
    with running(Cluster(tmp_path, 3, clients=1, flags=FLAGS)) as cluster:
        wait_until_recorded(cluster.leader(), cluster.agents, "before")
        for agent in (*cluster.clients, *cluster.followers(), cluster.leader()):
            agent.kill()
            back_end.sleep(12)
            agent.start().ready()
            wait_until_recorded(agent, cluster.agents, f"after-{agent.name}")
        back_end.sleep(25)
        assert [read_gaps(agent) for agent in cluster.agents] == [[]] * 4
