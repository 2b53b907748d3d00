"""A split in a cluster that still has agents of the previous release is either kept or rejected."""

from pathlib import Path

import pytest

from tests.framework.agents import Cluster, running
from tests.framework.operations.acls import Operator

from .releases import Release

pytestmark = pytest.mark.long


def test_older_client_draws_parts_but_cannot_write_them(tmp_path: Path, previous: Release) -> None:
    cluster = Cluster(tmp_path, 1, clients=1)
    server, client = cluster.agents
    client.prefix = previous.prefix
    with running(cluster):
        for number, tag in enumerate(("blue", "green", "red"), 1):
            service = {"Service": "shop", "Tags": [tag]}
            server.http("PUT", "/v1/catalog/register", {"Node": tag, "Address": f"10.0.0.{number}", "Service": service})
        Operator(server).run("query", "split", "shop", "blue=1", "green=1", "red=0")
        for parts in (("shop", "red=1"), ("-reset", "shop")):
            assert "Upgrade it" in Operator(client).run("query", "split", *parts, code=1).err
        answers = {" ".join(str(each.rdata) for each in client.dns("shop.query.consul").rr) for _ in range(60)}
        assert answers == {"10.0.0.1", "10.0.0.2"}


def test_older_server_rejects_a_split(tmp_path: Path, previous: Release) -> None:
    cluster = Cluster(tmp_path, 1, clients=1)
    server, client = cluster.agents
    server.prefix = previous.prefix
    with running(cluster):
        assert "Upgrade" in Operator(client).run("query", "split", "-force", "shop", "blue=1", code=1).err
        assert server.http("GET", "/v1/query") == []
        client.http("POST", "/v1/query", {"Name": "shop", "Service": {"Service": "consul", "Splits": []}})
        assert len(client.dns("shop.query.consul").rr) == 1
