"""Installation into the user's own Python, outside the checkout, as docs/start/install.md describes."""

import sys
from pathlib import Path

import pytest

from tests.framework.agents import Cluster
from tests.framework.namespaces import package_registries
from tests.framework.paths import ROOT
from tests.framework.workloads.smoke import run_main_job

from .debian_root import run

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


@pytest.mark.parametrize("source", ["wheel", "git"])
def test_installation_runs_the_main_job(source: str, tmp_path: Path) -> None:
    run(sys.executable, "-m", "venv", tmp_path / "venv")
    pip = tmp_path / "venv/bin/pip"
    requirement = f"git+{ROOT.as_uri()}"
    with package_registries():
        if source == "wheel":
            run(pip, "wheel", "--no-deps", f"--wheel-dir={tmp_path}", requirement)
            requirement = str(next(tmp_path.glob("discovery_agent-*.whl")))
        run(pip, "install", requirement)
    cluster = Cluster(tmp_path, 3, clients=1)
    for agent in cluster.agents:
        agent.program = ["env", "--unset=PYTHONPATH", f"--chdir={tmp_path}", str(tmp_path / "venv/bin/discovery")]
    run_main_job(cluster)
