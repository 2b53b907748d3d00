"""Files of the previous release, and agents that run a chosen release."""

import fcntl
import json
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from pathlib import Path
from typing import NamedTuple

import pytest

import discovery
from tests.framework.agents import Agent
from tests.framework.paths import ROOT
from tests.framework.waiting import until

_BUILDS = ROOT / "build/releases"

FILES = Path(__file__).parent / "previous"
DATA_DIR = FILES / "data-dir.tar.gz"
BACKUP = FILES / "backup.snap"
RESPONSES = FILES / "responses.json"
MORE_RESPONSES = FILES / "more-responses.json"
"""Responses about the client, and about writes that only some releases accept."""
ODD_CASES = FILES / "odd-cases.json"
"""Whether the release has accepted each case of `odd_data.py`."""
FORMATS = FILES / "formats.json"
VERSION = FILES / "version"
"""File with the version of the release that wrote the data."""
COMPLETE = FILES / "complete"
"""Directory with files of the same names for three servers (`complete_data.py`)."""
EARLIER = FILES.parent / "earlier"
"""Directory with the data of each release before the previous one. It has the layout of `FILES`.

The names are versions, or commits that were distributed between two releases.
"""

FREQUENT_SNAPSHOTS = '-hcl=raft_snapshot_threshold = 1 raft_snapshot_interval = "500ms" raft_trailing_logs = 1'


class Release(NamedTuple):
    """Version, and the directory that contains its package. All releases use the libraries of the tests."""

    version: str
    directory: Path

    @property
    def prefix(self) -> list[str]:
        """First words of a command whose Python imports this release."""
        return ["env", "-u", "PYTHONDONTWRITEBYTECODE", f"PYTHONPATH={self.directory}"]

    def start(self, agent: Agent) -> Agent:
        """Start or restart `agent` with this release, and wait until it knows a leader."""
        stop(agent)
        agent.prefix = self.prefix
        agent.start().ready()
        assert until(lambda: agent.http("GET", "/v1/agent/version"), "a valid token")["HumanVersion"] == self.version
        return agent


CURRENT = Release(discovery.__version__, Path(discovery.__file__).parents[1])


def export_commit(commit: str, directory: Path, *paths: str) -> None:
    """Write `paths` of a commit, or all its files, into `directory`. Skip the test if the git history is not available."""
    probe = ["git", "cat-file", "-e", commit]
    if not shutil.which("git") or subprocess.run(probe, cwd=ROOT, capture_output=True, check=False).returncode:
        pytest.skip(f"commit {commit} of an earlier release is missing; use a full git clone, or run git fetch --unshallow")
    archive = subprocess.check_output(["git", "archive", commit, *paths], cwd=ROOT)
    subprocess.run(["tar", "-x"], input=archive, cwd=directory, check=True)


def build_release(commit: str) -> Release:
    """Build and unpack the wheel of a commit, without network access. Parallel workers and later runs share the result."""
    directory = _BUILDS / commit
    _BUILDS.mkdir(parents=True, exist_ok=True)
    with directory.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not directory.exists():
            # The rename is atomic, so an interrupted build is never reused.
            with tempfile.TemporaryDirectory(dir=_BUILDS) as work:
                _build_unpacked_wheel(commit, Path(work)).rename(directory)
    [metadata] = directory.glob("*.dist-info")
    return Release(metadata.stem.partition("-")[2], directory)


def _build_unpacked_wheel(commit: str, work: Path) -> Path:
    export_commit(commit, work, "src", "pyproject.toml", "README.md", "LICENSE")
    build = "import setuptools.build_meta as backend; backend.build_wheel('dist')"
    subprocess.run([sys.executable, "-c", build], cwd=work, stdout=subprocess.DEVNULL, check=True)
    [wheel] = work.glob("dist/*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(work / "unpacked")
    return work / "unpacked"


def stop(agent: Agent) -> None:
    """Stop an agent as a service manager does, if it runs."""
    if agent.process is not None:
        agent.signal(signal.SIGTERM)
        agent.wait()


def save_data_dirs(file: Path, *agents: Agent) -> None:
    """Archive the data directories of stopped agents, without the boot ID of this machine."""
    with tarfile.open(file, "w:gz") as archive:
        for agent in agents:
            _set_boot_id(agent.data_dir, "recorded")
            archive.add(agent.data_dir, agent.name)


def unpack_data_dirs(file: Path, directory: Path) -> None:
    """Extract data directories with the boot ID of this machine, because an agent drops the results of checks after a reboot."""
    with tarfile.open(file) as archive:
        archive.extractall(directory)
    _set_boot_id(directory, Path("/proc/sys/kernel/random/boot_id").read_text().strip())


def _set_boot_id(directory: Path, boot_id: str) -> None:
    for heartbeat in directory.glob("**/checks/alive/*"):
        heartbeat.write_text(json.dumps(json.loads(heartbeat.read_text()) | {"Boot": boot_id}))


def wait_for_snapshot(server: Agent) -> None:
    """Wait until a server with `FREQUENT_SNAPSHOTS` has one with all earlier writes. The first new one may have begun before."""
    earlier = _list_snapshots(server)
    until(lambda: server.put("filler", b"") and len(_list_snapshots(server) - earlier) > 1, "a snapshot with all writes")


def _list_snapshots(agent: Agent) -> set[Path]:
    return set(agent.data_dir.glob("raft/snapshots/*.snapshot"))
