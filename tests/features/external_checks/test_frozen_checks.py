"""`status NAME` for an external service whose checks do not run."""

from pathlib import Path

from tests.features.external_checks.helpers import register
from tests.framework.agents import run_agent
from tests.framework.command_line import run
from tests.framework.waiting import until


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
