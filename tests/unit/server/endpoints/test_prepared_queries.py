"""Execution of prepared queries: choice and order of the instances, and failover to other datacenters."""

import random
from typing import Any

import msgspec
import pytest

from discovery.base.errors import NoPathToDatacenter
from discovery.model import commands as c
from discovery.model.records import (
    CheckServiceNode,
    Coordinate,
    FailoverTarget,
    HealthCheck,
    Node,
    NodeService,
    PreparedQuery,
    QueryDNS,
    QueryFailover,
    QueryService,
)
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QuerySource
from discovery.server.endpoints.prepared_queries import PreparedQueryExecutor
from discovery.state.store import StateStore
from tests.framework.schema import SCHEMA
from tests.unit.server.readers import create_reader

NODES = ("n1", "n2", "n3", "n4")


class Executor:
    """Executor on a store with four instances of `web`, whose distance from `n1` grows with their number.

    `replies` are the replies of other datacenters, and `calls` the requests to them.
    """

    def __init__(self) -> None:
        self.store = StateStore(SCHEMA)
        self.calls: list[tuple[str, r.PreparedQueryExecuteRemoteRequest]] = []
        self.replies: dict[str, Any] = {}
        self.executor = PreparedQueryExecutor(
            reader=create_reader(self.store),
            datacenter="dc1",
            rng=random.Random(1),
            forward_to_datacenter=self.call_datacenter,
            reachable_datacenters=lambda: ["dc2", "dc3", "dc4"],
            guard=None,
        )
        coordinates = [
            (node, "", Coordinate(vec=[seconds] + [0.0] * 7))
            for node, seconds in zip(NODES, (0.00, 0.01, 0.03, 0.07), strict=True)
        ]
        self.store.apply([self.registration(node, f"10.0.0.{number}") for number, node in enumerate(NODES, 1)])
        self.store.apply([c.CoordinateBatch(coordinates)])

    def registration(self, node: str, address: str, status: str = "passing") -> c.Register:
        check = HealthCheck(check_id="c", status=status, service_id="web")
        service = NodeService(id="web", service="web", tags=[node])
        return c.Register(r.RegisterRequest(node=node, address=address, service=service, check=check))

    def make_all_critical(self) -> None:
        self.store.apply([self.registration(node, f"10.0.0.{number}", "critical") for number, node in enumerate(NODES, 1)])

    async def call_datacenter(self, datacenter: str, method: Method[Any, Any], request: Any) -> Any:
        assert (method, request.datacenter) == (methods.PREPARED_QUERY_EXECUTE_REMOTE, datacenter)
        self.calls.append((datacenter, request))
        reply = self.replies.get(datacenter, r.PreparedQueryExecuteResponse(nodes=[], datacenter=datacenter))
        if isinstance(reply, Exception):
            raise reply
        return reply

    async def execute(
        self, wanted: QueryService, source: QuerySource | None = None, **fields: Any
    ) -> r.PreparedQueryExecuteResponse:
        request = r.PreparedQueryExecuteRequest(
            source=source or QuerySource(), agent=QuerySource(datacenter="dc1", node="n3"), **fields
        )
        return await self.executor.execute(PreparedQuery(service=wanted, dns=QueryDNS(ttl="5s")), request)


def names(reply: r.PreparedQueryExecuteResponse) -> list[str]:
    return [item.node.node for item in reply.nodes or ()]


@pytest.fixture
def executor() -> Executor:
    return Executor()


# --- Order ---


@pytest.mark.parametrize(
    ("near", "source", "first"),
    [
        ("n1", QuerySource(), ["n1", "n2", "n3", "n4"]),
        ("_agent", QuerySource(), ["n3", "n2", "n1", "n4"]),
        ("n1", QuerySource(node="n4"), ["n4", "n3", "n2", "n1"]),
        ("", QuerySource(datacenter="dc1", node="n4"), ["n4", "n3", "n2", "n1"]),
        ("_ip", QuerySource(ip="10.0.0.4"), ["n4", "n3", "n2", "n1"]),
        ("_ip", QuerySource(ip="10.9.9.9"), ["n3", "n2", "n1", "n4"]),
        ("_ip", QuerySource(), ["n3", "n2", "n1", "n4"]),
    ],
)
async def test_instances_are_sorted_by_distance(executor: Executor, near: str, source: QuerySource, first: list[str]) -> None:
    reply = await executor.execute(QueryService(service="web", near=near), source)
    assert names(reply) == first
    assert (reply.datacenter, reply.failovers, reply.dns.ttl) == ("dc1", 0, "5s")


async def test_limit_applies_after_sorting(executor: Executor) -> None:
    assert names(await executor.execute(QueryService(service="web", near="n1"), limit=2)) == ["n1", "n2"]


async def test_instances_without_origin_are_shuffled(executor: Executor) -> None:
    orders = {tuple(names(await executor.execute(QueryService(service="web")))) for _ in range(50)}
    assert len(orders) > 5


async def test_client_of_other_datacenter_gets_random_order(executor: Executor) -> None:
    source = QuerySource(datacenter="dc2", node="n1")
    orders = {tuple(names(await executor.execute(QueryService(service="web"), source))) for _ in range(50)}
    assert len(orders) > 5


