"""Checks of external nodes, run by real agents."""

import re
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.features.external_checks.ping import PingProbe
from tests.features.external_checks.helpers import read_checks, register
from tests.framework.agents import Agent
from tests.framework.waiting import until

FLAGS = (
    "-enable-script-checks",
    '-hcl=enable_external_checks = true external_checks_allow_local = ["127.0.0.0/8"]',
    '-hcl=telemetry { prometheus_retention_time = "1m" disable_hostname = true }',
    '-hcl=acl { enabled = true default_policy = "deny" tokens { master = "root-secret" default = "root-secret" } }',
)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    agent = Agent(tmp_path_factory.mktemp("server"), "server", "-dev", *FLAGS).start()
    try:
        until(lambda: agent.http("GET", "/v1/acl/token/self"), "the management token")
        yield agent
    finally:
        agent.kill()


@pytest.fixture(autouse=True)
def remove_nodes(server: Agent) -> Iterator[None]:
    yield
    for node in ("db", "other"):
        server.http("PUT", "/v1/catalog/deregister", {"Node": node})


def wait_for(agent: Agent, **statuses: str) -> None:
    until(lambda: read_checks(agent) == statuses, f"the statuses {statuses}")


def count_running(agent: Agent) -> int:
    text = agent.http("GET", "/v1/agent/metrics?format=prometheus").decode()
    return int(re.findall(r"external_checks_running (\d+)", text)[0])


@pytest.mark.effect_of("enable_external_checks", "external_checks_allow_local")
def test_only_network_checks_of_external_nodes_run(server: Agent, tmp_path: Path) -> None:
    script = {"ScriptArgs": ["touch", str(tmp_path / "executed")]}
    http = {"HTTP": f"http://{server.address}:8500/v1/status/leader", "Header": {"Authorization": ["Basic eDp5"]}}
    register(server, {"http": http}, Node="other", NodeMeta={})
    with socket.create_server(("127.0.0.1", 0)) as listener:
        tcp = {"TCP": f"127.0.0.1:{listener.getsockname()[1]}"}
        mixed = {"H2PING": "127.0.0.1:1", **script}
        register(server, {"http": http, "tcp": tcp, "script": script, "mixed": mixed, "invalid": {"HTTP": "http://["}})
        definitions = read_checks(server, "Definition")
        others = {"http": "passing", "script": "warning", "mixed": "critical", "invalid": "critical"}
        wait_for(server, tcp="passing", **others)
    wait_for(server, tcp="critical", **others)
    assert read_checks(server, "Definition") == definitions
    assert read_checks(server, node="other") == {"http": "warning"}
    assert not (tmp_path / "executed").exists()


def test_critical_service_is_deregistered(server: Agent) -> None:
    register(server, {"tcp": {"TCP": "127.0.0.1:1", "DeregisterCriticalServiceAfter": "500ms"}})
    until(lambda: not server.http("GET", "/v1/catalog/service/db"), "the removal of the service")


@pytest.mark.processes("real clock")
async def test_probed_node_gets_health_check(server: Agent) -> None:
    try:
        unreachable = PingProbe("127.255.255.255")
    except PermissionError:
        pytest.skip("needs net.ipv4.ping_group_range or CAP_NET_RAW")
    assert (await unreachable.run()).status == "critical"
    register(server, {}, NodeMeta={"external-node": "true", "external-probe": "true"})
    wait_for(server, externalNodeHealth="passing")


def test_checks_pause_while_consul_esm_passes(server: Agent) -> None:
    register(server, {"tcp": {"TCP": "127.0.0.1:1"}})
    until(lambda: count_running(server), "the check to start")
    for status, count in (("passing", 0), ("critical", 1)):
        register(server, {}, Node="other", NodeMeta={}, Service={"Service": "consul-esm"}, Check={"Name": "up", "Status": status})
        until(lambda count=count: count_running(server) == count, f"{count} checks")


def test_clients_share_checks_with_their_token_until_they_end(server: Agent, tmp_path: Path) -> None:
    rules = 'node_prefix "" { policy = "write" } service "db" { policy = "%s" }'
    policy = server.http("PUT", "/v1/acl/policy", {"Name": "checks", "Rules": rules % "read"})["ID"]
    token = server.http("PUT", "/v1/acl/token", {"Policies": [{"ID": policy}]})["SecretID"]
    config = f'-hcl=acl {{ tokens {{ agent = "{token}" }} }}'
    first, second = (Agent(tmp_path, name, *FLAGS, config, f"-retry-join={server.address}").start() for name in ("c1", "c2"))
    names = [f"tcp{number}" for number in range(12)]

    def is_shared() -> bool:
        counts = count_running(first), count_running(second)
        return all(counts) and sum(counts) == len(names) and not count_running(server)

    try:
        register(server, {name: {"TCP": "127.0.0.1:1"} for name in names})
        until(is_shared, "the clients to share the checks", 60)
        register(server, {name: {"TCP": f"{server.address}:8500"} for name in names})
        until(lambda: "result of an external check rejected" in first.log(), "the warning about the token")
        assert set(read_checks(server).values()) == {"warning"}
        server.http("PUT", f"/v1/acl/policy/{policy}", {"Name": "checks", "Rules": rules % "write"})
        wait_for(server, **dict.fromkeys(names, "passing"))
        first.http("PUT", "/v1/agent/leave")
        until(lambda: count_running(second) == len(names), "the other client to take over")
        second.kill()
        until(lambda: count_running(server) == len(names), "the server to take over")
    finally:
        first.kill()
        second.kill()
