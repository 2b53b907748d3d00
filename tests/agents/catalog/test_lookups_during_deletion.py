"""Service lookups while all servers are in the middle of a log entry that deletes a tree of keys."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from discovery.replication import applier
from discovery.state import store
from tests.framework.agents import SEEDS, Agent, BackEnd, Cluster, background, current_back_end, running
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

TOKEN = "5a1d2f6e-7b3c-4d58-9e21-0c4b8f7a6d13"
ACL = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": TOKEN, "default": TOKEN}}
KEYS = 20
DELETE = {"KV": {"Verb": "delete-tree", "Key": "tree/"}}
ADD_NODE = {"Node": {"Verb": "set", "Node": {"Node": "other", "Address": "192.0.2.9"}}}


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because a real process cannot be held within an entry."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.setattr(store, "LONG_LIST", KEYS // 2)
    config = tmp_path / "acl.json"
    config.write_text(json.dumps({"acl": ACL}))
    with running(Cluster(tmp_path, 3, clients=1, flags=[f"-config-file={config}"])) as cluster:
        register(cluster.leader(), "one")
        cluster.leader().http("PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": f"tree/{number}"}} for number in range(KEYS)])
        for server in cluster.servers:
            server.wait_for_value("tree/0", b"")
        yield cluster


def register(agent: Agent, node: str) -> None:
    agent.http("PUT", "/v1/catalog/register", {"Node": node, "Address": "192.0.2.1", "Service": {"Service": "web"}})


def list_nodes(agent: Agent, query: str) -> list[str]:
    return [row["Node"]["Node"] for row in agent.http("GET", f"/v1/health/service/web?{query}")]


@contextlib.contextmanager
def hold_deletion() -> Iterator[list[Any]]:
    """Stop each server as soon as it has deleted the first key. Yield a list of the servers that have stopped."""
    held: list[Any] = []
    run_pass = applier.Applier.run_pass

    def run_until_deleted(self: applier.Applier) -> bool:
        if "tree/0" in self._store.kv.rows:
            return run_pass(self)
        held.extend({self}.difference(held))
        return False

    with mock.patch.object(applier, "APPLY_BUDGET", 0.0), mock.patch.object(applier.Applier, "run_pass", run_until_deleted):
        yield held


@pytest.mark.parametrize("request_line", [("DELETE", "/v1/kv/tree/?recurse"), ("PUT", "/v1/txn", [DELETE])], ids=["kv", "txn"])
def test_lookups_continue_while_keys_wait(cluster: Cluster, request_line: tuple[Any, ...]) -> None:
    leader = cluster.leader()
    unused = [leader.http("PUT", "/v1/acl/token", {"Policies": [{"Name": "global-management"}]}) for _ in cluster.agents]
    index = leader.exchange("GET", "/v1/health/service/web")[1]["X-Consul-Index"]
    with background() as pool:
        with hold_deletion() as held:
            deletion = pool.submit(leader.http, *request_line)
            until(lambda: len(held) == 3, "all servers to begin the deletion")
            started = current_back_end().now()
            keys = [pool.submit(each.status_of, "GET", "/v1/kv/tree/0?stale") for each in cluster.agents]
            registration = pool.submit(register, leader, "two")
            changes = [pool.submit(list_nodes, each, f"stale&index={index}") for each in cluster.agents]
            for agent, token in zip(cluster.agents, unused, strict=True):
                for mode in ("", "stale", "stale&index=1", "cached", "near=_agent"):
                    assert list_nodes(agent, f"{mode}&token={token['SecretID']}") == ["one"]
                assert len(agent.dns("web.service.consul").rr) == 1
                assert agent.exchange("GET", "/v1/health/service/web")[1]["X-Consul-Index"] == index
            assert list_nodes(leader, "consistent") == ["one"]
            assert current_back_end().now() - started < 0.5
            assert not any(each.done() for each in (deletion, registration, *keys, *changes))
        deletion.result()
        registration.result()
        assert [each.result()[0] for each in keys] == [404] * 4
        assert [each.result() for each in changes] == [["one", "two"]] * 4


def test_lookup_waits_for_a_transaction_that_also_changes_the_catalog(cluster: Cluster, back_end: BackEnd) -> None:
    leader = cluster.leader()
    with background() as pool:
        with hold_deletion() as held:
            deletion = pool.submit(leader.http, "PUT", "/v1/txn", [DELETE, ADD_NODE])
            until(lambda: len(held) == 3, "all servers to begin the deletion")
            lookups = [pool.submit(list_nodes, each, "stale&tag=uncached") for each in cluster.servers]
            back_end.sleep(1)
            assert not any(each.done() for each in lookups)
        deletion.result()
        assert [each.result() for each in lookups] == [[]] * 3
