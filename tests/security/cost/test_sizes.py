"""Limits of fields, sizes that are multiplied with stored data, and stored data above a limit."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

import pytest
from msgspec.structs import replace

from discovery.model import commands as c
from discovery.model import methods
from discovery.model import requests as r
from discovery.model.acl import PolicyBatchRequest
from discovery.model.errors import TooLarge
from discovery.model.records import DirEntry, HealthCheck, NodeService, PreparedQuery, QueryService, Session
from tests.server.access.tokens import start_protected_cluster
from tests.server.rig import Node, start_cluster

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


async def test_repeated_id_returns_its_policy_once(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path) as (cluster, tokens):
        token = await tokens.grant("narrow", "key:read:a")
        reply = await cluster.nodes[0].call(methods.ACL_POLICY_RESOLVE, PolicyBatchRequest(token=token, policy_ids=[token] * 100))
        assert len(reply.policies or ()) == 1


async def test_stored_instance_above_the_limits_can_be_updated_and_deleted(server: Node) -> None:
    service = replace(WEB, id=LONG, tags=[str(number) for number in range(5000)])
    check = HealthCheck(node="n1", check_id=LONG, service_id=LONG, service_tags=service.tags, status="passing")
    await server.server.replica.propose(c.Register(replace(NODE, service=service, checks=[check]), ""))
    await server.restart()
    await server.cluster.leader()

    await server.call(methods.CATALOG_REGISTER, replace(NODE, service=service, check=replace(check, status="critical")))
    await server.call(methods.CATALOG_REGISTER, replace(NODE, check=replace(check, status="warning")))
    reply = await server.call(methods.HEALTH_SERVICE_CHECKS, r.ServiceSpecificRequest(service_name="web"))
    assert [each.status for each in reply.health_checks] == ["warning"]
    with pytest.raises(TooLarge, match="Tags"):
        await server.call(methods.CATALOG_REGISTER, replace(NODE, service=replace(service, tags=[*service.tags, "new"])))

    await server.call(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node="n1", service_id=LONG))
    assert not (await server.call(methods.HEALTH_SERVICE_NODES, r.ServiceSpecificRequest(service_name="web"))).nodes
