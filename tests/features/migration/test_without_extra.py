"""`migrate` in an installation without the extra `etcd`."""

import subprocess
import sys
from pathlib import Path

_PROGRAM = """
import runpy, sys
sys.modules.update({"bcrypt": None})
runpy.run_module("discovery", run_name="__main__")
"""


def migrate(*arguments: str) -> str:
    command = [sys.executable, "-c", _PROGRAM, "migrate", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=120).stderr


def test_only_the_migration_from_etcd_needs_the_extra(tmp_path: Path) -> None:
    flags = ("-dry-run", "-server", "-bind=127.0.0.1", f"-data-dir={tmp_path}")
    assert "cannot read from Consul" in migrate("consul", f"-http-addr=unix://{tmp_path}/missing", *flags)
    assert "install it with" in migrate("etcd", *flags)
