"""No cache keeps the result of a prepared query after the token that is stored in the query has been deleted."""

from pathlib import Path

import pytest

from tests.framework.agents import BackEnd, Cluster, running
from tests.framework.operations.acls import MANAGEMENT, call

_SETTINGS = f"""-hcl=
acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT}" agent = "{MANAGEMENT}" }} }}
dns_config {{ use_cache = true serve_stale_for = "1h" }}
"""


@pytest.mark.parametrize("deletes_query", [False, True])
def test_deleted_token_of_a_prepared_query_ends_its_results(tmp_path: Path, back_end: BackEnd, deletes_query: bool) -> None:
    with running(Cluster(tmp_path, 1, clients=1, flags=[_SETTINGS])) as cluster:
        server = cluster.leader()
        token = call(server, "PUT", "acl/token", {"Policies": [{"Name": "global-management"}]})[1]
        query = call(server, "POST", "query", {"Name": "q", "Token": token["SecretID"], "Service": {"Service": "consul"}})[1]
        for agent in cluster.agents:
            assert call(agent, "GET", "query/q/execute?cached", token="")[1]["Nodes"]
            assert agent.dns("q.query.consul").rr

        call(server, "DELETE", f"acl/token/{token['AccessorID']}")
        if deletes_query:
            call(server, "DELETE", f"query/{query['ID']}")
        assert not any(agent.dns("q.query.consul").rr for agent in cluster.agents)
        back_end.sleep(31)
        statuses = [call(agent, "GET", "query/q/execute?cached", token="")[0] for agent in cluster.agents]
        assert statuses == [404 if deletes_query else 403] * 2

        server.kill()
        assert not cluster.clients[0].dns("q.query.consul").rr
        assert call(cluster.clients[0], "GET", "query/q/execute?cached", token="")[0] == 500
