"""An external check that does not run keeps its status, and `status`, `doctor` and a metric name it."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.agents.security.helpers import ACL, ROOT, create_token
from tests.features.external_checks.helpers import read_checks, register
from tests.framework.agents import Agent, BackEnd, run_agent
from tests.framework.command_line import run
from tests.framework.operations.doctor import examine
from tests.framework.waiting import until

METRICS = '-hcl=telemetry { prometheus_retention_time = "1m" }'
CHECKER = (METRICS, "-hcl=enable_external_checks = true", '-hcl=external_checks_allow_local = ["127.0.0.0/8"]')
READ_NODES = 'node_prefix "" { policy = "read" } node "checker" { policy = "write" }'
WRITE_ALL = 'node_prefix "" { policy = "write" } service_prefix "" { policy = "write" }'


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Agent]:
    default = f'-hcl=acl {{ tokens {{ default = "{ROOT}" }} }}'
    with run_agent(tmp_path, "server", "-dev", f"-hcl={ACL}", default, METRICS) as agent:
        yield agent


def list_frozen(agent: Agent, token: str = ROOT) -> dict[str, str]:
    return {each["CheckID"]: each["Reason"] for each in agent.http("GET", f"/v1/internal/ui/frozen-checks?token={token}")}


def list_alerted(server: Agent) -> list[str]:
    text = server.http("GET", "/v1/agent/metrics?format=prometheus").decode()
    return re.findall(r'external_checks_frozen\{[^}]*check="(\w+)"[^}]*\} 1', text)


def assert_named(server: Agent, cause: str) -> None:
    address = f"{server.address}:8500"
    status = run("status", address=address)
    assert status.code == 3
    assert "1 external check does not run." in status.out
    assert '"probe" of db on db' in status.out
    assert cause in status.out
    until(lambda: list_alerted(server) == ["probe"], "the metric", 60)
    assert read_checks(server) == {"probe": "warning"}


def test_check_without_any_agent_is_named_unless_consul_esm_runs(server: Agent) -> None:
    register(server, {"probe": {"TCP": "127.0.0.1:1"}})
    assert_named(server, "no live agent has enable_external_checks")
    assert list_frozen(server, create_token(server, "nodes", READ_NODES)) == {}
    assert list_frozen(server, create_token(server, "services", 'service_prefix "" { policy = "read" }')) == {}
    register(server, {}, Node="other", NodeMeta={}, Service={"Service": "renamed", "Meta": {"external-source": "consul-esm"}})
    assert run("status", address=f"{server.address}:8500").code == 0
    until(lambda: not list_alerted(server), "the end of the alert", 60)


@pytest.mark.processes("real clock")
def test_doctor_names_frozen_check(server: Agent) -> None:
    register(server, {"probe": {"TCP": "127.0.0.1:1"}})
    assert '"probe" of db on db' in examine(server)["warning services"]


@pytest.mark.parametrize(
    ("rules", "definition", "cause"),
    [
        ('service "db" { policy = "read" }', {"TCP": "127.0.0.1:1"}, "the servers reject the result: Permission denied"),
        ('service "db" { policy = "read" }', {"HTTP": "http://127.0.0.1:1/?key=secret"}, "cannot read the credentials"),
        ("", {"TCP": "127.0.0.1:1"}, "the agent does not run it"),
    ],
    ids=["rejected", "masked", "hidden"],
)
def test_check_is_named_until_its_agent_has_permission(
    server: Agent, tmp_path: Path, rules: str, definition: dict[str, str], cause: str
) -> None:
    token = create_token(server, "checker", f"{READ_NODES} {rules}")
    acl = f'-hcl=acl {{ enabled = true tokens {{ agent = "{token}" }} }}'
    with run_agent(tmp_path, "checker", *CHECKER, acl, f"-retry-join={server.address}") as checker:
        register(server, {"probe": definition})
        until(lambda: list_frozen(server), "the frozen check", 90)
        assert_named(server, cause)
        assert cause in run("status", "db", address=f"{server.address}:8500").out
        if "HTTP" in definition:
            assert b"external_checks_running 0" in checker.http("GET", f"/v1/agent/metrics?format=prometheus&token={ROOT}")

        policy = server.http("GET", "/v1/acl/policy/name/checker")
        server.http("PUT", f"/v1/acl/policy/{policy['ID']}", {"Name": "checker", "Rules": WRITE_ALL})
        until(lambda: read_checks(server) == {"probe": "critical"} and not list_frozen(server), "the result", 60)
        assert definition.items() <= read_checks(server, "Definition")["probe"].items()


def test_running_check_is_never_named(server: Agent, tmp_path: Path, back_end: BackEnd) -> None:
    with run_agent(tmp_path, "checker", *CHECKER, f"-hcl={ACL}", f"-retry-join={server.address}"):
        back_end.sleep(50)
        register(server, {"probe": {"TCP": f"{server.address}:8500", "Interval": "20s"}})
        for _ in range(40):
            assert list_frozen(server) == {}
            back_end.sleep(2)
        assert read_checks(server) == {"probe": "passing"}


def test_status_says_when_nothing_runs_external_checks(tmp_path: Path) -> None:
    with run_agent(tmp_path, "server", "-dev") as server:

        def is_reported(name: str = "db") -> bool:
            return "No agent runs their checks" in run("status", name, address=f"{server.address}:8500").out

        register(server, {"tcp": {"TCP": "127.0.0.1:1"}})
        assert is_reported()
        assert not is_reported("consul")
        with run_agent(tmp_path, "checker", "-hcl=enable_external_checks = true", f"-retry-join={server.address}"):
            assert not is_reported()
        until(is_reported, "the failure of the agent")
        register(server, {}, Node="other", NodeMeta={}, Service={"Service": "consul-esm"})
        assert not is_reported()
