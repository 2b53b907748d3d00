"""The main job on real processes. It is part of the short tier, so it needs neither root nor other programs."""

from pathlib import Path

import pytest

from tests.framework.agents import Cluster
from tests.framework.workloads.smoke import run_main_job

pytestmark = pytest.mark.processes("crashes")


def test_services_and_keys_survive_the_loss_of_the_leader(tmp_path: Path) -> None:
    run_main_job(Cluster(tmp_path, 3, clients=1))
