"""`auto_reload_config` and `log_sublevels` in a running agent."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import Agent
from tests.framework.certificates import Ca
from tests.framework.waiting import until


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("config")


@pytest.fixture(scope="module")
def agent(directory: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    (directory / "log.hcl").write_text('log_level = "error" log_sublevels { "agent.server.raft" = "info" }')
    agent = Agent(tmp_path_factory.mktemp("agent"), "reloading", "-dev", "-auto-reload-config", f"-config-dir={directory}")
    try:
        yield agent.start().ready()
    finally:
        agent.kill()


def wait_for_services(agent: Agent, *names: str) -> None:
    until(lambda: set(agent.http("GET", "/v1/agent/services")) == set(names), f"the services {names}")


@pytest.mark.effect_of("log_level", "log_sublevels")
def test_sublevels_apply_at_start_and_after_reload(agent: Agent, directory: Path) -> None:
    assert "[INFO]  agent.server:" in agent.log()
    assert "[INFO]  agent:" not in agent.log()
    (directory / "log.hcl").write_text('log_level = "error" log_sublevels { agent = "info" }')
    until(lambda: "[INFO]  agent: configuration reloaded" in agent.log(), "the new level")


@pytest.mark.effect_of("auto_reload_config")
def test_added_invalid_replaced_and_removed_file_is_noticed(agent: Agent, directory: Path, tmp_path: Path) -> None:
    file = directory / "service.hcl"
    file.write_text('service { name = "web" }')
    wait_for_services(agent, "web")

    file.write_text("misspelt = 1")
    until(lambda: "invalid config key misspelt" in agent.log(), "the error")
    wait_for_services(agent, "web")

    (tmp_path / "target").write_text('service { name = "api" }')
    (tmp_path / "link").symlink_to(tmp_path / "target")
    (tmp_path / "link").replace(file)
    wait_for_services(agent, "api")

    file.unlink()
    wait_for_services(agent)


def test_tls_verification_changes_only_with_manual_reload(agent: Agent, directory: Path, tmp_path: Path) -> None:
    (directory / "tls.hcl").write_text(f'tls {{ https {{ ca_file = "{Ca(tmp_path).file}" }} }}')
    until(lambda: "auto_reload_config does not change tls.https.ca_file" in agent.log(), "the rejection")
    assert agent.status_of("PUT", "/v1/agent/reload")[0] == 200
