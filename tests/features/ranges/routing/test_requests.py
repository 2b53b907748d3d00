"""Requests for ranged keys at real agents with ACLs: at servers, and through a client agent."""

import base64
import contextlib
import itertools
import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.error import HTTPError

import psutil
import pytest

from tests.framework.agents import Agent
from tests.framework.features.ranges import RangeCluster, list_range_processes, run_ranges
from tests.framework.waiting import until

TOKEN = "5d9c1f0e-7a52-4b1c-9d0e-3c6f2a8b7e41"
ACL = f'-hcl=acl {{ enabled = true, default_policy = "deny", tokens {{ initial_management = "{TOKEN}", default = "{TOKEN}" }} }}'


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RangeCluster]:
    with run_ranges(RangeCluster(tmp_path_factory.mktemp("ranges"), clients=1, flags=[ACL]), "r/v/") as cluster:
        yield cluster


def operation(verb: str, key: str, **fields: object) -> dict[str, Any]:
    return {"KV": {"Verb": verb, "Key": key, "Value": base64.b64encode(b"txn").decode(), **fields}}


def read_index(agent: Agent, path: str) -> int:
    return int(agent.status_of("GET", path)[1]["X-Consul-Index"])


def create_session(agent: Agent) -> str:
    """Return the ID of a new session, when the node of the agent is in the catalog."""
    return str(agent.http("PUT", "/v1/session/create", {"LockDelay": "0s"})["ID"])


def test_keys_locks_and_transactions_work_at_every_agent(cluster: RangeCluster) -> None:
    for agent in cluster.agents:
        key = f"r/v/{agent.name}/key"
        assert agent.put(key, b"1")
        assert [agent.get(key, query) for query in ("", "&consistent")] == [b"1", b"1"]
        agent.wait_for_value(key, b"1")
        assert agent.http("PUT", f"/v1/kv/{key}?cas=0", b"2") is False

        first, second = create_session(agent), create_session(agent)
        assert agent.http("PUT", f"/v1/kv/{key}?acquire={first}", b"") is True
        assert agent.http("PUT", f"/v1/kv/{key}?acquire={second}", b"") is False
        agent.http("PUT", "/v1/txn", [operation("check-session", key, Session=first), operation("set", f"{key}2")])
        assert agent.http("PUT", "/v1/txn", [operation("get", f"{key}2")])["Results"][0]["KV"]["Value"] == "dHhu"
        agent.http("PUT", f"/v1/session/destroy/{first}")
        assert agent.http("PUT", f"/v1/kv/{key}?acquire={second}", b"") is True

        status, _, text = agent.status_of("PUT", "/v1/txn", [operation("set", key), operation("set", "plain")])
        assert (status, f'"{key}" and "plain"' in text.decode()) == (400, True)
        assert agent.http("GET", f"/v1/kv/r/v/{agent.name}/?keys") == [key, f"{key}2"]
        assert agent.http("DELETE", f"/v1/kv/r/v/{agent.name}/?recurse") is True
        assert agent.status_of("GET", f"/v1/kv/{key}")[0] == 404


