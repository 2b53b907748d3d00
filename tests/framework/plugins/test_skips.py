"""The check of skips, in real runs of pytest."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.framework.paths import ROOT

LISTED_FILE = "tests/unit/config/sources/test_read.py"
TEST = "import pytest\ndef test_passes(): pass\ndef test_skips(): pytest.skip({!r})\n"
MODULE = "import pytest\npytest.importorskip('no_such_module')\n"


@pytest.mark.parametrize(
    ("name", "text", "options", "status"),
    [
        (LISTED_FILE, TEST.format("root may read everything"), [], 0),
        (LISTED_FILE, TEST.format("another reason"), [], 1),
        ("tests/test_other.py", TEST.format("root may read everything"), ["-p", "xdist.plugin", "-n", "1"], 1),
        ("tests/test_other.py", MODULE, [], 1),
    ],
)
def test_only_listed_skips_pass(tmp_path: Path, name: str, text: str, options: list[str], status: int) -> None:
    (tmp_path / name).parent.mkdir(parents=True)
    (tmp_path / name).write_text(text)
    (tmp_path / "test_first.py").write_text("def test_passes(): pass\n")
    command = [sys.executable, "-P", "-m", "pytest", "-o", f"pythonpath={ROOT}", "-p", "tests.conftest", "--only-listed-skips"]
    # Loading all plugins takes most of the time of such a run, and without the seed pytest would start twice.
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONHASHSEED": "0"}
    run = subprocess.run([*command, *options], cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert (run.returncode, "UNLISTED SKIP" in run.stdout) == (status, status != 0), run.stdout + run.stderr