async def test_origin_comes_before_instances_at_same_distance(executor: Executor) -> None:
    same_place = Coordinate(vec=[0.0] * 8)
    executor.store.apply([c.CoordinateBatch([(node, "", same_place) for node in NODES])])
    assert {names(await executor.execute(QueryService(service="web", near="n2")))[0] for _ in range(20)} == {"n2"}


async def test_tags_select_and_exclude_instances(executor: Executor) -> None:
    assert names(await executor.execute(QueryService(service="web", tags=["n2"]))) == ["n2"]
    assert sorted(names(await executor.execute(QueryService(service="web", tags=["!n2"])))) == ["n1", "n3", "n4"]


# --- Failover ---

REMOTE_INSTANCE = CheckServiceNode(Node(node="far"), NodeService(id="web", service="web"), [])


def reply_from(datacenter: str) -> r.PreparedQueryExecuteResponse:
    return r.PreparedQueryExecuteResponse(service="web", nodes=[REMOTE_INSTANCE], datacenter=datacenter)


@pytest.mark.parametrize(
    ("failover", "called"),
    [
        (QueryFailover(), []),
        (QueryFailover(targets=[FailoverTarget("", "dc4"), FailoverTarget(), FailoverTarget("", "dc2")]), ["dc4", "dc2"]),
        (QueryFailover(nearest_n=2), ["dc2", "dc3"]),
        (QueryFailover(nearest_n=9), ["dc2", "dc3", "dc4"]),
        (QueryFailover(datacenters=["dc4", "nowhere", "dc2", "dc4"]), ["dc4", "dc2"]),
        (QueryFailover(nearest_n=1, datacenters=["dc4", "dc2", "dc3"]), ["dc2", "dc4", "dc3"]),
    ],
)
async def test_failover_order_of_datacenters(executor: Executor, failover: QueryFailover, called: list[str]) -> None:
    reply = await executor.execute(QueryService(service="none", failover=failover))
    assert [datacenter for datacenter, _ in executor.calls] == called
    assert (reply.nodes, reply.failovers, reply.datacenter) == ([], len(called), called[-1] if called else "dc1")


async def test_other_datacenter_is_asked_for_its_own_instances_and_not_for_those_of_the_peer(executor: Executor) -> None:
    failover = QueryFailover(targets=[FailoverTarget("west", "dc3"), FailoverTarget("", "dc2")])
    reply = await executor.execute(QueryService(service="web", peer="east", failover=failover))
    assert [(datacenter, request.query.service.peer) for datacenter, request in executor.calls] == [("dc2", "")]
    assert (reply.nodes, reply.failovers) == ([], 2)


async def test_failover_stops_at_first_datacenter_with_healthy_instances(executor: Executor) -> None:
    executor.replies = {"dc2": NoPathToDatacenter(), "dc4": reply_from("dc4")}
    wanted = QueryService(service="web", failover=QueryFailover(nearest_n=3))
    assert (await executor.execute(wanted)).datacenter == "dc1"
    executor.make_all_critical()
    reply = await executor.execute(wanted, limit=3, connect=True, token="t", allow_stale=True)
    assert (names(reply), reply.datacenter, reply.failovers) == (["far"], "dc4", 3)
    request = executor.calls[-1][1]
    assert (request.limit, request.connect, request.token, request.allow_stale) == (3, True, "t", True)
    assert request.query.service == wanted


async def test_remote_query_is_executed_without_order_and_failover(executor: Executor) -> None:
    query = PreparedQuery(service=QueryService(service="web", near="n1", failover=QueryFailover(nearest_n=3)), dns=QueryDNS("3s"))
    request = r.PreparedQueryExecuteRemoteRequest(query=query, limit=3)
    orders = {tuple(names(await executor.executor.execute_remote(request))) for _ in range(50)}
    assert len(orders) > 5
    reply = await executor.executor.execute_remote(request)
    assert (reply.datacenter, reply.service, reply.dns.ttl, len(reply.nodes or ())) == ("dc1", "web", "3s", 3)
    executor.make_all_critical()
    assert (await executor.executor.execute_remote(request)).nodes == []
    assert executor.calls == []
    assert msgspec.msgpack.encode(reply, enc_hook=int)


async def test_healthy_datacenter_is_preferred_to_instances_in_panic() -> None:
    executor = Executor()
    executor.make_all_critical()
    service = NodeService(id="web", service="web", meta={"panic_threshold": "0.5"})
    executor.store.apply([c.Register(r.RegisterRequest(node="n1", address="10.0.0.1", service=service))])
    wanted = QueryService(service="web", failover=QueryFailover(nearest_n=2))
    local = await executor.execute(wanted)
    assert (local.datacenter, len(local.nodes or ()), local.is_panic) == ("dc1", 4, True)
    executor.replies["dc2"] = msgspec.structs.replace(local, datacenter="dc2")
    assert (await executor.execute(wanted)).datacenter == "dc1"
    healthy = CheckServiceNode(node=Node(node="far"), service=service, checks=[])
    executor.replies["dc3"] = r.PreparedQueryExecuteResponse(nodes=[healthy], datacenter="dc3")
    remote = await executor.execute(wanted)
    assert (remote.datacenter, remote.is_panic) == ("dc3", False)
