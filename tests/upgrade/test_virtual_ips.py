"""Virtual IPs beside a server of the previous release, which drops them."""

from functools import partial
from pathlib import Path

import pytest

from tests.cluster.agents import Agent, Cluster, running, until
from tests.features.mesh.test_virtual_ips import register_sidecar, resolve

from .releases import CURRENT, FREQUENT_SNAPSHOTS, Release, wait_for_snapshot


def has_addresses(server: Agent, expected: dict[str, str]) -> bool:
    return all(resolve(server, f"{name}.virtual.consul") == [address] for name, address in expected.items())


@pytest.mark.long
def test_server_gets_the_addresses_again_after_its_rollback(tmp_path: Path, previous: Release) -> None:
    with running(Cluster(tmp_path, 3, flags=[FREQUENT_SNAPSHOTS])) as cluster:
        leader, follower = cluster.leader(), cluster.followers()[0]
        for name in ("web", "db"):
            register_sidecar(leader, name)
        leader.http("PUT", "/v1/catalog/deregister", {"Node": "n1", "ServiceID": "web-proxy"})
        until(lambda: not resolve(leader, "web.virtual.consul"), "the release")
        previous.start(follower)
        manual = {"Service": "db", "ManualVIPs": []}
        until(lambda: leader.status_of("PUT", "/v1/internal/service-virtual-ip", manual)[0] == 500, "the older server to count")
        register_sidecar(leader, "api")
        wait_for_snapshot(follower)
        CURRENT.start(follower)
        for server in cluster.servers:
            until(partial(has_addresses, server, {"db": "240.0.0.2", "api": "240.0.0.3"}), f"the addresses on {server.name}")
