"""A production configuration file of Consul, on three servers and a client with certificates of `discovery init`.

The agents run in a network namespace that has the addresses of the file and no connection to the outside.
"""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.cli.init.command import INIT
from tests.framework.agents import Agent
from tests.framework.namespaces import moved_into
from tests.framework.network import can_create_namespaces
from tests.framework.paths import ROOT

PRODUCTION_FILE = ROOT / "tests/unit/config/production.hcl"
SERVERS, CLIENT = ("10.0.1.10", "10.0.1.11", "10.0.1.12"), "10.0.1.13"

pytestmark = [
    pytest.mark.processes("memory"),
    pytest.mark.skipif(not can_create_namespaces(), reason="needs permission to create network namespaces"),
]


@pytest.fixture
def isolated_addresses() -> Iterator[None]:
    """Move this thread and its later processes into a namespace that has only the addresses of the agents."""
    setup = "ip link set lo up; " + "".join(f"ip address add {address}/32 dev lo; " for address in (*SERVERS, CLIENT))
    command = ["unshare", "--net", "sh", "-ec", f"{setup} echo ready; exec sleep infinity"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as holder:
        try:
            assert holder.stdout is not None
            assert holder.stdout.readline() == b"ready\n"
            with moved_into(f"/proc/{holder.pid}/ns/net"):
                yield
        finally:
            holder.kill()


class ProductionAgent(Agent):
    """Agent with the production file. Only its paths are replaced, and per host the settings that differ between hosts."""

    def __init__(self, directory: Path, address: str, role: str) -> None:
        super().__init__(directory, f"{role}-{address}", address=address)
        text = PRODUCTION_FILE.read_text()
        for old, new in {"ca.pem": "ca.pem", "consul.pem": "agent.pem", "consul-key.pem": "agent-key.pem"}.items():
            text = text.replace(f'"/etc/consul/{old}"', f'"{directory}/{address}/tls/{new}"')
        if role == "client":
            text = text.replace("server = true\nbootstrap_expect = 3\n", "")
            assert "server = true" not in text
        self.configuration = directory / f"{self.name}.hcl"
        self.configuration.write_text(text)

    def command(self) -> list[str]:
        return [*super().command(), f"-config-file={self.configuration}"]


@pytest.mark.usefixtures("isolated_addresses")
def test_production_file_starts_a_cluster_with_mutual_tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert INIT([f"-client={CLIENT}", *SERVERS]) == 0
    agents = [ProductionAgent(tmp_path, address, "server") for address in SERVERS]
    client = ProductionAgent(tmp_path, CLIENT, "client")
    try:
        for agent in (*agents, client):
            agent.start()
        client.ready()
        assert client.put("a", b"1")
        for agent in agents:
            agent.wait_for_value("a", b"1")
            assert "TLS-Outgoing: true, TLS-Incoming: true" in agent.log()
    finally:
        for agent in (*agents, client):
            agent.kill()
