"""Data directories and backups across releases."""

import json

from tests.cluster.agents import Agent

from . import sample_data
from .releases import BACKUP, CURRENT, DATA_DIR, RESPONSES, Release, unpack_data_dirs


def test_data_directory_survives_upgrade_and_rollback(server: Agent, previous: Release) -> None:
    unpack_data_dirs(DATA_DIR, server.data_dir.parent)
    old = json.loads(RESPONSES.read_text())
    sample_data.verify(CURRENT.start(server), old)
    new = sample_data.write(server, "new")
    backup = server.exchange("GET", "/v1/snapshot")[2]

    sample_data.verify(previous.start(server), old | new)
    server.http("DELETE", "/v1/kv/?recurse")
    server.http("PUT", "/v1/snapshot", backup)
    sample_data.verify(server, old | new)


def test_backup_of_previous_release_is_restored(server: Agent) -> None:
    CURRENT.start(server)
    server.http("PUT", "/v1/snapshot", BACKUP.read_bytes())
    sample_data.verify(server, json.loads(RESPONSES.read_text()), local=False)


def test_data_directory_of_later_release_stops_the_start(server: Agent) -> None:
    server.data_dir.mkdir()
    (server.data_dir / "format-version").write_text("99\n")
    assert server.start().wait() == 1
    assert "has format 99, expected 1; use the release that wrote it" in server.log()
    assert not (server.data_dir / "raft").exists()
