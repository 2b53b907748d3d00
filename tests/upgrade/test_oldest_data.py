"""Data that release 0.2.0 has written. Its backups still exist, and an upgraded cluster may still have its log and snapshots.

`scripts/support/record-release` wrote the files in `oldest/`, and no longer changes them.
"""

import json
from pathlib import Path
from typing import Any

from tests.cluster.agents import Agent

from .releases import BACKUP, CURRENT, DATA_DIR, RESPONSES, Release, unpack_data_dirs

FILES = Path(__file__).parent / "oldest"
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


def verify(server: Agent, *, local: bool) -> None:
    for path, expected in json.loads((FILES / RESPONSES.name).read_text()).items():
        if local or not path.startswith("agent/"):
            assert select_common_fields(server.http("GET", f"/v1/{path}")) == select_common_fields(expected), path


def test_oldest_data_directory_survives_two_upgrades(server: Agent, previous: Release) -> None:
    unpack_data_dirs(FILES / DATA_DIR.name, server.data_dir.parent)
    verify(CURRENT.start(previous.start(server)), local=True)


def test_oldest_backup_is_restored(server: Agent) -> None:
    CURRENT.start(server).http("PUT", "/v1/snapshot", (FILES / BACKUP.name).read_bytes())
    verify(server, local=False)
