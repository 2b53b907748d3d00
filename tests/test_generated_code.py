"""The modules and type stubs that are compiled from `.proto` files."""

import subprocess
import sys
from pathlib import Path

from tests.framework.paths import ROOT

SCRIPT = "scripts/support/compile_protos.py"


def test_generated_protobuf_code_is_current(tmp_path: Path) -> None:
    subprocess.run([sys.executable, ROOT / SCRIPT, tmp_path], check=True)
    files = [path.relative_to(tmp_path) for path in tmp_path.rglob("*.py*")]
    assert files
    assert not [file for file in files if (tmp_path / file).read_bytes() != (ROOT / "src" / file).read_bytes()], f"run {SCRIPT}"
