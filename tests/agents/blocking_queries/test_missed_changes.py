"""Watchers notice every change, and wait while there is none: with a lost cluster, a lost server, and new permissions."""

import itertools
import json
import shutil
from collections.abc import Iterator
from concurrent.futures import Executor, Future
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.framework.agents import SEEDS, Agent, BackEnd, Cluster, background, current_back_end, running
from tests.framework.virtual.agents import current_links, run_virtual_agents
from tests.framework.waiting import until

MODES = ("", "&stale", "&cached")


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because real processes have no faults of links."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


class Result(NamedTuple):
    version: int
    value: Any


Query = tuple[Agent, str]


def read(query: Query, index: int = 0) -> Result:
    agent, path = query
    status, headers, body = agent.status_of("GET", f"{path}&index={index}&wait=10m", timeout=60)
    assert status == 200 or (status == 404 and path.startswith("/v1/kv/")), (status, body)
    return Result(int(headers["X-Consul-Index"]), json.loads(body or "null"))


def start_waiting(pool: Executor, indexes: dict[Query, int], seconds: float = 4) -> list[Future[Result]]:
    """Start blocking queries, and check that none of them returns within `seconds`."""
    waiting = [pool.submit(read, query, index) for query, index in indexes.items()]
    current_back_end().sleep(seconds)
    assert not [(agent.name, path) for (agent, path), each in zip(indexes, waiting, strict=True) if each.done()]
    return waiting


def register(agent: Agent, node: str, token: str = "") -> None:
    agent.http("PUT", f"/v1/catalog/register?token={token}", {"Node": node, "Address": "10.0.0.1", "Service": {"Service": "web"}})


# --- Prefixes without keys ---


def test_empty_prefix_follows_the_keys_near_it(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 2, clients=1)) as cluster, background() as pool:
        values = itertools.count()

        def write(key: str) -> None:
            cluster.leader().http("PUT", f"/v1/kv/{key}", next(values))
            current_back_end().sleep(1)

        def read_indexes(prefix: str) -> dict[Query, int]:
            paths = [f"/v1/kv/{prefix}?{form}" for form in ("recurse", "keys", "recurse&stale")]
            return {(agent, path): read((agent, path)).version for agent in cluster.agents for path in paths}

        write("config/application/color")
        write("filled/a")
        empty = read_indexes("config/shop/")
        waiting, unrelated = start_waiting(pool, empty), start_waiting(pool, read_indexes("filled/"))
        write("elsewhere")
        assert not any(each.done() for each in waiting)
        # No cache keeps the earlier index, so a query that arrives with it returns at once.
        assert min(read_indexes("config/shop/").values()) > max(empty.values())
        write("config/application/color")
        assert all(each.done() and each.result().version > max(empty.values()) for each in waiting)
        assert not any(each.done() for each in unrelated)
        write("filled/a")


# --- Indexes that a server has not reached ---


@pytest.mark.parametrize("delay", [0.2, 4])
def test_index_of_a_lost_cluster_is_answered_with_the_next_change(tmp_path: Path, delay: float) -> None:
    """With the short delay, the change comes while the client agent still waits for its view or its cache to catch up."""
    with running(Cluster(tmp_path, 2, clients=1)) as cluster, background() as pool:
        register(cluster.leader(), "a")
        until(lambda: read((cluster.followers()[0], "/v1/catalog/service/web?stale")).value, "the follower to have the instance")
        paths = [f"/v1/{kind}/service/web?{mode}" for kind in ("health", "catalog") for mode in MODES]
        waiting = start_waiting(pool, {(agent, path): 10**6 for agent in cluster.agents for path in paths}, delay)
        register(cluster.leader(), "b")
        assert {len(each.result().value) for each in waiting} == {2}


def test_cache_drops_the_data_of_a_lost_cluster(tmp_path: Path, back_end: BackEnd) -> None:
    with running(Cluster(tmp_path, 1, clients=1)) as cluster:
        (server,), (client,) = cluster.servers, cluster.clients
        for number in range(50):
            register(server, f"n{number}")
        query = client, "/v1/catalog/service/web?cached"
        assert len(read(query).value) == 50
        server.kill()
        back_end.sleep(15)
        shutil.rmtree(server.data_dir / "raft")
        register(server.start().ready(), "new")
        until(lambda: len(read(query).value) == 1, "the new catalog, which has a lower index", 40)


def test_lagging_follower_returns_no_older_result(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 3)) as cluster, background() as pool:
        leader, follower = cluster.leader(), cluster.followers()[0]
        register(leader, "a")
        path = "/v1/catalog/service/web?stale"
        until(lambda: read((follower, path)).value, "the first instance")
        current_links().delay(leader, follower, 0.4, both_ways=False)
        for node in "bcd":
            register(leader, node)
            current_back_end().sleep(0.05)
        (waiting,) = start_waiting(pool, {(follower, path): read((leader, path)).version})
        register(leader, "e")
        assert len(waiting.result().value) == 5


