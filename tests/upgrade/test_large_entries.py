"""Configuration entries above a limit that the previous release has written to its log."""

from pathlib import Path

import pytest

from tests.cluster.agents import Cluster, background, running, until
from tests.security.test_entry_costs import HTTP, SHAPES, WARNING, request, write

from .releases import CURRENT, Release


@pytest.mark.long
def test_entry_that_stops_the_previous_release_is_named_and_deleted(tmp_path: Path, previous: Release) -> None:
    resolver, router = SHAPES["routes x datacenters"](5000, 5000)
    with running(Cluster(tmp_path, 1)) as cluster, background() as pool:
        [server] = cluster.servers
        assert request(server, "PUT", "config", SHAPES["routes x datacenters"](500, 800)[0])[0] == 400
        write(previous.start(server), HTTP, resolver)
        pool.submit(request, server, "PUT", "config", router)
        files = server.data_dir / "raft"
        until(lambda: any(b"service-router" in each.read_bytes() for each in files.rglob("*") if each.is_file()), "the entry")
        server.kill()

        CURRENT.start(server)
        until(lambda: f'{WARNING}, delete or shrink it: kind="discovery chain" name=web' in server.log(), "the warning")
        assert request(server, "GET", "config/service-router/web")[0] == 200
        assert request(server, "GET", "discovery-chain/web")[0] == 400
        server.http("DELETE", "/v1/config/service-router/web")
        server.http("DELETE", "/v1/config/service-resolver/web")
        assert request(server, "GET", "discovery-chain/web")[0] == 200
