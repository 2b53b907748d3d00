"""Requests for the history while a server runs the previous release."""

from pathlib import Path

from tests.cluster.agents import Cluster, running

from .releases import Release


def test_client_explains_that_its_server_is_too_old(tmp_path: Path, previous: Release) -> None:
    cluster = Cluster(tmp_path, 1, clients=1)
    cluster.servers[0].prefix = previous.prefix
    with running(cluster):
        status, _, body = cluster.clients[0].status_of("GET", "/v1/history/checks")
        assert status == 501
        assert b"older release" in body
