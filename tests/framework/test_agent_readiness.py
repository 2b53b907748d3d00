"""What a test may assume after `Agent.ready` and `Cluster.start`."""

from pathlib import Path

import pytest

from tests.framework.waiting import until

from .agents import Cluster, run_agent, running
from .virtual.agents import run_virtual_agents

TOKEN = "7c0a3b52-1d4e-4f6a-9b8c-2e5d7f1a0c34"
SERVICE = '-hcl=service { name = "web" }'


def deny(tokens: str) -> str:
    return f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ {tokens} }} }}'


@pytest.mark.parametrize("seed", range(3))
def test_started_cluster_has_its_nodes_services_and_token(seed: int, tmp_path: Path) -> None:
    acl = deny(f'initial_management = "{TOKEN}" default = "{TOKEN}"')
    with run_virtual_agents(seed), running(Cluster(tmp_path, 3, clients=1, flags=[acl, SERVICE])) as cluster:
        instances = cluster.clients[0].http("GET", "/v1/health/service/web")
        assert [[check["CheckID"] for check in each["Checks"]] for each in instances] == [["serfHealth"]] * 4


@pytest.mark.parametrize("tokens", ["", 'default = "unknown"'], ids=["no token", "invalid token"])
def test_agent_that_may_not_register_becomes_ready(tokens: str, tmp_path: Path) -> None:
    with (
        run_virtual_agents(0),
        run_agent(tmp_path, "server", "-server", "-bootstrap", deny(f'initial_management = "{TOKEN}"')) as server,
        run_agent(tmp_path, "client", f"-retry-join={server.address}", deny(tokens), SERVICE),
    ):
        assert server.http("GET", f"/v1/catalog/service/web?token={TOKEN}") == []


def test_agent_without_plain_http_becomes_ready(tmp_path: Path) -> None:
    with (
        run_virtual_agents(0),
        run_agent(tmp_path, "server", "-server", "-bootstrap") as server,
        run_agent(tmp_path, "client", f"-retry-join={server.address}", "-hcl=ports { http = -1 }", SERVICE),
    ):
        assert len(server.http("GET", "/v1/catalog/service/web")) == 1


def test_log_of_an_earlier_run_does_not_make_an_agent_ready(tmp_path: Path) -> None:
    with run_virtual_agents(0), run_agent(tmp_path, "server", "-server", "-bootstrap", "-hcl=ports { http = -1 }") as server:
        server.kill()
        assert server.start().ready().log().count("first sync with the catalog finished") == 2


@pytest.mark.parametrize("seed", range(3))
def test_first_election_does_not_wait_for_the_election_timeout(seed: int, tmp_path: Path) -> None:
    with run_virtual_agents(seed) as back_end:
        started = back_end.now()
        with running(Cluster(tmp_path, 3, flags=["-hcl=performance { raft_multiplier = 10 }"])):
            assert back_end.now() - started < 10


def test_until_shows_the_body_of_the_last_error(tmp_path: Path) -> None:
    with run_virtual_agents(0), run_agent(tmp_path, "a", "-dev") as agent, pytest.raises(AssertionError, match="No path to data"):
        until(lambda: agent.http("GET", "/v1/kv/a?dc=other"), "a reply", 1)
