"""Snapshot archives between agents of this release and of the previous one."""

import random
from pathlib import Path

import pytest

from tests.cluster.agents import Cluster, running

from .releases import Release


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
        assert client.status_of("PUT", "/v1/snapshot", archive[:-10])[0] == (500 if older == "client" else 400)
        assert client.get("saved/4") == b"changed"
        assert client.status_of("PUT", "/v1/snapshot", archive)[0] == 200
        assert client.get("saved/4") == value
