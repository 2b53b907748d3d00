"""A client agent of this release with a server of the previous one."""

from pathlib import Path

from tests.cluster.agents import Cluster, until
from tests.cluster.watching import watch_one_change

from .releases import CURRENT, Release


def test_client_subscribes_only_while_its_server_can(tmp_path: Path, previous: Release) -> None:
    cluster = Cluster(tmp_path, 1, clients=1)
    server, client = cluster.agents
    try:
        previous.start(server)
        CURRENT.start(client)
        assert [watch_one_change(client, server) for _ in range(2)] == ["blocking-query"] * 2
        CURRENT.start(server)
        until(lambda: watch_one_change(client, server) == "streaming", "a subscription after the upgrade", 120)
        assert "Traceback" not in client.log()
    finally:
        cluster.stop()