def test_lists_over_several_groups_are_merged_filtered_and_deleted(cluster: RangeCluster) -> None:
    client, keys = cluster.clients[0], ["r/a", "r/v/open", "r/v/secret", "r/z"]
    rules = 'key_prefix "r/" { policy = "write" } key "r/v/secret" { policy = "deny" } key "r/z" { policy = "deny" }'
    policy = client.http("PUT", "/v1/acl/policy", {"Name": "some", "Rules": rules})
    token = client.http("PUT", "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})["SecretID"]
    for agent in cluster.agents:
        client.http("DELETE", "/v1/kv/r/?recurse")
        assert all(client.put(key, b"1") for key in keys)
        assert [entry["Key"] for entry in agent.http("GET", "/v1/kv/r/?recurse")] == keys
        assert agent.http("GET", "/v1/kv/r/?keys&separator=/&consistent") == ["r/a", "r/v/", "r/z"]

        _, headers, body = agent.exchange("GET", f"/v1/kv/r/?keys&token={token}")
        assert (json.loads(body), headers["X-Consul-Results-Filtered-By-ACLs"]) == (keys[:2], "true")
        assert agent.http("GET", f"/v1/kv/r/v/?keys&token={token}") == ["r/v/open"]
        for method, path in (("GET", "r/v/secret?"), ("PUT", "r/v/secret?"), ("DELETE", "r/?recurse&")):
            assert agent.status_of(method, f"/v1/kv/{path}token={token}")[0] == 403
        assert agent.http("DELETE", "/v1/kv/r/?recurse") is True
        assert agent.status_of("GET", "/v1/kv/r/?recurse")[0] == 404


@pytest.mark.parametrize("key", ["r/watched", "r/v/watched"])
def test_blocking_list_sees_a_change_in_any_group(cluster: RangeCluster, key: str) -> None:
    client = cluster.clients[0]
    index = read_index(client, "/v1/kv/r/?recurse")
    with ThreadPoolExecutor() as pool:
        path = f"/v1/kv/r/?recurse&index={index}"
        queries = [pool.submit(agent.http, "GET", path, timeout=120) for agent in cluster.agents]
        assert read_index(client, f"{path}&wait=200ms") == index
        assert not any(query.done() for query in queries)
        assert client.put(key, b"1")
        for query in queries:
            assert [entry["Key"] for entry in query.result() if entry["ModifyIndex"] > index] == [key]


def test_client_agent_sends_straight_to_the_range(cluster: RangeCluster) -> None:
    client = cluster.clients[0]

    def is_connected_to_range_process() -> bool:
        assert client.put("r/v/direct", b"1")
        assert client.process is not None
        own_ends = {each.laddr for each in psutil.Process(client.process.pid).net_connections("tcp")}
        processes = list_range_processes(cluster.find_range_leader("r/v/"))
        return any(each.raddr in own_ends for process in processes for each in process.net_connections("tcp"))

    until(is_connected_to_range_process, "the client agent to use the range table")


def test_no_request_fails_while_a_prefix_moves_into_a_range_and_back(cluster: RangeCluster) -> None:
    client, is_done = cluster.clients[0], threading.Event()
    assert client.put("m/watched", b"old")

    def write_and_read(agent: Agent) -> list[str]:
        keys: list[str] = []
        for number in itertools.takewhile(lambda _: not is_done.wait(0.02), itertools.count()):
            keys.append(f"m/{agent.name}/{number:06}")
            assert agent.put(keys[-1], b"1")
            assert agent.http("GET", f"/v1/kv/{keys[-1]}?raw") == 1
            assert "m/" in agent.http("GET", "/v1/kv/m?keys&separator=/")
        return keys

    with ThreadPoolExecutor(8) as pool:
        path = f"/v1/kv/m/watched?raw&index={read_index(client, '/v1/kv/m/watched')}"
        queries = [pool.submit(agent.http, "GET", path, timeout=300) for agent in cluster.agents]
        writers = [pool.submit(write_and_read, agent) for agent in (client, cluster.servers[0])]
        try:
            cluster.create("m/")
            cluster.delete("m/")
        finally:
            is_done.set()
            client.put("m/watched", b"new")
        assert [query.result() for query in queries] == [b"new"] * len(queries)
        # A writer may still be in its last request, so wait for both before listing the keys.
        written = [key for writer in writers for key in writer.result()]
        assert client.http("GET", "/v1/kv/m/?keys") == [*written, "m/watched"]


def test_range_without_a_majority_affects_only_its_keys(cluster: RangeCluster) -> None:
    name = f"range {cluster.wait_until_healthy('r/v/')['ID']} "
    agents = (cluster.clients[0], cluster.servers[0])
    with contextlib.ExitStack() as stack, ThreadPoolExecutor() as pool:
        for process in itertools.chain.from_iterable(map(list_range_processes, cluster.servers[1:])):
            process.suspend()
            stack.callback(process.resume)
        failures = [
            pool.submit(_read_error, agent, path) for agent in agents for path in ("r/v/a?consistent", "r/?keys&consistent")
        ]
        for agent in agents:
            assert agent.put("r/unaffected", b"1")
            assert agent.get("r/unaffected") == b"1"
        for failure in failures:
            assert name in failure.result()
    cluster.wait_until_healthy("r/v/")


def _read_error(agent: Agent, path: str) -> str:
    with pytest.raises(HTTPError) as caught:
        agent.exchange("GET", f"/v1/kv/{path}", timeout=90)
    assert caught.value.code == 500
    return caught.value.read().decode()
