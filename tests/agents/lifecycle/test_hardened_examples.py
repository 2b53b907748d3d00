"""The hardened example configurations, on a server and a client with certificates of `discovery tls`."""

import ipaddress
import os
import re
import ssl
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import Agent
from tests.framework.paths import ROOT
from tests.framework.waiting import until

pytestmark = pytest.mark.processes("other programs")

EXAMPLES = ROOT / "config"
EXAMPLE_SERVERS = '["10.0.0.11", "10.0.0.12", "10.0.0.13"]'


def discovery(*arguments: object, cwd: Path | None = None, http_address: str = "") -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "discovery", *map(str, arguments)]
    environment = {**os.environ, "CONSUL_HTTP_ADDR": http_address}
    return subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True, timeout=30)


def assert_only_local_addresses(text: str) -> None:
    """Reject a configuration that would contact other machines. They may exist in the network of the test."""
    for address in re.findall(r"\d+\.\d+\.\d+\.\d+", re.sub(r"(?m)^ *#.*$", "", text)):
        assert ipaddress.ip_address(address).is_loopback or address == "255.255.255.255", f"{address} is not a local address"


def create_certificates(directory: Path) -> None:
    """Create a CA, and a certificate for each role."""
    assert discovery("tls", "ca", "create", cwd=directory).returncode == 0
    for role in ("server", "client", "cli"):
        assert discovery("tls", "cert", "create", f"-{role}", cwd=directory).returncode == 0


class HardenedAgent(Agent):
    """Agent with an example configuration, in which only the paths, the addresses and the gossip key are replaced."""

    def __init__(self, directory: Path, role: str, example: str, gossip_key: str, servers: str, *flags: str) -> None:
        super().__init__(directory, role, *flags)
        self.socket = f"unix://{directory}/{role}.sock"
        text = (EXAMPLES / example).read_text()
        for old, new in {
            "/etc/discovery/tls/ca.pem": directory / "consul-agent-ca.pem",
            "/etc/discovery/tls/agent.pem": directory / f"dc1-{role}-consul-0.pem",
            "/etc/discovery/tls/agent-key.pem": directory / f"dc1-{role}-consul-0-key.pem",
            "unix:///run/discovery/http.sock": self.socket,
            "127.0.0.1 ": f"{self.address} ",
            EXAMPLE_SERVERS: servers,
            "{{ GetPrivateIP }}": self.address,
            "<output of discovery keygen>": gossip_key,
            "<gossip key of the servers>": gossip_key,
        }.items():
            text = text.replace(old, str(new))
        assert_only_local_addresses(text)
        self.configuration = directory / f"{role}.hcl"
        self.configuration.write_text(text)

    def command(self) -> list[str]:
        flags = (f"-node={self.name}", f"-data-dir={self.data_dir}", f"-client={self.address}", *self.flags)
        return [*self.program, "agent", f"-config-file={self.configuration}", *flags]

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a command through the Unix socket."""
        return discovery(*arguments, http_address=self.socket)

    def wait_until_writable(self) -> None:
        until(lambda: self.run("kv", "put", "a", "1").returncode == 0, f"{self.name} to write")


@pytest.fixture(scope="module")
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[HardenedAgent, HardenedAgent]]:
    directory = tmp_path_factory.mktemp("hardened")
    create_certificates(directory)
    key = discovery("keygen").stdout.strip()
    server = HardenedAgent(directory, "server", "hardened.hcl", key, "[]", "-bootstrap-expect=1")
    client = HardenedAgent(directory, "client", "hardened-client.hcl", key, f'["{server.address}"]', "-retry-interval=1s")
    try:
        server.start()
        client.start()
        for agent in (server, client):
            agent.wait_until_writable()
        yield server, client
    finally:
        client.kill()
        server.kill()


def request_leader(server: Agent, context: ssl.SSLContext) -> bytes:
    with urllib.request.urlopen(f"https://{server.address}:8501/v1/status/leader", timeout=10, context=context) as response:
        return bytes(response.read())


def test_https_requires_a_client_certificate(agents: tuple[HardenedAgent, HardenedAgent]) -> None:
    server, directory = agents[0], agents[0].configuration.parent
    context = ssl.create_default_context(cafile=str(directory / "consul-agent-ca.pem"))
    context.check_hostname = False
    with pytest.raises(OSError):
        request_leader(server, context)
    context.load_cert_chain(directory / "dc1-cli-consul-0.pem", directory / "dc1-cli-consul-0-key.pem")
    assert server.address.encode() in request_leader(server, context)


def test_server_has_no_http_port(agents: tuple[HardenedAgent, HardenedAgent]) -> None:
    with pytest.raises(urllib.error.URLError, match="refused"):
        agents[0].http("GET", "/v1/status/leader")


def test_client_allows_writes_only_through_its_socket(agents: tuple[HardenedAgent, HardenedAgent]) -> None:
    client = agents[1]
    assert client.get("a") == b"1"
    assert client.status_of("PUT", "/v1/kv/a", b"2")[0] == 403
    assert client.run("kv", "put", "a", "3").returncode == 0
    assert client.get("a") == b"3"
    assert client.status_of("GET", "/v1/operator/raft/configuration")[0] == 403


def test_agent_without_the_gossip_key_cannot_join(agents: tuple[HardenedAgent, HardenedAgent], tmp_path: Path) -> None:
    server = agents[0]
    unknown = Agent(tmp_path, "unknown")
    try:
        unknown.start()
        until(lambda: unknown.http("GET", "/v1/agent/self"), "the agent to start")
        assert unknown.status_of("PUT", f"/v1/agent/join/{server.address}")[0] == 500
        assert {line.split()[0] for line in server.run("members").stdout.splitlines()[1:]} == {"client", "server"}
    finally:
        unknown.kill()


@pytest.mark.parametrize("name", ["hardened.hcl", "hardened-client.hcl"])
def test_example_is_refused_until_the_gossip_key_is_set(name: str, tmp_path: Path) -> None:
    example = tmp_path / name
    # A machine without a network has no private address.
    example.write_text((EXAMPLES / name).read_text().replace("{{ GetPrivateIP }}", "127.0.0.1"))
    result = discovery("validate", example)
    assert result.returncode == 1
    assert "encrypt" in result.stderr + result.stdout
