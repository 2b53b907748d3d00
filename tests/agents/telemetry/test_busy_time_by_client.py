"""Real agents charge their time to the client and the endpoint of each request."""

from pathlib import Path
from typing import Any

import pytest

from tests.framework.agents import Agent, Cluster, running
from tests.framework.waiting import until

pytestmark = [pytest.mark.processes("real clock"), pytest.mark.long]


def list_busy_clients(agent: Agent) -> list[dict[str, str]]:
    gauges = agent.http("GET", "/v1/agent/metrics")["Gauges"]
    return [each["Labels"] for each in gauges if each["Name"].endswith("runtime.busy_client")]


def test_flood_through_a_client_agent_is_named_by_both_agents(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1, flags=["-ui"])) as cluster:
        (server,), (client,) = cluster.servers, cluster.clients
        for first in range(0, 6400, 64):
            server.http("PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": f"a/{first + each}"}} for each in range(64)])

        def find_names() -> Any:
            for _ in range(20):
                client.exchange("GET", "/v1/kv/a/?recurse")
            (report,) = client.http("GET", "/v1/internal/ui/servers")["Servers"]
            return (
                ("127.0.0.1", "KVS.List") in [(each["Address"], each["Endpoint"]) for each in report["Load"]["Clients"]]
                and {"client": "127.0.0.1", "endpoint": "KVS.List"} in list_busy_clients(server)
                and {"client": "127.0.0.1", "endpoint": "GET /v1/kv/"} in list_busy_clients(client)
            )

        until(find_names, "the agents to name the flood", 120)