# --- Servers that are cut off ---


@pytest.mark.parametrize("fault", ["cut off", "silent"])
def test_stale_watchers_leave_a_server_only_for_one_with_a_leader(tmp_path: Path, back_end: BackEnd, fault: str) -> None:
    # Gossip must not report the failure: it has its own port, which may still work.
    flags = ['-hcl=gossip_lan { probe_interval = "1h" }']
    with running(Cluster(tmp_path, 3, clients=1, flags=flags)) as cluster, background() as pool:
        (client,), links = cluster.clients, current_links()
        register(client, "a")
        queries = [(client, "/v1/catalog/service/web?cached"), (client, "/v1/health/service/web?stale&status-times")]
        waiting = start_waiting(pool, read_indexes(queries, 1))
        (used,) = [each for each in cluster.servers if count_waiting(each) > 1]
        others = [each for each in cluster.servers if each is not used]
        if fault == "silent":
            links.silence(client, used)
        else:
            links.silence(used, others)
            links.silence(*others)
            back_end.sleep(20)
            assert count_waiting(used) > 1
            assert not any(each.done() for each in waiting)
            links.heal(*others)
        until(
            lambda: others[0].leader() in {each.address for each in cluster.servers if fault == "silent" or each in others},
            "a leader",
        )
        register(others[0], "b")
        assert [len(each.result(timeout=10).value) for each in waiting] == [2, 2]
        assert len(read(queries[1]).value) == 2


def read_gauge(agent: Agent, name: str) -> int:
    gauges = manage(agent, "GET", "agent/metrics")["Gauges"]
    return int(next(gauge["Value"] for gauge in gauges if gauge["Name"].endswith(name)))


count_waiting = partial(read_gauge, name="rpc.queries_blocking")


def test_returning_client_reads_its_own_node_with_its_services(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, clients=1)
    (server,), (client,) = cluster.servers, cluster.clients
    client.flags = (*client.flags, '-hcl=service { name = "web" }')
    with running(cluster):
        client.http("PUT", "/v1/agent/leave")
        client.wait()
        until(lambda: not server.http("GET", "/v1/catalog/node/c1"), "the removal of the node")
        current_links().delay(client, server, 0.1)
        client.start()
        (node,) = until(lambda: [client.http("GET", "/v1/catalog/node/c1")], "the first response")
        assert list(node["Services"]) == ["web"]


# --- Changes of permissions ---

MANAGEMENT = "5a1d2f6e-7b3c-4d58-9e21-0c4b8f7a6d13"
ACL = f"""-hcl=primary_datacenter = "dc1"
acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT}" agent = "{MANAGEMENT}" }} }}"""
READ_ALL = 'node_prefix "" { policy = "read" } service "web" { policy = "read" }'


def manage(agent: Agent, method: str, path: str, body: object = None) -> Any:
    return agent.http(method, f"/v1/{path}?token={MANAGEMENT}", body)


def create_policy(agent: Agent, name: str, rules: str) -> Any:
    """Return a link to the new policy."""
    return {"ID": manage(agent, "PUT", "acl/policy", {"Name": name, "Rules": rules})["ID"], "Name": name}


def read_indexes(queries: list[Query], count: int) -> dict[Query, int]:
    """Wait until all queries return `count` instances with the same index, and return it for each."""

    def agree() -> int:
        results = [read(query) for query in queries]
        return results[0].version if {(each.version, len(each.value)) for each in results} == {(results[0].version, count)} else 0

    return dict.fromkeys(queries, until(agree, "the same result for all queries"))


def test_next_query_after_a_change_of_permissions_returns_a_higher_index(tmp_path: Path, back_end: BackEnd) -> None:
    with running(Cluster(tmp_path, 2, clients=1, flags=[ACL])) as cluster, background() as pool:
        server = cluster.leader()
        change = partial(manage, server, "PUT")
        narrow, wide = create_policy(server, "narrow", ""), create_policy(server, "wide", READ_ALL)
        role = change("acl/role", {"Name": "role", "Policies": [wide]})
        token, bystander = change("acl/token", {"Policies": [narrow]}), change("acl/token", {"Policies": [narrow, wide]})
        register(server, "a", MANAGEMENT)
        paths = [f"/v1/{kind}/service/web?token={token['SecretID']}{mode}" for kind in ("health", "catalog") for mode in MODES]
        queries = [(agent, path) for agent in cluster.agents for path in paths]
        others = [(cluster.clients[0], f"/v1/health/service/web?token={bystander['SecretID']}{mode}") for mode in MODES]
        undisturbed = start_waiting(pool, read_indexes(others, 1))
        # With the second change, the token has the permissions of the bystander, whose results are cached with a lower index.
        for count, make_change in (
            (1, partial(change, f"acl/token/{token['AccessorID']}", {"Roles": [{"ID": role["ID"]}]})),
            (0, partial(change, f"acl/role/{role['ID']}", {"Name": "role"})),
            (1, partial(change, f"acl/token/{token['AccessorID']}", {"Policies": [narrow, wide]})),
        ):
            indexes = read_indexes(queries, 1 - count)
            make_change()
            back_end.sleep(1)
            for query, index in indexes.items():
                result = read(query, index)
                assert (len(result.value), result.version > index) == (count, True)
        assert not any(each.done() for each in undisturbed)
        indexes = read_indexes(queries, 1)
        waiting = start_waiting(pool, indexes)
        manage(server, "DELETE", f"acl/policy/{wide['ID']}")
        assert {(len(each.result().value), each.result().version > indexes[queries[0]]) for each in waiting} == {(0, True)}
        assert not any(each.result().value for each in undisturbed)


