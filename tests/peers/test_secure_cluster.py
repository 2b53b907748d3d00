"""A real Consul client on our server, and our client on a real server, with mutual TLS."""

import random
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.agents import Agent, until
from tests.transport.peers import needs

from .test_consul import CONSUL, ConsulAgent, run_agent

pytestmark = needs("consul")


@pytest.fixture(params=["consul_client", "consul_server"])
def client(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Agent]:
    server_type, client_type = (Agent, ConsulAgent) if request.param == "consul_client" else (ConsulAgent, Agent)
    assert CONSUL is not None
    for command in ("ca create", "cert create -server", "cert create -client"):
        subprocess.run([CONSUL, "tls", *command.split()], cwd=tmp_path, check=True, capture_output=True)

    def settings(role: str) -> str:
        return f"""-hcl=verify_incoming_rpc = true verify_outgoing = true verify_server_hostname = true
        ca_file = "{tmp_path}/consul-agent-ca.pem"
        cert_file = "{tmp_path}/dc1-{role}-consul-0.pem" key_file = "{tmp_path}/dc1-{role}-consul-0-key.pem" """

    with (
        run_agent(server_type(tmp_path, "server", "-server", "-bootstrap", settings("server"))) as server,
        run_agent(client_type(tmp_path, "client", f"-retry-join={server.address}", settings("client"))) as agent,
    ):
        yield agent


def test_snapshot_is_saved_and_restored_although_the_client_closes_its_direction(client: Agent) -> None:
    until(lambda: client.put("key", b"saved"), "the first write")
    assert client.put("large", random.Random(1).randbytes(400_000))
    archive = client.http("GET", "/v1/snapshot", timeout=60)
    assert client.put("key", b"changed")
    client.http("PUT", "/v1/snapshot", archive, timeout=60)
    assert client.get("key") == b"saved"
