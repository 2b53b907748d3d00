"""Data of the releases before the previous one. Their backups still exist, and a cluster may still have their logs and snapshots.

`scripts/support/record-release` wrote the files in `earlier/`, and no longer changes them.
"""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.agents import Agent
from tests.features.ranges.cluster import SETTLE_SECONDS
from tests.support.tiers import split_cases

from . import complete_data, sample_data
from .releases import BACKUP, COMPLETE, CURRENT, DATA_DIR, EARLIER, RESPONSES, Release, unpack_data_dirs

RECORDINGS = sorted(EARLIER.iterdir())
COMPLETE_RECORDINGS = pytest.mark.parametrize(
    "recording", sorted(EARLIER.glob(f"*/{COMPLETE.name}")), ids=lambda folder: folder.parent.name
)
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


# The data directories of the later releases are loaded below, with all kinds of data.
@pytest.mark.parametrize("recording", split_cases(short=RECORDINGS[:1], long=RECORDINGS[1:]), ids=lambda folder: folder.name)
def test_data_directory_survives_two_upgrades(server: Agent, previous: Release, recording: Path) -> None:
    unpack_data_dirs(recording / DATA_DIR.name, server.data_dir.parent)
    verify(CURRENT.start(previous.start(server)), recording, local=True)


@pytest.mark.parametrize("recording", RECORDINGS, ids=lambda folder: folder.name)
def test_backup_is_restored(server: Agent, recording: Path) -> None:
    CURRENT.start(server).http("PUT", "/v1/snapshot", (recording / BACKUP.name).read_bytes())
    verify(server, recording, local=False)


@COMPLETE_RECORDINGS
def test_data_directories_with_all_kinds_of_data_are_loaded(tmp_path: Path, recording: Path) -> None:
    unpack_data_dirs(recording / DATA_DIR.name, tmp_path)
    with complete_data.run_servers(CURRENT, tmp_path, recording) as cluster:
        verify(cluster.servers[0], recording, local=True)


@pytest.mark.long
@COMPLETE_RECORDINGS
def test_backup_with_all_kinds_of_data_is_restored(tmp_path: Path, recording: Path) -> None:
    with complete_data.run_servers(CURRENT, tmp_path, recording) as cluster:
        server = cluster.servers[0]
        server.http("PUT", "/v1/snapshot", (recording / BACKUP.name).read_bytes(), timeout=SETTLE_SECONDS)
        verify(server, recording, local=False)
