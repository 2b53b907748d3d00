"""Identical blocking RPCs share the read, the filter and the encoding, and different ones never do."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest
from msgspec.structs import replace

from discovery.base.errors import NoLeader
from discovery.model.query_results import QueryResult
from discovery.model.records import DirEntry, NodeService
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.methods import Method
from discovery.server.execution import shared_results
from discovery.state.watches import Watches
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.client import RpcError, RpcPool
from discovery.wire import consul_forms, go_msgpack
from tests.framework.server_rig import Cluster, Node
from tests.framework.waiting import wait_until
from tests.unit.server.access.tokens import ROOT, Tokens, start_protected_cluster

ROWS = 40
WEB = r.ServiceSpecificRequest(datacenter="dc1", service_name="web", token=ROOT)
PREFIX = r.KeyRequest(datacenter="dc1", key="a/", token=ROOT)


class Fleet:
    """Agents that wait at the follower `server`. `encoded` has an item for each list that a server has encoded."""

    def __init__(self, cluster: Cluster, tokens: Tokens, leader: Node, server: Node) -> None:
        self.cluster, self.tokens, self.leader, self.server = cluster, tokens, leader, server
        self.pools: list[RpcPool] = []
        self.encoded: list[int] = []

    async def write(self, number: int, port: int = 80) -> None:
        """Write an instance and a key."""
        service = NodeService(id="web", service="web", port=port, tags=[f"tag{number % 2}"])
        node = f"{'ab'[number % 2]}{number:02d}"
        meta = {"half": str(number // 20)}
        await self.leader.call(
            methods.CATALOG_REGISTER,
            r.RegisterRequest(node=node, address="10.0.0.1", node_meta=meta, service=service, token=ROOT),
        )
        entry = DirEntry(key=f"a/{number % 2}/{number}", value=b"%d" % port)
        await self.leader.call(methods.KVS_APPLY, r.KVSRequest(op="set", dir_ent=entry, token=ROOT))

    async def start(self, method: Method[Any, Any], requests: list[Any]) -> list[asyncio.Task[Any]]:
        """Let the requests wait for the next change, each with another wait time."""
        await self.cluster.wait_for_replication()
        index, calls = self.leader.server.store.index, []
        for number, request in enumerate(requests):
            self.pools.append(pool := RpcPool(Dialer(None)))
            blocking = replace(request, min_query_index=index, max_query_time=(500 + number) * 10**9)
            calls.append(asyncio.create_task(pool.call(self.server.address, method, blocking, None)))
        await wait_until(lambda: self.server.server.blocking_queries.waiting == len(requests), "the queries to wait")
        self.encoded.clear()
        return calls


@pytest.fixture
async def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Fleet]:
    monkeypatch.setattr(shared_results, "_GENERATION_SECONDS", 3600.0)
    async with start_protected_cluster(tmp_path, 3) as (cluster, tokens):
        fleet = Fleet(cluster, tokens, await cluster.leader(), (await cluster.followers())[0])
        encode = go_msgpack._encode_items

        def record(items: list[Any], start: int) -> bytes:
            fleet.encoded.append(len(items))
            return encode(items, start)

        monkeypatch.setattr(go_msgpack, "_encode_items", record)
        await asyncio.gather(*map(fleet.write, range(ROWS)))
        yield fleet
        for pool in fleet.pools:
            await pool.close()


@pytest.mark.parametrize("is_long", [False, True])
async def test_agents_share_one_encoding(fleet: Fleet, monkeypatch: pytest.MonkeyPatch, is_long: bool) -> None:
    if is_long:
        monkeypatch.setattr("discovery.state.catalog_state.LONG_LIST", 2)
    secrets = [await fleet.tokens.grant(f"t{n}", "node:read", "service:read:web", f"node:write:own{n}") for n in range(6)]
    requests = [
        replace(WEB, token=secret, allow_stale=n % 2 == 0, source=r.QuerySource(node=f"own{n}"))
        for n, secret in enumerate(secrets)
    ]
    calls = await fleet.start(methods.HEALTH_SERVICE_NODES, requests)
    await fleet.write(0, port=81)
    replies = await asyncio.gather(*calls)
    late = await fleet.pools[0].call(fleet.server.address, methods.HEALTH_SERVICE_NODES, replace(WEB, min_query_index=1), None)
    assert fleet.encoded == [ROWS]
    direct = await fleet.leader.call(methods.HEALTH_SERVICE_NODES, WEB)
    expected = go_msgpack.decode(go_msgpack.encode(direct), r.IndexedCheckServiceNodes)
    assert [(reply.index, reply.nodes) for reply in (*replies, late)] == [(expected.index, expected.nodes)] * 7
    assert [reply.consistency_level for reply in replies] == ["stale", "leader"] * 3


async def test_different_permissions_tags_and_filters_get_their_own_results(fleet: Fleet) -> None:
    for secret, nodes in (("a", "a*"), ("same as a", "a*"), ("b", "b*"), ("revoked", "a*")):
        await fleet.tokens.grant(secret, f"node:read:{nodes}", "service:read")
    await fleet.tokens.grant("nothing", "key:read")
    requests = [
        *(replace(WEB, token=token) for token in (ROOT, "a", "same as a", "b", "nothing")),
        *(replace(WEB, service_tags=[tag], tag_filter=True) for tag in ("tag0", "tag1")),
        *(replace(WEB, node_meta_filters={"half": half}) for half in "01"),
    ]
    *calls, revoked = await fleet.start(methods.HEALTH_SERVICE_NODES, [*requests, replace(WEB, token="revoked")])
    await fleet.tokens.revoke("revoked")
    with pytest.raises(RpcError, match="ACL not found"):
        await revoked
    await fleet.write(0, port=81)
    replies = await asyncio.gather(*calls)
    everything, even, odd = list(range(ROWS)), list(range(0, ROWS, 2)), list(range(1, ROWS, 2))
    assert [sorted(int(row.node.node[1:]) for row in reply.nodes or ()) for reply in replies] == [
        everything, even, even, odd, [], even, odd, everything[:20], everything[20:],
    ]  # fmt: skip
    assert [reply.results_filtered_by_acls for reply in replies] == [False] + [True] * 4 + [False] * 4
    assert sorted(fleet.encoded) == [20] * 6 + [ROWS]


async def test_keys_are_shared_only_for_the_same_separator(fleet: Fleet) -> None:
    """For a token with limits, the store is asked for whole keys, which the filter then cuts."""
    await fleet.tokens.grant("keys", "key:read:a/*")
    request = r.KeyListRequest(datacenter="dc1", prefix="a/", token="keys")
    calls = await fleet.start(methods.KVS_LIST_KEYS, [request, request, replace(request, seperator="/")])
    await fleet.write(0, port=81)
    first, second, directories = await asyncio.gather(*calls)
    assert (len(first.keys), second.keys, directories.keys) == (ROWS, first.keys, ["a/0/", "a/1/"])
    assert fleet.encoded.count(ROWS) == 1


async def test_consul_form_is_converted_once(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    class ServiceList(r.QueryMeta, frozen=True, kw_only=True):
        services: list[dict[str, str]] = msgspec.field(default_factory=list)

    async def register(number: int) -> None:
        service = NodeService(id=f"s{number}", service=f"s{number}")
        await fleet.leader.call(methods.CATALOG_REGISTER, r.RegisterRequest(node="n", address="a", service=service, token=ROOT))

    await asyncio.gather(*map(register, range(ROWS)))
    method = Method("Catalog.ServiceList", r.DCSpecificRequest, ServiceList)
    request = r.DCSpecificRequest(datacenter="dc1", token=ROOT)
    calls = await fleet.start(method, [request, request, replace(request, allow_stale=True)])
    to_document = mock.Mock(wraps=consul_forms.to_document)
    monkeypatch.setattr(consul_forms, "to_document", to_document)
    await register(ROWS)
    replies = await asyncio.gather(*calls)
    assert [reply.consistency_level for reply in replies] == ["leader", "leader", "stale"]
    assert all({"Name": f"s{ROWS}"} in reply.services and {"Name": "web"} in reply.services for reply in replies)
    assert [type(call.args[0]) for call in to_document.call_args_list].count(r.IndexedServices) == 1


async def test_replies_are_complete_if_the_cache_has_no_space(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_results, "_GENERATION_BYTES", 1)
    calls = await fleet.start(methods.KVS_LIST, [PREFIX] * 3)
    await fleet.write(0, port=81)
    assert [(len(reply.entries), reply.entries[0].value) for reply in await asyncio.gather(*calls)] == [(ROWS, b"81")] * 3
    assert fleet.encoded == [ROWS] * 3


async def test_follower_without_leader_ends_queries_in_the_default_mode(fleet: Fleet) -> None:
    (call,) = await fleet.start(methods.KVS_LIST, [PREFIX])
    for node in fleet.cluster.running():
        if node is not fleet.server:
            await node.stop()
    with pytest.raises(RpcError, match=NoLeader().text):
        await call


async def test_query_continues_at_the_leader_if_its_follower_gets_no_writes(fleet: Fleet) -> None:
    (call,) = await fleet.start(methods.KVS_LIST, [PREFIX])
    with mock.patch.object(fleet.server.server.dispatcher._follower_reads, "catch_up", mock.AsyncMock(return_value=False)):
        await wait_until(lambda: fleet.leader.server.blocking_queries.waiting, "the query to move")
        await fleet.write(0, port=81)
        assert (await call).entries[0].value == b"81"


@pytest.mark.parametrize("is_behind_again", [False, True])
async def test_restore_ends_a_query_that_starts_again_after_it(fleet: Fleet, is_behind_again: bool) -> None:
    """A long restore makes a follower fall behind. Its query then moves to a leader that has finished the restore."""
    (call,) = await fleet.start(methods.KVS_LIST, [PREFIX])
    server, resumed = fleet.server.server, asyncio.Event()

    async def catch_up() -> bool:
        if server.blocking_queries.waiting:
            return False
        await resumed.wait()
        return not is_behind_again

    with mock.patch.object(server.dispatcher._follower_reads, "catch_up", catch_up):
        await wait_until(lambda: not server.blocking_queries.waiting, "the query to be interrupted")
        if is_behind_again:
            resumed.set()
            await wait_until(lambda: fleet.leader.server.blocking_queries.waiting, "the query to move")
        list(server.store.watches.fire_all())
        resumed.set()
        await wait_until(call.done, "the query to end")
    assert len(call.result().entries) == ROWS


async def test_leader_without_quorum_ends_queries_in_the_default_mode(fleet: Fleet) -> None:
    """The other servers may have a new leader, whose writes the query would miss until the end of its wait."""
    fleet.server = fleet.leader
    (call,) = await fleet.start(methods.KVS_LIST, [PREFIX])
    for node in await fleet.cluster.followers():
        await node.stop()
    await wait_until(call.done, "the query to end")
    with pytest.raises(RpcError, match=NoLeader().text):
        call.result()


async def test_queries_continue_after_an_election(fleet: Fleet) -> None:
    calls = await fleet.start(methods.KVS_LIST, [PREFIX] * 3)
    await fleet.leader.stop()
    fleet.leader = await fleet.cluster.leader()
    await fleet.write(0, port=81)
    assert [reply.entries[0].value for reply in await asyncio.gather(*calls)] == [b"81"] * 3


# --- Without a server ---


class Results:
    """Shared results of lists that depend on one topic."""

    def __init__(self) -> None:
        self.shared, self.watches = shared_results.SharedResults(), Watches()

    def query(self, method: str = "List", **fields: Any) -> shared_results.SharedQuery:
        return shared_results.SharedQuery(self.shared, method, "entries", replace(PREFIX, **fields))

    def add(self, index: int = 5, rows: int = shared_results.MIN_ROWS, **fields: Any) -> Any:
        result = QueryResult(index, list(range(rows)), (("topic",),))
        return self.query(**fields).add(result, self.watches.watch(result.topics), self.shared.count())

    def change(self) -> None:
        list(self.watches.fire([("topic",)], ()))


@pytest.mark.parametrize(
    ("fields", "has_waited", "has_changed", "is_found"),
    [
        ({"min_query_index": 5, "token": "other"}, False, False, True),
        ({"min_query_index": 6}, True, False, False),
        ({"min_query_index": 4}, True, True, True),
        ({"min_query_index": 5}, True, True, False),
        ({"min_query_index": 4}, False, True, False),
        ({"key": "b/"}, True, False, False),
        ({"method": "Keys"}, True, False, False),
    ],
)
async def test_query_uses_a_current_result_or_one_that_ends_its_wait(
    fields: Any, has_waited: bool, has_changed: bool, is_found: bool
) -> None:
    results = Results()
    early, reading = results.query(**fields), results.add(index=5)
    if has_changed:
        results.change()
    assert (early if has_waited else results.query(**fields)).find() is (reading if is_found else None)


async def test_only_equal_reads_get_the_same_identity() -> None:
    results = Results()
    first = results.add()
    assert results.add() is first
    results.change()
    assert len({first.shared, results.add().shared, results.add(index=6).shared, results.add(index=6, key="b/").shared}) == 4
    limits = (shared_results.MIN_ROWS - 1, shared_results.MAX_ROWS, shared_results.MAX_ROWS + 1)
    assert [results.add(rows=rows, key=str(rows)).shared is None for rows in limits] == [True, False, True]
    own = first.copy()
    own.result.value.clear()
    assert (len(first.result.value), own.shared, own.result.index) == (shared_results.MIN_ROWS, first.shared, 5)


async def test_values_are_computed_once_for_each_result_and_key() -> None:
    async def compute() -> int:
        await asyncio.sleep(0)
        return next(numbers)

    shared, numbers = Results().add().shared, iter(range(100))
    cases = [(result, key) for result in (shared, shared.create_variant()) for key in "ab"] * 2
    assert await asyncio.gather(*(result.compute_once(key, compute, int) for result, key in cases)) == [0, 1, 2, 3] * 2
    assert [await result.compute_once(key, compute, int) for result, key in cases] == [0, 1, 2, 3] * 2
    assert [result.encode_once(key.upper(), lambda: bytes([next(numbers)]))[0] for result, key in cases] == [4, 5, 6, 7] * 2


async def test_failure_of_a_computation_is_not_shared() -> None:
    async def compute(value: int) -> float:
        await asyncio.sleep(0)
        return 1 / value

    shared = Results().add().shared
    calls = [shared.compute_once("key", partial(compute, value), int) for value in (0, 1, 2)]
    failure, *values = await asyncio.gather(*calls, return_exceptions=True)
    assert (type(failure), values) == (ZeroDivisionError, [1, 1])
