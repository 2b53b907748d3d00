"""The npm package `consul` against our agent. The tests themselves are in `npm_consul/*.test.mjs`."""

import os
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest

from tests.framework.agents import Agent
from tests.framework.namespaces import package_registries

SCENARIOS = Path(__file__).parent / "npm_consul"
TIMEOUT_SECONDS = 120.0

pytestmark = pytest.mark.skipif(not (shutil.which("node") and shutil.which("npm")), reason="node or npm is not in PATH")


def run(*command: str, directory: Path, variables: Mapping[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command,
        cwd=directory,
        env={**os.environ, **(variables or {})},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT_SECONDS,
    )


@pytest.fixture(scope="module")
def scenario_directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Copy the scenarios, and install the packages of their lock file. npm verifies the checksums."""
    directory = tmp_path_factory.mktemp("npm") / "scenarios"
    shutil.copytree(SCENARIOS, directory, ignore=shutil.ignore_patterns("node_modules"))
    with package_registries():
        result = run("npm", "ci", "--prefer-offline", "--ignore-scripts", "--no-audit", "--no-fund", directory=directory)
        # The client under test comes from npm's registry, whose outage says nothing about the agent. Other failures are errors.
        if result.returncode != 0 and run("npm", "ping", directory=directory).returncode != 0:
            pytest.skip("npm cannot reach its registry")
    assert result.returncode == 0, result.stdout
    return directory


@pytest.mark.parametrize("scenario", sorted(path.name for path in SCENARIOS.glob("*.test.mjs")))
def test_npm_client_scenario_passes(scenario: str, scenario_directory: Path, agent: Agent) -> None:
    result = run("node", "--test", scenario, directory=scenario_directory, variables={"CONSUL_HTTP_HOST": agent.address})
    assert result.returncode == 0, result.stdout
