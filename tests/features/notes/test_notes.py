"""The example feature on three servers and a client, with ACLs. Nothing below `src/` knows it."""

import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from tests.framework.agents import Agent, Cluster, running
from tests.framework.waiting import until

pytestmark = pytest.mark.processes("other programs")

TOKEN = "0b0f3f5e-6c1d-4f55-9a53-2f6e0c7d9a11"
FLAGS = (
    f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{TOKEN}" agent = "{TOKEN}" }} }}',
    '-hcl=raft_snapshot_threshold = 1 raft_snapshot_interval = "200ms" raft_trailing_logs = 1',
)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    agents = Cluster(tmp_path, 3, clients=1, flags=FLAGS)
    for agent in agents.agents:
        agent.program = [sys.executable, "-m", "tests.features.notes"]
    with running(agents):
        assert write(agents.clients[0], "db-1", b"replace the disk")
        yield agents


def write(agent: Agent, node: str, text: bytes) -> bool:
    return agent.http("PUT", f"/v1/notes/{node}?token={TOKEN}", text)


def wait_for_note(agent: Agent, node: str, text: str) -> None:
    until(lambda: agent.http("GET", f"/v1/notes/{node}?stale&token={TOKEN}")["Text"] == text, f"the note on {agent.name}")


def test_notes_follow_the_rules_of_their_node_and_wake_blocking_queries(cluster: Cluster) -> None:
    client = cluster.clients[0]
    identity = {"NodeIdentities": [{"NodeName": "db-1", "Datacenter": "dc1"}]}
    token = client.http("PUT", f"/v1/acl/token?token={TOKEN}", identity)["SecretID"]
    assert client.status_of("GET", "/v1/notes/db-1")[0] == 403
    assert client.status_of("PUT", f"/v1/notes/db-2?token={token}", b"mine")[0] == 403
    assert client.status_of("GET", f"/v1/notes/db-2?token={TOKEN}")[0] == 404

    index = client.http("GET", f"/v1/notes/db-1?token={token}")["ModifyIndex"]
    with ThreadPoolExecutor() as threads:
        changed = threads.submit(client.http, "GET", f"/v1/notes/db-1?token={token}&index={index}", timeout=60)
        assert client.http("PUT", f"/v1/notes/db-1?token={token}", b"done")
        assert changed.result()["Text"] == "done"
    assert "/v1/notes/{node}" in client.http("GET", f"/v1/openapi.json?token={TOKEN}")["paths"]


@pytest.mark.long
def test_notes_survive_a_restore_a_snapshot_and_a_restart(cluster: Cluster) -> None:
    client = cluster.clients[0]
    _, _, backup = client.exchange("GET", f"/v1/snapshot?token={TOKEN}")
    assert write(client, "db-1", b"forgotten")
    client.exchange("PUT", f"/v1/snapshot?token={TOKEN}", backup, timeout=60)

    def has_snapshot_of_whole_log(server: Agent) -> bool:
        raft = server.http("GET", f"/v1/agent/self?token={TOKEN}")["Stats"]["raft"]
        return int(raft["last_snapshot_index"]) >= int(raft["last_log_index"])

    for server in cluster.servers:
        wait_for_note(server, "db-1", "replace the disk")
        until(partial(has_snapshot_of_whole_log, server), f"a snapshot on {server.name}")
    cluster.stop()
    for agent in cluster.start().agents:
        wait_for_note(agent, "db-1", "replace the disk")
