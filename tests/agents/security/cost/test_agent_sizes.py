"""Registrations and settings above a limit, through the HTTP API of an agent."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final
from unittest import mock

import pytest

from tests.framework.agents import SEEDS, BackEnd, Cluster, running
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

SERVICE: Final = {"Name": "web", "Tags": [str(number) for number in range(5000)], "Check": {"CheckID": "c", "TTL": "1h"}}


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because a test switches the limits off in the agents' process."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def test_agent_refuses_what_the_servers_would_refuse(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1)) as cluster:
        agent = cluster.clients[0]
        for path, body, field in (
            ("agent/service/register", SERVICE, b"Tags"),
            ("agent/service/register", {"Name": "web", "Connect": {"SidecarService": {"Tags": SERVICE["Tags"]}}}, b"Tags"),
            ("agent/service/register", {"Name": "web", "Checks": [{"TTL": "1h"}] * 257}, b"Checks"),
            ("agent/check/register", {"Name": "a" * 5000, "TTL": "1h"}, b"Name"),
            ("catalog/register", {"Node": "a" * 5000, "Address": "10.0.0.1"}, b"Node"),
        ):
            status, _, text = agent.status_of("PUT", f"/v1/{path}", body)
            assert status == 413
            assert b"Field " + field in text
        assert agent.http("GET", "/v1/agent/services") == {}


def test_settings_that_each_upstream_repeats_are_limited(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1)) as cluster:
        defaults = {"EnvoyClusterJSON": "{" + " " * 20_000 + "}"}
        entry = {"Kind": "service-defaults", "Name": "web", "UpstreamConfig": {"Defaults": defaults}}
        status, _, text = cluster.servers[0].status_of("PUT", "/v1/config", entry)
        assert status == 400
        assert b"UpstreamConfig.Defaults" in text


def test_agent_starts_with_a_stored_registration_above_a_limit(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1)) as cluster:
        agent = cluster.clients[0]

        def has_status(status: str) -> bool:
            return [check["Status"] for check in agent.http("GET", "/v1/health/checks/web")] == [status]

        with mock.patch("discovery.validation.sizes._describe_excess", return_value=""):
            agent.http("PUT", "/v1/agent/service/register", SERVICE)
            until(lambda: has_status("critical"), "the registration")
        agent.kill()
        agent.start().ready()
        agent.http("PUT", "/v1/agent/check/pass/c")
        until(lambda: has_status("passing"), "the new status")
        agent.http("PUT", "/v1/agent/service/deregister/web")
        until(lambda: not agent.http("GET", "/v1/health/service/web"), "the deregistration")


def test_agent_starts_and_names_a_definition_above_a_limit(tmp_path: Path) -> None:
    definition = f'-hcl=service {{ name = "web" tags = ["{"a" * 5000}"] }}'
    with running(Cluster(tmp_path, 1, flags=[definition])) as cluster:
        (agent,) = cluster.servers
        assert "web" in agent.http("GET", "/v1/agent/services")
        (warning,) = (line for line in agent.log().splitlines() if "configuration file is above a limit" in line)
        assert "id=web" in warning
        assert "Field Tags" in warning
