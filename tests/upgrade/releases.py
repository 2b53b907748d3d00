"""Files of the previous release, and agents that run a chosen release."""

import json
import signal
import tarfile
import zipfile
from pathlib import Path
from typing import NamedTuple

import discovery
from tests.cluster.agents import Agent, until

FILES = Path(__file__).parent / "previous"
DATA_DIR = FILES / "data-dir.tar.gz"
BACKUP = FILES / "backup.snap"
RESPONSES = FILES / "responses.json"
COMPLETE = FILES / "complete"
"""Folder with files of the same names for three servers (`complete_data.py`)."""
EARLIER = FILES.parent / "earlier"
"""Folder with the data of each release before the previous one, by version. It has the layout of `FILES`, without the wheel."""

FREQUENT_SNAPSHOTS = '-hcl=raft_snapshot_threshold = 1 raft_snapshot_interval = "500ms" raft_trailing_logs = 1'


class Release(NamedTuple):
    """Version, and the folder that contains its package. All releases use the libraries of the tests."""

    version: str
    folder: Path

    @property
    def prefix(self) -> list[str]:
        """First words of a command whose Python imports this release."""
        return ["env", "-u", "PYTHONDONTWRITEBYTECODE", f"PYTHONPATH={self.folder}"]

    def start(self, agent: Agent) -> Agent:
        """Start or restart `agent` with this release, and wait until it knows a leader."""
        stop(agent)
        agent.prefix = self.prefix
        agent.start().ready()
        assert until(lambda: agent.http("GET", "/v1/agent/version"), "a valid token")["HumanVersion"] == self.version
        return agent


CURRENT = Release(discovery.__version__, Path(discovery.__file__).parents[1])


def unpack_previous(folder: Path) -> Release:
    [wheel] = FILES.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(folder)
    return Release(wheel.name.split("-")[1], folder)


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


def unpack_data_dirs(file: Path, folder: Path) -> None:
    """Extract data directories with the boot ID of this machine, because an agent drops the results of checks after a reboot."""
    with tarfile.open(file) as archive:
        archive.extractall(folder)
    _set_boot_id(folder, Path("/proc/sys/kernel/random/boot_id").read_text().strip())


def _set_boot_id(folder: Path, boot_id: str) -> None:
    for heartbeat in folder.glob("**/checks/alive/*"):
        heartbeat.write_text(json.dumps(json.loads(heartbeat.read_text()) | {"Boot": boot_id}))


def wait_for_snapshot(server: Agent) -> None:
    """Wait until a server with `FREQUENT_SNAPSHOTS` has one with all earlier writes. The first new one may have begun before."""
    earlier = _list_snapshots(server)
    until(lambda: server.put("filler", b"") and len(_list_snapshots(server) - earlier) > 1, "a snapshot with all writes")


def _list_snapshots(agent: Agent) -> set[Path]:
    return set(agent.data_dir.glob("raft/snapshots/*.snapshot"))
