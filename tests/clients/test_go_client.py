"""The official Go client and its test helper against our agent. The tests themselves are in `go_client/`."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

MODULE = Path(__file__).parent / "go_client"


def has_suitable_go() -> bool:
    """Return whether Go is installed, in at least the version that `go.mod` names."""
    return bool(shutil.which("go")) and subprocess.run(["go", "list", "-m"], cwd=MODULE, capture_output=True).returncode == 0


@pytest.mark.skipif(not has_suitable_go(), reason="go is not in PATH, or older than tests/clients/go_client/go.mod requires")
def test_go_test_helper_starts_the_agent(tmp_path: Path) -> None:
    (tmp_path / "consul").symlink_to(Path(sys.executable).with_name("discovery"))
    variables = {**os.environ, "PATH": f"{tmp_path}{os.pathsep}{os.environ['PATH']}"}
    result = subprocess.run(["go", "test", "-count=1", "."], cwd=MODULE, env=variables, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
