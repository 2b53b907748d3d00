"""Data directories and backups across releases."""

import json
from base64 import b64decode
from functools import partial
from pathlib import Path

import pytest

from tests.framework.agents import Agent, Cluster, running
from tests.framework.waiting import until

from . import sample_data
from .releases import BACKUP, CURRENT, DATA_DIR, RESPONSES, VERSION, Release, unpack_data_dirs


def test_recorded_data_is_from_the_previous_release(previous: Release) -> None:
    assert VERSION.read_text().strip() == previous.version, "run scripts/support/record-release"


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


@pytest.mark.long
def test_servers_that_are_killed_together_keep_their_votes_in_the_other_release(tmp_path: Path, previous: Release) -> None:
    cluster = Cluster(tmp_path, 3)
    for number, release in enumerate((previous, CURRENT, previous, CURRENT)):
        for server in cluster.servers:
            server.prefix = release.prefix
        with running(cluster):
            until(partial(cluster.servers[0].put, f"key{number}", b""), "a write")
            assert len(cluster.leader().http("GET", "/v1/kv/key?keys")) == number + 1
    assert not list(tmp_path.glob("*/raft/damaged-*"))


def test_backup_of_previous_release_is_restored(server: Agent) -> None:
    CURRENT.start(server)
    server.http("PUT", "/v1/snapshot", BACKUP.read_bytes())
    sample_data.verify(server, json.loads(RESPONSES.read_text()), local=False)


def test_data_directory_of_later_release_stops_the_start(server: Agent) -> None:
    server.data_dir.mkdir()
    (server.data_dir / "format-version").write_text("99\n")
    assert server.start().wait() == 1
    assert "has format 99, expected 1 or 2; use the release that wrote it" in server.log()
    assert not (server.data_dir / "raft").exists()


@pytest.mark.long
def test_both_releases_read_and_write_one_history(tmp_path: Path, previous: Release) -> None:
    agent = Agent(tmp_path, "s1", "-server", "-bootstrap", '-hcl=history { retention = "1d" kv_prefixes = ["app/"] }')
    written: list[bytes] = []

    def is_recorded() -> bool:
        return [b64decode(row["Value"]) for row in agent.http("GET", "/v1/history/kv?key=app/a")["Rows"]] == written[::-1]

    def is_erased(key: str) -> bool:
        return bool(agent.http("GET", f"/v1/history/erasure?key={key}")["Erased"])

    try:
        for number, release in enumerate((previous, CURRENT, previous, CURRENT)):
            release.start(agent)
            written.append(b"%d" % number)
            assert agent.put("app/a", written[-1])
            until(is_recorded, "all versions")
            # An erasure copies all other rows, with their checksums.
            agent.http("PUT", f"/v1/history/erasure?key=app/other{number}")
            until(partial(is_erased, f"app/other{number}"), "the erasure")
            until(is_recorded, "all versions after the erasure")
    finally:
        agent.kill()


@pytest.mark.long
def test_callers_survive_upgrade_and_rollback(tmp_path: Path, previous: Release) -> None:
    agent = Agent(tmp_path, "s1", "-server", "-bootstrap", "-hcl=callers { enabled = true }")
    services: list[str] = []
    try:
        for number, release in enumerate((previous, CURRENT, previous)):
            services.append(f"web{number}")
            release.start(agent).dns(f"web{number}.service.consul")
            until(lambda: all(agent.http("GET", f"/v1/callers?service={name}")["Callers"] for name in services), "all callers")
    finally:
        agent.kill()
