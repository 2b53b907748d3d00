"""Fuzzing of all targets for a few seconds each. `scripts/dev/fuzz` runs longer, and with new inputs every time."""

import subprocess
from pathlib import Path

import pytest

from tests.framework.paths import ROOT


@pytest.mark.exhaustive
@pytest.mark.long
@pytest.mark.timeout(900)
def test_fuzzing_finds_no_fault(tmp_path: Path) -> None:
    # The seed is fixed, so that a finding is the result of a change and not of chance.
    command = [ROOT / "scripts/dev/fuzz", "all", "3", "--seed=1", f"--directory={tmp_path}"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
