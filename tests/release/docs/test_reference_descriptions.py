"""The generator of the references reports missing and obsolete descriptions. `test_site.py` runs it on the real pages."""

import shutil
import subprocess
import sys
from pathlib import Path

from tests.framework.paths import ROOT

PROBLEMS = [
    ("descriptions/configuration.yml", "  pid_file:", "  pid_path:", ["add a description of pid_file", "remove pid_path"]),
    ("descriptions/metrics.yml", "Writes proposed to Raft.", "As in Consul.", ["raft.apply needs a description"]),
    ("descriptions/alerts.yml", "    action:", "    other:", ["The action of RaftNoLeader needs a description"]),
    ("descriptions/fields.yml", "  LockIndex:", "  Locks:", ["DirEntry.LockIndex needs a description", "remove Locks in"]),
    (
        "descriptions/endpoints.yml",
        "PUT /v1/txn:",
        "PUT /v1/tx:",
        ["add the ACL permissions of PUT /v1/txn", "remove PUT /v1/tx,"],
    ),
    ("cli.md", "`discovery kv get`", "`discovery kv read`", ["cli.md is out of date"]),
]
"""File in `docs/reference/`, a text in it, its replacement, and the expected messages."""


def test_check_reports_each_kind_of_error(tmp_path: Path) -> None:
    for directory in ("docs/reference", "monitoring", "scripts/support/references", "benchmarks/results", "tests/framework"):
        shutil.copytree(ROOT / directory, tmp_path / directory)
    for name, text, replacement, _ in PROBLEMS:
        file = tmp_path / "docs/reference" / name
        file.write_text(file.read_text().replace(text, replacement))
    command = [sys.executable, "-m", "scripts.support.references", "--check"]
    check = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert check.returncode == 1
    assert [message for *_, messages in PROBLEMS for message in messages if message not in check.stderr] == []
