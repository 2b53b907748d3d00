"""An agent starts with few libraries, and loads the others outside its event loop."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from importlib.metadata import packages_distributions
from importlib.util import find_spec
from pathlib import Path

import pytest

from discovery.features import FEATURES
from discovery.features.mesh.xds.messages import LISTENERS
from tests.framework.agents import HTTP_PORT, Agent, fresh_address
from tests.framework.features.mesh.envoy import subscribe
from tests.framework.operations.init_command import create_agent, init
from tests.framework.waiting import TIMEOUT_SECONDS, until

pytestmark = pytest.mark.processes("memory")

LIBRARIES_AT_START = {"hcl", "hpack", "httptools", "msgpack", "msgspec", "multidict", "uvloop"}
"""Each further library delays every start. Consider `tasks.load_module` before adding one."""
SMALL_LIBRARIES = {"dnslib", "re2"}
"""Small libraries that the event loop may import."""
SHORT_COMMANDS = (
    "kv get key",
    "members",
    "catalog services",
    "services register -name=web",
    "operator raft list-peers",
    "version",
)
"""Commands that scripts call often. Imports take most of their time."""
GRPC_PORT = 8502
SERVER_MODULE = r"imported discovery\.((?:raft|replication|server|state)\.\S+)"
SHARED_WITH_CLIENTS = {"raft.options", "state.lookup", "state.watches"}
SERVER_FEATURES = {"backups", "dataplane", "etcd", "peering"}
"""Features that only a server can enable."""


@cache
def list_installed_packages() -> set[str]:
    """Return the names under which the libraries are imported. This reads the list of files of each one, which is slow."""
    return set(packages_distributions())


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[Agent]:
    config = '{"telemetry": {"prometheus_retention_time": "1m"}}'
    agent = Agent(tmp_path, "plain", "-dev", f"-grpc-port={GRPC_PORT}", f"-hcl={config}")
    agent.program = [sys.executable, "-m", "tests.framework.instrumented.reporting_agent"]
    try:
        yield agent.start().ready()
    finally:
        agent.kill()


def list_libraries(agent: Agent, thread: str = "") -> set[str]:
    """Return the installed libraries that a thread has imported. Empty: any thread."""
    imported = set(re.findall(rf"imported (\w+)\S* {thread}", agent.log()))
    # msgspec imports `typing_extensions` if it is installed. Only the tools of the tests need it.
    return (imported & list_installed_packages()) - {"discovery", "typing_extensions"}


def assert_loaded_in_thread(agent: Agent, library: str) -> None:
    assert library in list_libraries(agent)
    assert list_libraries(agent, "MainThread") - SMALL_LIBRARIES == LIBRARIES_AT_START


def test_plain_agent_loads_only_listed_libraries(agent: Agent) -> None:
    assert agent.put("key", b"value")
    assert agent.get("key") == b"value"
    agent.dns("consul.service.consul")
    assert list_libraries(agent, "MainThread") - SMALL_LIBRARIES == LIBRARIES_AT_START
    # A thread creates the CA soon after the start.
    assert list_libraries(agent) - {"cryptography", "_cffi_backend", "bcrypt"} - SMALL_LIBRARIES == LIBRARIES_AT_START


def list_modules_of_command(agent: Agent, command: str) -> set[str]:
    """Run a command, which must succeed and print something, and return the modules that it has imported."""
    environment = {**os.environ, "CONSUL_HTTP_ADDR": f"{agent.address}:{HTTP_PORT}"}
    result = subprocess.run(
        [*agent.program, *command.split()], env=environment, capture_output=True, text=True, check=True, timeout=TIMEOUT_SECONDS
    )
    assert result.stdout
    return set(re.findall(r"imported (\S+)", result.stderr))


@pytest.mark.parametrize("command", SHORT_COMMANDS)
def test_short_command_loads_few_modules(agent: Agent, command: str) -> None:
    assert agent.put("key", b"value")
    modules = list_modules_of_command(agent, command)
    assert modules & list_installed_packages() == {"discovery"}
    assert not modules & {"asyncio", "dataclasses", "inspect", "logging", "subprocess"}
    packages = {module.split(".")[1] for module in modules if module.startswith("discovery.")}
    assert packages <= {"__main__", "api_client", "base", "cli", "model", "syntax"}
    assert ("http.client" in modules) == (command != "version")


def test_plain_agent_loads_only_the_declarations_of_unused_features(agent: Agent) -> None:
    assert agent.put("key", b"value")
    assert agent.http("GET", "/v1/snapshot")
    parts = set(re.findall(r"imported discovery\.features\.(\w+\.(?!schema)\w+)", agent.log()))
    # Development mode turns on the gRPC port, the history, the mesh and the web UI.
    enabled = {"dataplane", "history", "mesh", "peering", "status", "ui"}
    # Every server looks for external checks that no agent runs.
    assert {part.partition(".")[0] for part in parts} - enabled == {"agent_commands", "external_checks"}
    assert "external_checks.agent" not in parts
    assert not parts & {"mesh.envoy", "mesh.xds", "mesh.proxy", "peering.state", "peering.rpc"}
    assert not re.findall(r"imported (google\.protobuf|yaml) ", agent.log())


def test_client_does_not_load_the_packages_of_the_server(tmp_path: Path) -> None:
    server_host, client_host = fresh_address(), fresh_address()
    init(tmp_path, f"-client={client_host}", server_host)
    server, client = create_agent(tmp_path, "server", server_host), create_agent(tmp_path, client_host, client_host)
    client.program = [sys.executable, "-m", "tests.framework.instrumented.reporting_agent"]
    token = f"token={(tmp_path / 'operator/management.token').read_text().strip()}"
    service = {"Name": "web", "Check": {"HTTP": f"http://{client_host}:{HTTP_PORT}/v1/status/leader", "Interval": "1s"}}
    try:
        server.start().ready()
        client.start().ready()
        client.http("PUT", f"/v1/agent/service/register?{token}", service)
        until(lambda: client.dns("web.service.consul").rr, "the instance in DNS")
        client.http("PUT", f"/v1/agent/reload?{token}")
        for path in ("agent/self?", "agent/metrics?format=prometheus&", "health/service/web?stale&", "openapi.json?"):
            assert client.http("GET", f"/v1/{path}{token}")
    finally:
        client.kill()
        server.kill()
    assert set(re.findall(SERVER_MODULE, client.log())) == SHARED_WITH_CLIENTS


def test_client_parts_of_features_do_not_load_server_packages() -> None:
    modules = [f"discovery.features.{name}" for name in ("mesh.xds.server", "mesh.xds.proxyless", "mesh.ca.certificates")]
    for feature in FEATURES:
        parts = ["http"] if feature.name in SERVER_FEATURES else ["http", "client", "validation", "agent"]
        modules += filter(find_spec, (f"{feature.package}.{part}" for part in parts))
    code = f"import sys, {', '.join(modules)}; print(*(f'imported {{name}}' for name in sys.modules))"
    output = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=TIMEOUT_SECONDS)
    assert set(re.findall(SERVER_MODULE, output)) <= SHARED_WITH_CLIENTS


def test_first_configuration_entry_loads_its_package_in_a_thread(agent: Agent) -> None:
    assert "imported discovery.features.mesh.entries" not in agent.log()
    assert agent.http("PUT", "/v1/config", {"Kind": "mesh"}) is True
    assert "imported discovery.features.mesh.entries" in agent.log()
    assert not re.search(r"imported discovery\.config_entries\S* MainThread", agent.log())


def test_first_long_body_waits_for_aiohttp(agent: Agent) -> None:
    value = bytes(range(256)) * 2000
    assert agent.put("long", value)
    assert agent.get("long") == value
    assert_loaded_in_thread(agent, "aiohttp")


def test_first_scrape_loads_prometheus_in_a_thread(agent: Agent) -> None:
    assert b"raft_leader_elections_total" in agent.http("GET", "/v1/agent/metrics?format=prometheus")
    assert_loaded_in_thread(agent, "prometheus_client")


def test_first_xds_stream_loads_its_messages_in_a_thread(agent: Agent) -> None:
    agent.http("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 80, "Connect": {"SidecarService": {}}})
    with subscribe(agent, "web-sidecar-proxy", LISTENERS) as (_, responses):
        assert next(responses).resources
    assert_loaded_in_thread(agent, "envoy")
    assert "grpc" not in list_libraries(agent)


@pytest.mark.parametrize(
    ("field", "target", "library"),
    [("HTTP", f"http://{{}}:{HTTP_PORT}/", "httptools"), ("GRPC", f"{{}}:{GRPC_PORT}", "h2")],
)
def test_first_check_loads_its_library_in_a_thread(agent: Agent, field: str, target: str, library: str) -> None:
    agent.http("PUT", "/v1/agent/check/register", {"Name": "self", "Interval": "1s", field: target.format(agent.address)})
    until(lambda: agent.http("GET", "/v1/agent/checks")["self"]["Status"] == "passing", "the check to pass")
    assert_loaded_in_thread(agent, library)
