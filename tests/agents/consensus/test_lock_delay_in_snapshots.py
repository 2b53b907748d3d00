"""A snapshot carries the running lock-delays, for a server that restarts from it or receives it."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import SEEDS, Agent, BackEnd, Cluster, running
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

FLAGS = ['-hcl=raft_snapshot_threshold = 5 raft_snapshot_interval = "1s" raft_trailing_logs = 1']
KEYS = ("lock", "long" * 100)


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests measure time."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def acquire(agent: Agent, session: str) -> list[bool]:
    return [agent.http("PUT", f"/v1/kv/{key}?acquire={session}", b"") for key in KEYS]


def create_session(agent: Agent) -> str:
    return agent.http("PUT", "/v1/session/create", {"LockDelay": "60s", "Checks": []})["ID"]


def start_delays(leader: Agent) -> None:
    holder = create_session(leader)
    assert acquire(leader, holder) == [True, True]
    leader.http("PUT", f"/v1/session/destroy/{holder}")


def take_snapshot(server: Agent) -> None:
    def read_stats() -> dict[str, str]:
        return server.http("GET", "/v1/agent/self")["Stats"]["raft"]

    index = int(read_stats()["applied_index"])
    until(lambda: server.put("other", b"") and int(read_stats()["last_snapshot_index"]) > index, "a snapshot")


@pytest.mark.parametrize("age", [0, 30, 61])
def test_restart_from_a_snapshot_keeps_the_rest_of_a_delay(tmp_path: Path, back_end: BackEnd, age: int) -> None:
    with running(Cluster(tmp_path, 1, flags=FLAGS)) as cluster:
        server = cluster.leader()
        start_delays(server)
        ends_at = back_end.now() + 60
        back_end.sleep(age)
        take_snapshot(server)
        server.kill()
        server.start().ready()
        session = create_session(server)
        if age < 60:
            back_end.sleep(ends_at - 1 - back_end.now())
            assert acquire(server, session) == [False, False]
            back_end.sleep(10)
        assert acquire(server, session) == [True, True]


def test_server_that_receives_a_snapshot_gets_the_delays(tmp_path: Path, back_end: BackEnd) -> None:
    with running(Cluster(tmp_path, 3, flags=FLAGS)) as cluster:
        leader, follower = cluster.leader(), cluster.followers()[0]
        node_id = follower.http("GET", "/v1/agent/self")["Config"]["NodeID"]
        follower.kill()
        start_delays(leader)
        back_end.sleep(15)
        for _ in range(3):
            take_snapshot(leader)
        follower.start().ready()
        until(lambda: "loading snapshot" in follower.log(), "the snapshot")
        until(lambda: leader.status_of("POST", f"/v1/operator/raft/transfer-leader?id={node_id}")[0] == 200, "the transfer")
        assert cluster.leader() is follower
        session = create_session(follower)
        assert acquire(follower, session) == [False, False]
        back_end.sleep(60)
        assert acquire(follower, session) == [True, True]
