"""Snapshot archives between agents of this release and of the previous one."""

import io
import random
from pathlib import Path

import pytest

from discovery.wire.archive import OWN_VERSION, verify
from tests.framework.agents import Agent, Cluster, running

from .releases import CURRENT, Release


@pytest.mark.parametrize("older", ["server", "client"])
def test_archive_is_saved_and_restored_through_other_release(tmp_path: Path, previous: Release, older: str) -> None:
    cluster, value = Cluster(tmp_path, 1, clients=1), random.Random(1).randbytes(500_000)
    [server], [client] = cluster.servers, cluster.clients
    (server if older == "server" else client).prefix = previous.prefix
    with running(cluster):
        for number in range(5):
            client.put(f"saved/{number}", value)
        archive = client.exchange("GET", "/v1/snapshot")[2]
        client.put("saved/4", b"changed")
        assert client.status_of("PUT", "/v1/snapshot", archive[:-10])[0] == 400
        assert client.get("saved/4") == b"changed"
        assert client.status_of("PUT", "/v1/snapshot", archive)[0] == 200
        assert client.get("saved/4") == value


def test_previous_release_restores_archive_of_this_one(tmp_path: Path, previous: Release) -> None:
    newer, older = (Agent(tmp_path, name, "-dev") for name in ("newer", "older"))
    try:
        CURRENT.start(newer).put("saved", b"value")
        archive = newer.exchange("GET", "/v1/snapshot")[2]
        assert verify(io.BytesIO(archive)).version == OWN_VERSION
        previous.start(older).http("PUT", "/v1/snapshot", archive)
        assert older.get("saved") == b"value"
    finally:
        newer.kill()
        older.kill()
