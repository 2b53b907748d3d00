"""A data directory and a backup that release 0.4.0 writes and cannot read, because a frame has more than 64 MiB."""

from pathlib import Path

import pytest

from tests.cli.programs import run
from tests.cluster.agents import Agent, Cluster, running

from .releases import CURRENT, FREQUENT_SNAPSHOTS, Release, stop, wait_for_snapshot

TAGS = [f"{number:02}".ljust(4092, "x") for number in range(32)]


def register(server: Agent) -> None:
    node = {"Node": "large", "Address": "192.0.2.1", "Service": {"Service": "web", "Tags": TAGS}}
    server.http("PUT", "/v1/catalog/register", node)
    for start in range(0, 500, 100):
        checks = [{"CheckID": f"c{start + each}", "ServiceID": "web", "Notes": "n" * 3500} for each in range(100)]
        server.http("PUT", "/v1/catalog/register", {"Node": "large", "SkipNodeUpdate": True, "Checks": checks}, timeout=60)


def has_last_check(server: Agent) -> bool:
    [check] = server.http("GET", "/v1/health/node/large?consistent&filter=CheckID==c499", timeout=60)
    return bool(check["ServiceTags"] == TAGS)


@pytest.mark.long
def test_oversized_frames_load_and_allow_a_rollback(tmp_path: Path, release_0_4: Release) -> None:
    backup = str(tmp_path / "backup.snap")
    with running(Cluster(tmp_path, 1, flags=[FREQUENT_SNAPSHOTS])) as cluster:
        [server] = cluster.servers
        register(release_0_4.start(server))
        address = f"{server.address}:8500"
        assert run("snapshot", "save", backup, address=address).code == 0
        assert "a frame has" in run("snapshot", "restore", backup, address=address).err
        wait_for_snapshot(server)
        stop(server)

        assert has_last_check(CURRENT.start(server))
        assert "skipping damaged snapshot" not in server.log()
        wait_for_snapshot(server)
        server.http("PUT", "/v1/catalog/deregister", {"Node": "large"})
        assert run("snapshot", "restore", backup, address=address).code == 0
        assert has_last_check(server)

        assert has_last_check(release_0_4.start(server))
