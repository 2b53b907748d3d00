"""An exclusive name in a cluster with agents of the previous release."""

import pytest

from tests.framework.agents import Cluster, running
from tests.framework.waiting import until

from .releases import CURRENT


@pytest.mark.long
def test_exclusive_name_takes_effect_when_the_last_server_is_upgraded(tmp_path, previous):
    cluster = Cluster(tmp_path, 2, clients=1)
    new, old, client = cluster.agents
    old.prefix = client.prefix = previous.prefix

    def read(agent, path="health/service/db?passing"):
        return [row["Node"]["Node"] for row in agent.http("GET", f"/v1/{path}")]

    with running(cluster):
        for node in "ba":
            service = {"Service": "db", "Meta": {"exclusive": "true"}}
            client.http("PUT", "/v1/catalog/register", {"Node": node, "Address": "192.0.2.1", "Service": service})
        client.http("POST", "/v1/query", {"Name": "db", "Service": {"Service": "db"}})
        assert read(new) == read(old) == ["a", "b"]
        CURRENT.start(old)
        until(lambda: read(new) == read(old) == ["b"], "the holder")
        # An older client ignores the marks, but the servers select for a prepared query.
        assert until(lambda: read(client), "a server") == read(client, "health/service/db?passing&index=1") == ["a", "b"]
        assert [row["Node"]["Node"] for row in client.http("GET", "/v1/query/db/execute")["Nodes"]] == ["b"]
        assert not any("Traceback" in agent.log() for agent in cluster.agents)
