"""Limits of fields, sizes that are multiplied with stored data, and stored data above a limit."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

import pytest
from msgspec.structs import replace

from discovery.base.errors import InvalidRequest, TooLarge
from discovery.features.mesh import schema as mesh
from discovery.model import commands as c
from discovery.model.acl import PolicyBatchRequest
from discovery.model.records import DirEntry, HealthCheck, NodeService, PreparedQuery, Proxy, QueryService, Session
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.validation.sizes import find_excess
from tests.framework.server_rig import Node, start_cluster
from tests.framework.waiting import wait_until
from tests.unit.server.access.tokens import start_protected_cluster

from .counting import count_work

NODE: Final = r.RegisterRequest(node="n1", address="10.0.0.1")
WEB: Final = NodeService(id="web", service="web")
LONG: Final = "a" * 100_000


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[Node]:
    async with start_cluster(tmp_path, 1) as cluster:
        yield await cluster.wait_for_reconciliation()


def list_checks(count: int, service_id: str = "") -> list[HealthCheck]:
    return [HealthCheck(check_id=f"c{number}", service_id=service_id) for number in range(count)]


def register_instances(count: int, node: r.RegisterRequest = NODE) -> r.RegisterManyRequest:
    return r.RegisterManyRequest(registrations=[replace(node, service=replace(WEB, id=f"w{n}")) for n in range(count)])


async def assert_refused(server: Node, method: methods.Method[Any, Any], request: Any, text: str) -> None:
    index = server.server.replica.last_index
    with pytest.raises(TooLarge, match=text):
        await server.call(method, request)
    assert server.server.replica.last_index == index


async def test_error_names_the_field_and_the_limit(server: Node) -> None:
    for request, text in (
        (replace(NODE, node=LONG), "Field Node .* 100000 characters, and the limit is 4096"),
        (replace(NODE, service=replace(WEB, tags=[""] * 4097)), r"Field Service\.Tags .* 4097 elements, and the limit is 4096"),
        (replace(NODE, service=replace(WEB, tags=["a" * 4096] * 33)), "in all, and the limit is 131072"),
        (replace(NODE, tagged_addresses={LONG: ""}), "Field TaggedAddresses .* a text of 100000"),
        (replace(NODE, checks=[HealthCheck(check_id="a"), HealthCheck(check_id=LONG)]), r"Field Checks\[1\]\.CheckID"),
    ):
        await assert_refused(server, methods.CATALOG_REGISTER, request, text)
        await assert_refused(server, methods.CATALOG_REGISTER_MANY, r.RegisterManyRequest(registrations=[request]), "limit")
    session = r.SessionRequest(op="create", session=Session(node="n1", node_checks=["c"] * 4097))
    await assert_refused(server, methods.SESSION_APPLY, session, r"Session\.NodeChecks")
    ops = [r.TxnOp(kv=r.TxnKVOp("get", DirEntry(key="a")))] * 257
    await assert_refused(server, methods.TXN_READ, r.TxnReadRequest(ops=ops), "Field Ops .* the limit is 256")


async def test_tags_cannot_be_multiplied_by_checks(server: Node) -> None:
    tagged = replace(NODE, service=replace(WEB, tags=[f"{number:1000}" for number in range(100)]))
    await assert_refused(server, methods.CATALOG_REGISTER, replace(tagged, checks=list_checks(1000, "web")), "repeats")
    await server.call(methods.CATALOG_REGISTER, replace(tagged, checks=list_checks(100, "web")))
    await assert_refused(server, methods.CATALOG_REGISTER, replace(NODE, checks=list_checks(1000, "WEB")), "repeats")


async def test_data_of_a_node_cannot_be_multiplied_by_instances(server: Node) -> None:
    await server.call(methods.CATALOG_REGISTER_MANY, register_instances(500))
    await assert_refused(server, methods.CATALOG_REGISTER, replace(NODE, checks=list_checks(1000)), "repeats")
    moves = r.RegisterManyRequest(registrations=[replace(NODE, address=f"10.0.0.{number % 2}") for number in range(1000)])
    await assert_refused(server, methods.CATALOG_REGISTER_MANY, moves, "repeats")
    large = HealthCheck(node="n1", check_id="c", output=LONG)
    await assert_refused(server, methods.TXN_APPLY, r.TxnRequest(ops=[r.TxnOp(check=r.TxnCheckOp("set", large))]), "repeats")
    await server.call(methods.CATALOG_REGISTER, replace(NODE, check=replace(large, output="a" * 8192)))

    other = replace(NODE, node="n2")
    await server.call(methods.CATALOG_REGISTER, replace(other, checks=list_checks(1000)))
    await assert_refused(server, methods.CATALOG_REGISTER_MANY, register_instances(500, other), "repeats")


async def test_simultaneous_requests_cannot_exceed_the_limit_together(server: Node) -> None:
    outcomes = await asyncio.gather(
        server.call(methods.CATALOG_REGISTER, replace(NODE, checks=list_checks(1000))),
        server.call(methods.CATALOG_REGISTER_MANY, register_instances(500)),
        return_exceptions=True,
    )
    assert sum(isinstance(outcome, TooLarge) for outcome in outcomes) == 1


async def test_tags_of_a_query_are_not_multiplied_by_instances(server: Node) -> None:
    tagged = [replace(NODE, service=replace(WEB, id=f"w{number}", tags=["t"])) for number in range(200)]
    await server.call(methods.CATALOG_REGISTER_MANY, r.RegisterManyRequest(registrations=tagged))
    lookup = r.ServiceSpecificRequest(service_name="web", tag_filter=True, service_tags=["T"] * 4000)
    query = PreparedQuery(service=QueryService(service="web", tags=["!x", "t"] * 2000))
    with count_work() as work:
        health = await server.call(methods.HEALTH_SERVICE_NODES, lookup)
        catalog = await server.call(methods.CATALOG_SERVICE_NODES, lookup)
        executed = await server.call(methods.PREPARED_QUERY_EXECUTE_REMOTE, r.PreparedQueryExecuteRemoteRequest(query=query))
    assert len(health.nodes) == len(catalog.service_nodes) == len(executed.nodes or ()) == 200
    assert work.calls < 400_000


async def test_transaction_cannot_list_the_same_keys_many_times(server: Node) -> None:
    def list_trees(*prefixes: str) -> list[r.TxnOp]:
        return [r.TxnOp(kv=r.TxnKVOp("get-tree", DirEntry(key=prefix))) for prefix in prefixes]

    for ops in (list_trees(*[""] * 5), list_trees("", "a", "ab", "abc", "abcd")):
        await assert_refused(server, methods.TXN_READ, r.TxnReadRequest(ops=ops), "5 get-tree operations .* the limit is 4")
        await assert_refused(server, methods.TXN_APPLY, r.TxnRequest(ops=ops), "get-tree")
    await server.put("7/a")
    reply = await server.call(methods.TXN_READ, r.TxnReadRequest(ops=list_trees("7", *(f"{number}/" for number in range(100)))))
    assert len(reply.results or ()) == 2


async def test_transaction_cannot_return_a_large_object_many_times(server: Node) -> None:
    large = "a" * 1_000_000
    entry, check = DirEntry(key="k", value=large.encode()), HealthCheck(node="n1", check_id="c", service_id="web", output=large)
    service = replace(WEB, proxy=Proxy(config={"a": large}))
    get_key = r.TxnOp(kv=r.TxnKVOp("get", DirEntry(key="k")))
    ops = [r.TxnOp(kv=r.TxnKVOp("set", entry)), *[get_key] * 100]
    await assert_refused(server, methods.TXN_APPLY, r.TxnRequest(ops=ops), "same objects")
    assert len((await server.call(methods.TXN_APPLY, r.TxnRequest(ops=ops[:10]))).results or ()) == 10
    await server.server.replica.propose(c.Register(replace(NODE, service=service, checks=[check]), is_admitted=True))
    get_check = r.TxnOp(check=r.TxnCheckOp("get", HealthCheck(node="N1", check_id="C")))
    for op in (get_key, r.TxnOp(service=r.TxnServiceOp("get", "n1", WEB)), get_check):
        await assert_refused(server, methods.TXN_READ, r.TxnReadRequest(ops=[op] * 100), "same objects")


async def test_stored_data_of_a_node_is_not_counted_again(server: Node) -> None:
    node = replace(NODE, node_meta={f"k{number}": "a" * 500 for number in range(64)})
    check = HealthCheck(node="n1", check_id="c", status="passing", output=LONG)
    await server.call(methods.CATALOG_REGISTER_MANY, register_instances(500))
    await server.server.replica.propose(c.Register(replace(node, check=check), is_admitted=True))
    await server.call(methods.CATALOG_REGISTER, replace(node, check=replace(check, status="critical")))
    reply = await server.call(methods.HEALTH_NODE_CHECKS, r.NodeSpecificRequest(node="n1"))
    assert [each.status for each in reply.health_checks] == ["critical"]


async def write_entry(server: Node, kind: str, name: str, **fields: Any) -> None:
    request = r.ConfigEntryRequest(op="upsert", kind=kind, name=name, entry={"Kind": kind, "Name": name, **fields})
    await server.call(mesh.CONFIG_ENTRY_APPLY, request)


async def test_entry_cannot_be_multiplied_by_the_instances_of_a_read(server: Node) -> None:
    proxy = replace(WEB, kind="connect-proxy", service="proxy", port=80, proxy=Proxy(destination_service_name="web"))
    instances = [replace(NODE, service=replace(proxy, id=f"p{number}")) for number in range(400)]
    await server.call(methods.CATALOG_REGISTER_MANY, r.RegisterManyRequest(registrations=instances))
    lookup = r.ServiceSpecificRequest(service_name="proxy", merge_central_config=True)
    await write_entry(server, "proxy-defaults", "global", Config={"a": "a" * 20_000})
    assert len((await server.call(methods.HEALTH_SERVICE_NODES, lookup)).nodes) == 400
    await write_entry(server, "proxy-defaults", "global", Config={"a": LONG})
    reads: list[tuple[Any, Any]] = [
        (methods.HEALTH_SERVICE_NODES, lookup),
        (methods.CATALOG_SERVICE_NODES, lookup),
        (methods.CATALOG_NODE_SERVICE_LIST, r.NodeSpecificRequest(node="n1", merge_central_config=True)),
    ]
    for method, request in reads:
        with pytest.raises(InvalidRequest, match="without merge-central-config"):
            await server.call(method, request)


async def test_override_cannot_be_multiplied_by_upstreams(server: Node) -> None:
    with pytest.raises(InvalidRequest, match="Overrides"):
        await write_entry(server, "service-defaults", "web", UpstreamConfig={"Overrides": [{"Name": "db", "Protocol": LONG}]})


async def test_intentions_are_not_multiplied_by_the_names_of_a_match(server: Node) -> None:
    async def match(by: str, names: list[str]) -> list[int]:
        query = mesh.IntentionQueryMatch(type=by, entries=[mesh.IntentionMatchEntry("default", name) for name in names])
        return list(map(len, (await server.call(mesh.INTENTION_MATCH, mesh.IntentionQueryRequest(match=query))).matches))

    sources = [{"Name": name, "Action": "allow"} for name in ("*", *(f"s{number}" for number in range(499)))]
    await write_entry(server, "service-intentions", "web", Sources=sources)
    with count_work(200_000) as work:
        assert await match("source", [f"s{number}" for number in range(256)]) == [2] * 256
        assert await match("destination", ["web", "db", "WEB"]) == [500, 0, 500]
    assert work.interrupted_at == ""
    with pytest.raises(InvalidRequest, match="fewer names"):
        await match("destination", ["web"] * 256)


async def test_filters_of_an_event_stream_are_not_multiplied_by_changes(server: Node) -> None:
    """Count the work of the read that `/v1/events/stream` repeats after each change."""
    index = server.server.store.index
    await server.call(methods.CATALOG_REGISTER_MANY, register_instances(500))

    async def count_calls(request: r.ChangesRequest) -> int:
        with count_work() as work:
            await server.call(methods.INTERNAL_CHANGES, replace(request, min_query_index=index, max_query_time=1))
        return work.calls

    for request in (
        r.ChangesRequest(kinds=["key"] * 4096),
        r.ChangesRequest(node="É" * 60_000),
        r.ChangesRequest(service="É" * 60_000),
        r.ChangesRequest(kinds=["key"], key_prefix="a/" * 30_000),
    ):
        assert await count_calls(request) < 100_000


async def test_repeated_id_returns_its_policy_once(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path) as (cluster, tokens):
        token = await tokens.grant("narrow", "key:read:a")
        reply = await cluster.nodes[0].call(methods.ACL_POLICY_RESOLVE, PolicyBatchRequest(token=token, policy_ids=[token] * 100))
        assert len(reply.policies or ()) == 1


async def test_stored_instance_above_the_limits_is_named_updated_and_deleted(
    server: Node, caplog: pytest.LogCaptureFixture
) -> None:
    service = replace(WEB, id=LONG, tags=[str(number) for number in range(5000)])
    check = HealthCheck(node="n1", check_id=LONG, service_id=LONG, service_tags=service.tags, status="passing")
    await server.server.replica.propose(c.Register(replace(NODE, service=service, checks=[check]), is_admitted=True))
    await server.restart()
    await server.cluster.leader()

    def list_problems() -> list[str]:
        return [str(vars(record)) for record in caplog.records if "stored registration is above a limit" in record.getMessage()]

    await wait_until(lambda: len(list_problems()) == 2, "the warnings")
    assert "Field ID" in list_problems()[0]
    assert "Field CheckID" in list_problems()[1]

    await server.call(methods.CATALOG_REGISTER, replace(NODE, service=service, check=replace(check, status="critical")))
    await server.call(methods.CATALOG_REGISTER, replace(NODE, check=replace(check, status="warning")))
    reply = await server.call(methods.HEALTH_SERVICE_CHECKS, r.ServiceSpecificRequest(service_name="web"))
    assert [each.status for each in reply.health_checks] == ["warning"]
    with pytest.raises(TooLarge, match="Tags"):
        await server.call(methods.CATALOG_REGISTER, replace(NODE, service=replace(service, tags=[*service.tags, "new"])))

    await server.call(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node="n1", service_id=LONG))
    assert not (await server.call(methods.HEALTH_SERVICE_NODES, r.ServiceSpecificRequest(service_name="web"))).nodes


def test_small_operations_of_a_transaction_are_checked_together() -> None:
    ops = [r.TxnOp(kv=r.TxnKVOp("set", DirEntry(key=f"k/{number}", value=bytes(100)))) for number in range(128)]
    with count_work() as work:
        assert not any(find_excess(r.TxnRequest(ops=ops)))
    assert work.calls < 100