def test_tokens_still_share_a_view_after_their_policy_has_changed(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1, flags=[ACL])) as cluster, background() as pool:
        (server,), (client,) = cluster.servers, cluster.clients
        policy = create_policy(server, "common", "")
        tokens = [manage(server, "PUT", "acl/token", {"Policies": [policy]})["SecretID"] for _ in range(5)]
        register(server, "a", MANAGEMENT)
        manage(server, "PUT", f"acl/policy/{policy['ID']}", {**policy, "Rules": READ_ALL})
        waiting = start_waiting(pool, read_indexes([(client, f"/v1/health/service/web?token={each}") for each in tokens], 1))
        assert read_gauge(client, "client.views") == 1
        register(server, "b", MANAGEMENT)
        assert {len(each.result().value) for each in waiting} == {2}


def test_index_of_permissions_waits_after_a_restore_and_is_not_that_of_a_key(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1, flags=[ACL])) as cluster, background() as pool:
        server = cluster.leader()
        policy = create_policy(server, "changing", "")
        token = manage(server, "PUT", "acl/token", {"Policies": [policy]})["SecretID"]
        register(server, "a", MANAGEMENT)
        manage(server, "PUT", "kv/key", b"1")
        manage(server, "PUT", f"acl/policy/{policy['ID']}", {**policy, "Rules": READ_ALL + ' key "key" { policy = "read" }'})
        manage(server, "PUT", "snapshot", server.exchange("GET", f"/v1/snapshot?token={MANAGEMENT}")[2])
        key = read((server, f"/v1/kv/key?token={token}"))
        assert key.version == key.value[0]["ModifyIndex"] < read((server, f"/v1/kv/?recurse&token={token}")).version
        paths = [f"/v1/{kind}/service/web?token={token}{mode}" for kind in ("health", "catalog") for mode in MODES]
        waiting = start_waiting(pool, read_indexes([(agent, path) for agent in cluster.agents for path in paths], 1))
        register(server, "b", MANAGEMENT)
        assert {len(each.result().value) for each in waiting} == {2}


@pytest.mark.parametrize("replicates", ["true", "false"])
def test_index_of_permissions_is_that_of_the_own_datacenter(tmp_path: Path, replicates: str) -> None:
    first = Cluster(tmp_path, 1, flags=[ACL])
    (primary,) = first.servers
    replication = f'-hcl=acl {{ enable_token_replication = {replicates} tokens {{ replication = "{MANAGEMENT}" }} }}'
    (tmp_path / "2").mkdir()
    second = Cluster(tmp_path / "2", 1, flags=[ACL, replication, "-datacenter=dc2", f"-retry-join-wan={primary.address}"])
    with running(first), running(second), background() as pool:
        (secondary,) = second.servers
        for number in range(100):
            manage(primary, "PUT", "kv/key", b"%d" % number)
        policy = create_policy(primary, "changing", "")
        token = manage(primary, "PUT", "acl/token", {})
        manage(primary, "PUT", f"acl/token/{token['AccessorID']}", {"Policies": [policy]})
        path = f"/v1/health/service/web?dc=dc2&token={token['SecretID']}"
        until(lambda: manage(secondary, "GET", "acl/policy/name/changing"), "the copy of the policy")
        register(secondary, "a", MANAGEMENT)
        current_back_end().sleep(2)
        indexes = read_indexes([(primary, path), (secondary, path)], 0)
        index = indexes[secondary, path]
        (waiting,) = start_waiting(pool, {(secondary, path): index})
        manage(primary, "PUT", f"acl/policy/{policy['ID']}", {**policy, "Rules": READ_ALL})
        for result in (waiting.result(), read((primary, path), index)):
            assert len(result.value) == 1
            assert index < result.version < 100
