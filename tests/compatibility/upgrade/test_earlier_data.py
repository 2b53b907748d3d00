"""Data of the releases before the previous one. Their backups still exist, and a cluster may still have their logs and snapshots.

`scripts/support/record-release` wrote the files in `earlier/`, and no longer changes them.
"""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from tests.framework.agents import Agent
from tests.framework.features.ranges import SETTLE_SECONDS
from tests.framework.plugins.tiers import split_cases
from tests.framework.waiting import until

from . import complete_data, sample_data
from .releases import BACKUP, COMPLETE, CURRENT, DATA_DIR, EARLIER, RESPONSES, build_release, stop, unpack_data_dirs

RECORDINGS = sorted(EARLIER.iterdir())
WITH_OLD_ENTRIES = [EARLIER / version for version in ("0.2.0", "0.3.0", "0.4.0")]
ADVISED_COMMIT = "847c8c30"
"""Commit of release 0.5.0, the last one that can apply old log entries."""
COMPLETE_RECORDINGS = pytest.mark.parametrize(
    "recording", sorted(EARLIER.glob(f"*/{COMPLETE.name}")), ids=lambda directory: directory.parent.name
)
ADVISED_SETTINGS = "raft_snapshot_threshold = 1 raft_trailing_logs = 1"
ADVICE = f"Run 0.5.0 on each server with -hcl='{ADVISED_SETTINGS}'"
ADVISED_FLAGS = (f"-hcl={ADVISED_SETTINGS}", '-hcl=raft_snapshot_interval = "500ms"')
"""The interval only shortens the wait."""
EMPTY_IN_ONE_RELEASE = {
    *("PeerName", "Mode", "Interval", "Timeout", "ExposedPort", "TransparentProxy", "Peer", "SamenessGroup", "Targets"),
    *("DefaultAddr", "DefaultPort", "Description", "Meta"),
}
"""Fields that one release shows with an empty value and the other omits."""


def select_common_fields(response: Any) -> Any:
    """Return a response without the fields that only one of the releases shows."""
    if isinstance(response, list):
        return list(map(select_common_fields, response))
    if not isinstance(response, dict):
        return response
    added = ("Hash",) if "Kind" in response else ("Datacenter",) if "ContentHash" in response else ()
    return {
        field: select_common_fields(value)
        for field, value in response.items()
        if field not in added and (value or field not in EMPTY_IN_ONE_RELEASE)
    }


def compare(found: Any, expected: Any, path: str) -> None:
    # Release 0.3.0 shows an empty status for API gateways and their routes.
    if path.startswith("config/") and expected.get("Status") == {}:
        found = {**found, "Status": {}}
    sample_data.compare(select_common_fields(found), select_common_fields(expected), path)


def verify(server: Agent, recording: Path, *, local: bool) -> None:
    complete_data.verify(server, json.loads((recording / RESPONSES.name).read_text()), local=local, compare=compare)


def read_files(server: Agent) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in server.data_dir.rglob("*") if file.is_file() and file.suffix != ".lock"}


def expect_refusal(server: Agent) -> None:
    """Assert that the current release names the step with 0.5.0, and leaves the data directory unchanged."""
    files = read_files(server)
    server.prefix = CURRENT.prefix
    assert server.start().wait() == 1
    assert ADVICE in server.log()
    after = read_files(server)
    assert [file for file in files | after if files.get(file) != after.get(file)] == []


def wait_for_advised_line(server: Agent) -> None:
    until(lambda: re.search(r'(?m)^(?!.*range=).*[^"]snapshot taken', server.log()), "a snapshot of the main group")


def read_raft_index(server: Agent, name: str) -> int:
    return int(server.http("GET", "/v1/agent/self")["Stats"]["raft"][name])


def take_advised_snapshots(work: Path, recording: Path) -> None:
    with complete_data.run_servers(build_release(ADVISED_COMMIT), work, recording, *ADVISED_FLAGS) as cluster:
        # A snapshot during the replay of the log lacks the later old entries. So the guide says to write a key first.
        old_index = read_raft_index(cluster.leader(), "last_log_index")
        cluster.leader().http("DELETE", "/v1/kv/missing")

        def have_snapshots() -> bool:
            return all(read_raft_index(server, "last_snapshot_index") >= old_index for server in cluster.servers)

        until(have_snapshots, "snapshots with all old entries")


# The data directories of the later releases are loaded below, with all kinds of data.
@pytest.mark.parametrize(
    "recording", split_cases(short=WITH_OLD_ENTRIES[:1], long=WITH_OLD_ENTRIES[1:]), ids=lambda directory: directory.name
)
def test_data_directory_is_refused_until_the_advised_snapshot(server: Agent, recording: Path) -> None:
    advised = build_release(ADVISED_COMMIT)
    unpack_data_dirs(recording / DATA_DIR.name, server.data_dir.parent)
    expect_refusal(server)
    stop(advised.start(server))
    expect_refusal(server)
    server.flags += ADVISED_FLAGS
    wait_for_advised_line(advised.start(server))
    verify(CURRENT.start(server), recording, local=True)


@pytest.mark.parametrize("recording", RECORDINGS, ids=lambda directory: directory.name)
def test_backup_is_restored(server: Agent, recording: Path) -> None:
    CURRENT.start(server).http("PUT", "/v1/snapshot", (recording / BACKUP.name).read_bytes())
    verify(server, recording, local=False)


@COMPLETE_RECORDINGS
@pytest.mark.long
def test_data_directories_with_all_kinds_of_data_are_loaded(tmp_path: Path, recording: Path) -> None:
    unpack_data_dirs(recording / DATA_DIR.name, tmp_path)
    if recording.parent in WITH_OLD_ENTRIES:
        take_advised_snapshots(tmp_path, recording)
    with complete_data.run_servers(CURRENT, tmp_path, recording) as cluster:
        verify(cluster.servers[0], recording, local=True)


@pytest.mark.long
@COMPLETE_RECORDINGS
def test_backup_with_all_kinds_of_data_is_restored(tmp_path: Path, recording: Path) -> None:
    with complete_data.run_servers(CURRENT, tmp_path, recording) as cluster:
        server = cluster.servers[0]
        server.http("PUT", "/v1/snapshot", (recording / BACKUP.name).read_bytes(), timeout=SETTLE_SECONDS)
        verify(server, recording, local=False)
