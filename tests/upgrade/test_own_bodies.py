"""Methods whose bodies are translated for Consul keep our bodies between our releases."""

from pathlib import Path

import pytest

from tests.cluster.agents import Agent, until

from .releases import CURRENT, Release


@pytest.mark.parametrize("older", ["server", "client"])
def test_client_and_server_of_two_releases_exchange_mesh_data(previous: Release, tmp_path: Path, older: str) -> None:
    server = Agent(tmp_path, "server", "-server", "-bootstrap")
    client = Agent(tmp_path, "client", f"-retry-join={server.address}", "-retry-interval=1s")
    try:
        for agent in (server, client):
            (previous if agent.name == older else CURRENT).start(agent)
        assert client.http("PUT", "/v1/config", {"Kind": "service-resolver", "Name": "db", "ConnectTimeout": "7s"}) is True
        assert client.http("GET", "/v1/config/service-resolver/db")["ConnectTimeout"] == "7s"
        assert len(client.http("GET", "/v1/config/service-resolver")) == 1
        client.http("POST", "/v1/connect/intentions", {"SourceName": "web", "DestinationName": "db", "Action": "deny"})
        [intention] = client.http("GET", "/v1/connect/intentions")
        assert intention["CreatedAt"] == server.http("GET", "/v1/connect/intentions")[0]["CreatedAt"]
        health = until(lambda: client.http("GET", "/v1/operator/autopilot/health"), "a healthy server")
        assert health["Servers"][0]["SerfStatus"] == "alive"
        assert [each["Name"] for each in client.http("GET", "/v1/operator/autopilot/state")["Servers"].values()] == ["server"]
    finally:
        server.kill()
        client.kill()
