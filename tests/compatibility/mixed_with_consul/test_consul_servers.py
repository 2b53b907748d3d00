"""Our servers on the data directory of a real Consul server, and in its gossip pool."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import Agent
from tests.framework.consul import ConsulAgent, run_agent, statuses
from tests.framework.installed_programs import needs
from tests.framework.waiting import until

pytestmark = needs("consul")

ADVICE = '"discovery migrate consul", see docs/start/migrate-from-consul.md'


@pytest.fixture(scope="module")
def consul(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with run_agent(ConsulAgent(tmp_path_factory.mktemp("consul"), "real", "-server", "-bootstrap-expect=1")) as agent:
        yield agent


def run_until_exit(agent: Agent) -> int:
    try:
        return agent.start().wait(60)
    finally:
        agent.kill()


def list_peers(agent: Agent) -> list[str]:
    return [server["Node"] for server in agent.http("GET", "/v1/operator/raft/configuration")["Servers"]]


@pytest.mark.parametrize("bolt_file", ["raft/raft.db", "raft/wal/wal-meta.db"])
def test_consul_data_dir_is_refused_and_unchanged(consul: Agent, tmp_path: Path, bolt_file: str) -> None:
    server = Agent(tmp_path, "new", "-server", "-bootstrap-expect=1")
    (server.data_dir / bolt_file).parent.mkdir(parents=True)
    shutil.copy(consul.data_dir / "raft/raft.db", server.data_dir / bolt_file)
    before = {path: path.stat().st_mtime_ns for path in server.data_dir.rglob("*")}
    assert run_until_exit(server) == 1
    assert ADVICE in server.log()
    assert "Traceback" not in server.log()
    assert {path: path.stat().st_mtime_ns for path in server.data_dir.rglob("*")} == before


def test_new_server_leaves_consul_cluster_with_advice(consul: Agent, tmp_path: Path) -> None:
    server = Agent(tmp_path, "new", "-server", "-bootstrap-expect=3", "-serf-wan-port=-1", f"-retry-join={consul.address}")
    assert run_until_exit(server) == 1
    assert ADVICE in server.log()
    until(lambda: statuses(consul)["new"] == 3 and "new" not in list_peers(consul), "Consul to remove the server")


def test_server_with_cluster_only_warns_of_consul_server(consul: Agent, tmp_path: Path) -> None:
    with run_agent(Agent(tmp_path, "established", "-server", "-bootstrap-expect=1")) as server:
        server.http("PUT", f"/v1/agent/join/{consul.address}")
        until(lambda: ADVICE in server.log(), "the warning")
        assert server.put("key", b"value")
        assert "stopping the agent" not in server.log()
