"""Agents without a history get it from a server."""

from functools import partial
from pathlib import Path
from typing import Final
from unittest.mock import AsyncMock, Mock

from discovery.acl.identity import EVERYONE
from discovery.config.options import Options
from discovery.features.history.reading import endpoint
from discovery.features.history.reading.reader import HistoryReader
from discovery.features.history.schema import HistoryReply, HistoryRequest
from discovery.features.history.store import HistoryStore
from discovery.model.server_members import ALIVE
from tests.framework.agents import SHORT_TIMEOUTS, Agent, Cluster, run_agent, running
from tests.framework.waiting import until

ROOT: Final = "5a1d2f6e-7b3c-4d58-9e21-0c4b8f7a6d13"
ACL: Final = f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{ROOT}" }} }}'
HISTORY: Final = '-hcl=history { retention = "1d" }'
SINGLE: Final = ("-server", "-bootstrap")


def list_nodes(agent: Agent, token: str) -> set[str]:
    return {row["Node"] for row in agent.http("GET", f"/v1/history/catalog?token={token}")["Rows"]}


def wait_for_nodes(agent: Agent, token: str, expected: set[str]) -> None:
    until(lambda: list_nodes(agent, token) == expected, f"{agent.name} to show {expected}")


def test_history_follows_permissions_and_needs_no_leader(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3, clients=1, flags=[SHORT_TIMEOUTS, ACL, "-hcl=autopilot { cleanup_dead_servers = false }"])
    plain, first, second = cluster.servers
    (client,) = cluster.clients
    first.flags += (HISTORY,)
    second.flags += (HISTORY,)
    with running(cluster):
        policy = {"Name": "p", "Rules": 'node "s1" { policy = "read" }'}
        policy_id = plain.http("PUT", f"/v1/acl/policy?token={ROOT}", policy)["ID"]
        token = plain.http("PUT", f"/v1/acl/token?token={ROOT}", {"Policies": [{"ID": policy_id}]})["SecretID"]
        for agent in cluster.agents:
            wait_for_nodes(agent, ROOT, {"s1", "s2", "s3", "c1"})
            wait_for_nodes(agent, token, {"s1"})
            assert agent.status_of("GET", "/v1/history/gaps?token=unknown")[0] == 403
        plain.http("PUT", f"/v1/acl/policy/{policy_id}?token={ROOT}", {**policy, "Rules": 'node "c1" { policy = "read" }'})
        wait_for_nodes(client, token, {"c1"})

        path = f"/v1/history/catalog?token={ROOT}&limit=1"
        cursor = until(lambda: client.http("GET", f"{path}&agent=s3"), "a connection to s3")["Cursor"]
        for agent in cluster.agents:
            assert until(partial(agent.http, "GET", f"{path}&cursor={cursor}"), "a page")["Node"] == "s3"

        second.kill()
        assert plain.status_of("GET", f"{path}&cursor={cursor}")[0] == 503
        assert plain.http("GET", f"{path}&cursor={cursor}&optional")["Unreachable"] == ["s3"]
        page = until(lambda: plain.http("GET", f"{path}&after={cursor}"), "another history")
        assert (page["Node"], page["Reset"]) == ("s2", True)

        plain.kill()
        until(lambda: not first.leader(), "the loss of the leader")
        assert "s1" in until(lambda: list_nodes(client, ROOT), "the history without a leader")


def test_missing_history_is_explained_and_other_datacenter_responds(tmp_path: Path) -> None:
    with (
        run_agent(tmp_path, "far", *SINGLE, "-datacenter=dc2", HISTORY) as far,
        run_agent(tmp_path, "near", *SINGLE, f"-retry-join-wan={far.address}") as near,
    ):
        assert until(lambda: near.http("GET", "/v1/history/checks?dc=dc2"), "the other datacenter")["Node"] == "far"
        until(lambda: far.http("GET", "/v1/catalog/nodes?dc=dc1"), "the first datacenter")
        for agent in (near, far):
            status, _, body = agent.status_of("GET", "/v1/history/checks?dc=dc1")
            assert status == 501
            assert b'Add history { retention = "30d" }' in body
            page = agent.http("GET", "/v1/history/health?dc=dc1&service=web&since=1h&optional")
            assert (page["Node"], page["Rows"]) == ("", [])
        for query in ("since=1h", "service=web", "service=web&since=1h&limit=1"):
            assert far.status_of("GET", f"/v1/history/health?{query}")[0] == 400
        assert near.http("GET", "/v1/history/health?dc=dc2&service=web&since=1h")["Node"] == "far"


async def test_server_with_a_corrupt_file_asks_another(tmp_path: Path) -> None:
    file, other = tmp_path / "history.db", Mock(status=ALIVE)
    file.write_bytes(b"damaged" * 1000)
    other.name = "s2"
    server = Mock(agent_options=Options(node_name="s1"), members=Mock(list_servers=lambda: [other]))
    server.identities.resolve = AsyncMock(return_value=EVERYONE)
    server.leader_link.call = AsyncMock(return_value=HistoryReply(node="s2"))
    handler = endpoint.HistoryEndpoint(server)
    handler.reader = HistoryReader(HistoryStore(file), server.agent_options)
    assert (await handler.read(HistoryRequest(table="checks", limit=1))).node == "s2"
    assert (await handler.read(HistoryRequest(table="checks", limit=1, agent="s1"))).unreachable == ["s1"]
