"""Requests through a client agent whose server has the other release."""

import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from dnslib import RCODE

from tests.framework.agents import HTTP_PORT, Agent, Cluster, running
from tests.framework.command_line import run_in_process
from tests.framework.waiting import until
from tests.framework.workloads.service_watchers import watch_one_change

from .releases import Release


@pytest.fixture(scope="module", params=["older server", "older client"])
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, previous: Release) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("mixed"), 1, clients=1, flags=['-hcl=history { retention = "1h" }'])
    server, client = cluster.agents
    (client if request.param == "older client" else server).prefix = previous.prefix
    with running(cluster):
        yield cluster
        assert "Traceback" not in server.log() + client.log()


def test_mesh_data_and_autopilot_keep_our_bodies(cluster: Cluster) -> None:
    """These methods are translated for Consul only."""
    server, client = cluster.agents
    assert client.http("PUT", "/v1/config", {"Kind": "service-resolver", "Name": "db", "ConnectTimeout": "7s"}) is True
    assert client.http("GET", "/v1/config/service-resolver/db")["ConnectTimeout"] == "7s"
    assert len(client.http("GET", "/v1/config/service-resolver")) == 1
    client.http("POST", "/v1/connect/intentions", {"SourceName": "web", "DestinationName": "db", "Action": "deny"})
    [intention] = client.http("GET", "/v1/connect/intentions")
    assert intention["CreatedAt"] == server.http("GET", "/v1/connect/intentions")[0]["CreatedAt"]
    health = until(lambda: client.http("GET", "/v1/operator/autopilot/health"), "a healthy server")
    assert health["Servers"][0]["SerfStatus"] == "alive"
    assert [each["Name"] for each in client.http("GET", "/v1/operator/autopilot/state")["Servers"].values()] == [server.name]


def test_previous_release_is_not_reported(cluster: Cluster) -> None:
    assert [agent.name for agent in cluster.agents if "too old" in agent.log()] == []


def test_member_of_an_earlier_release_is_reported(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, clients=1)
    server, client = cluster.agents
    code = "import discovery; discovery.__version__ = '0.1.0'; from discovery.__main__ import main; raise SystemExit(main())"
    client.program = [sys.executable, "-c", code]
    with running(cluster):
        line = until(lambda: next((each for each in server.log().splitlines() if "too old" in each), ""), "the report")
    assert "[ERROR]" in line
    assert f"member={client.name} release=0.1.0" in line


def test_client_subscribes_to_the_other_release(cluster: Cluster) -> None:
    server, client = cluster.agents
    until(lambda: watch_one_change(client, server) == "streaming", "a change from a subscription")


def test_agents_execute_commands_of_the_other_release(cluster: Cluster) -> None:
    for sender, receiver in (cluster.agents, cluster.agents[::-1]):
        sender.http("PUT", f"/v1/agent-command/{receiver.name}", {"Action": "enable-maintenance"})
        assert "_node_maintenance" in receiver.http("GET", "/v1/agent/checks")


def test_override_is_refused_where_the_other_release_takes_part(cluster: Cluster) -> None:
    for owner in cluster.agents:
        owner.http("PUT", "/v1/agent/service/register", {"Name": "canary"})
    until(lambda: len(cluster.agents[0].http("GET", "/v1/catalog/service/canary")) == 2, "both instances")
    for owner, other in (cluster.agents, cluster.agents[::-1]):
        command = ("services", "set", "-weight=5")
        remote = run_in_process(*command, f"-node={owner.name}", "canary", address=f"{other.address}:{HTTP_PORT}")
        assert (remote.code, "release" in remote.err, "upgrade" in remote.err.lower()) == (1, True, True), remote
        local = run_in_process(*command, "canary", address=f"{owner.address}:{HTTP_PORT}")
        assert (local.code, "release without overrides" in local.err) == ((1, True) if owner.prefix else (0, False))
        stored = partial(other.http, "GET", f"/v1/catalog/node/{owner.name}")
        until(lambda: stored()["Services"]["canary"]["Weights"]["Passing"] == (1 if owner.prefix else 5), "the weight")  # noqa: B023


def test_status_reports_an_exclusive_name_that_the_other_release_ignores(cluster: Cluster) -> None:
    server, _ = cluster.agents
    [older] = [agent.name for agent in cluster.agents if agent.prefix]

    def show(agent: Agent, *name: str) -> str:
        return run_in_process("status", *name, address=f"{agent.address}:{HTTP_PORT}").out

    assert "older release" not in show(server)
    instance = {"Node": "db-1", "Address": "192.0.2.1", "Service": {"Service": "primary", "Meta": {"exclusive": "true"}}}
    server.http("PUT", "/v1/catalog/register", instance)
    sentence = f"exclusive primary may return several instances, because of Consul or an older release on {older}."
    for agent in cluster.agents:
        assert sentence in show(agent)
        assert agent.prefix or sentence in show(agent, "primary")


def test_client_reads_the_history_of_the_other_release(cluster: Cluster) -> None:
    server, client = cluster.agents
    server.http("PUT", "/v1/catalog/register", {"Node": "recorded", "Address": "192.0.2.1", "Check": {"Name": "up"}})
    until(lambda: client.http("GET", "/v1/history/checks?node=recorded")["Rows"], "the recorded check")


def test_client_understands_errors_of_the_other_release(cluster: Cluster) -> None:
    _, client = cluster.agents
    assert client.status_of("GET", "/v1/query/unknown/execute")[::2] == (404, b"Query not found")
    assert client.dns("web.service.unknown.consul").header.rcode == RCODE.NXDOMAIN
    status, _, text = client.status_of("PUT", "/v1/session/create", {"Checks": ["nothing"]})
    assert status == 500
    assert text.endswith(b"Missing check 'nothing' registration")
