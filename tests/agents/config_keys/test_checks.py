"""Keys of services and checks, as the agent's API and the catalog show them."""

from pathlib import Path

import pytest

from tests.framework.agents import Agent, current_back_end, run_agent
from tests.framework.waiting import until

TTL_CHECK = '-hcl=checks { name = "disk" ttl = "1h" }'
effect_of = pytest.mark.effect_of


def report(agent: Agent, output: str, status: str = "passing") -> None:
    agent.http("PUT", "/v1/agent/check/update/disk", {"Status": status, "Output": output})


def read_output(agent: Agent, status: str = "passing") -> str:
    """Return the output in the catalog, as soon as the check has this status there."""
    (check,) = until(lambda: agent.http("GET", f"/v1/health/state/{status}?filter=CheckID==disk"), f"the status {status}")
    return str(check["Output"])


@effect_of("services", "checks")
def test_definitions_reach_the_catalog(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s", "-dev", TTL_CHECK, '-hcl=services { name = "web" port = 80 }') as agent:
        (instance,) = until(lambda: agent.http("GET", "/v1/health/service/web"), "the service")
        assert instance["Service"]["Port"] == 80
        assert read_output(agent, "critical") == ""


@effect_of("check_output_max_size")
@pytest.mark.parametrize("size", [10, 5000])
def test_output_is_shortened(tmp_path: Path, size: int) -> None:
    with run_agent(tmp_path, "s", "-dev", TTL_CHECK, f"-hcl=check_output_max_size = {size}") as agent:
        report(agent, "x" * 6000)
        assert read_output(agent).count("x") == size


@effect_of("check_update_interval")
def test_new_output_reaches_the_catalog_after_the_interval(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s", "-dev", TTL_CHECK, '-hcl=check_update_interval = "2s"') as agent:
        report(agent, "first")
        assert read_output(agent) == "first"
        report(agent, "second")
        until(lambda: read_output(agent) == "second", "the new output")


@effect_of("discard_check_output")
def test_output_is_discarded_also_after_a_restart(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s", "-server", "-bootstrap", TTL_CHECK, "-hcl=discard_check_output = true") as agent:
        report(agent, "full")
        assert read_output(agent) == ""
        agent.kill()
        check = agent.start().ready().http("GET", "/v1/agent/checks")["disk"]
        assert check["Status"] == "passing"
        assert check["Output"] == ""


@pytest.mark.processes("child processes")
@pytest.mark.parametrize(
    ("key", "status"),
    [
        pytest.param("enable_script_checks", 200, marks=effect_of("enable_script_checks")),
        pytest.param("enable_local_script_checks", 400, marks=effect_of("enable_local_script_checks")),
    ],
)
def test_scripts_run_if_their_source_is_allowed(tmp_path: Path, key: str, status: int) -> None:
    script = '-hcl=checks { name = "disk" args = ["echo", "ran"] interval = "1s" }'
    with run_agent(tmp_path, "s", "-dev", script, f"-hcl={key} = true") as agent:
        assert read_output(agent) == "ran\n"
        assert agent.status_of("PUT", "/v1/agent/check/register", {"Name": "x", "Args": ["true"], "Interval": "1h"})[0] == status


@pytest.mark.parametrize(
    ("value", "protocol"), [("true", "http"), pytest.param("false", None, marks=effect_of("enable_central_service_config"))]
)
def test_central_configuration_is_merged_only_if_enabled(tmp_path: Path, value: str, protocol: str | None) -> None:
    with run_agent(tmp_path, "s", "-dev", f"-hcl=enable_central_service_config = {value}") as agent:
        agent.http("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "web", "Protocol": "http"})
        agent.http("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 80, "Connect": {"SidecarService": {}}})

        def read_protocol() -> object:
            return agent.http("GET", "/v1/agent/service/web-sidecar-proxy")["Proxy"].get("Config", {}).get("protocol")

        # The absence of a change causes no event.
        current_back_end().sleep(2)
        until(lambda: read_protocol() == protocol, f"the protocol {protocol}")
