"""The stored owner of an id decides, not what a request says about it."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from discovery.acl.identity import PermissionDenied
from discovery.model.records import HealthCheck, NodeService, PreparedQuery, Proxy, QueryService
from discovery.model.records import Node as CatalogNode
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import TxnCheckOp, TxnNodeOp, TxnOp, TxnServiceOp
from discovery.state.containers.chunks import join_result
from tests.framework.server_rig import Cluster

from .tokens import ROOT, start_protected_cluster

OTHER_ID = "11111111-2222-3333-4444-555555555555"
THEIRS = NodeService(id="one", service="theirs")
THEIR_CHECK = HealthCheck(check_id="c", name="c", status="passing", service_id="one")
MINE = NodeService(id="two", service="mine")


class Attacker:
    """Client that may write the service `mine` and the node `own`. The node `n1` has services of two owners."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    async def call(self, method: Method[Any, Any], request: Any, token: str = "weak") -> Any:
        request = method.request_type(**{name: getattr(request, name) for name in request.__struct_fields__} | {"token": token})
        return await self.cluster.nodes[0].call(method, request)

    async def register(self, token: str = "weak", **fields: Any) -> None:
        await self.call(methods.CATALOG_REGISTER, r.RegisterRequest(**{"address": "10.0.0.1", **fields}), token)

    async def refused(self, *ops: TxnOp) -> list[int]:
        """Return the positions of the rejected operations."""
        reply = await self.call(methods.TXN_APPLY, r.TxnRequest(ops=list(ops)))
        assert all(error.what.startswith("Permission denied") for error in reply.errors or ())
        return [error.op_index for error in reply.errors or ()]

    def catalog(self) -> tuple[Any, ...]:
        store = self.cluster.nodes[0].server.store
        nodes = sorted((node.node, node.id) for node in join_result(store.catalog_reads.nodes()).value if node.node != "server1")
        services = sorted(
            (row.node.node, row.service.id, row.service.service) for row in join_result(store.catalog_reads.service_dump()).value
        )
        checks = sorted(
            (check.node, check.check_id, check.service_name)
            for check in join_result(store.catalog_reads.checks_in_state("any")).value
        )
        return nodes, services, checks


@pytest.fixture
async def attacker(tmp_path: Path) -> AsyncIterator[Attacker]:
    async with start_protected_cluster(tmp_path) as (cluster, tokens):
        attacker = Attacker(cluster)
        await tokens.grant("weak", "service:write:mine", "node:write:own")
        await attacker.register(ROOT, node="n1", id=OTHER_ID, service=THEIRS, check=THEIR_CHECK)
        await attacker.register(ROOT, node="n1", id=OTHER_ID, service=MINE)
        before = attacker.catalog()
        yield attacker
        assert attacker.catalog() == before


@pytest.mark.parametrize("node", ["own", "OWN"])
async def test_node_of_another_id_cannot_be_renamed(attacker: Attacker, node: str) -> None:
    with pytest.raises(PermissionDenied):
        await attacker.register(node=node, id=OTHER_ID)
    assert await attacker.refused(TxnOp(node=TxnNodeOp("set", CatalogNode(node=node, id=OTHER_ID)))) == [0]
    assert await attacker.refused(TxnOp(node=TxnNodeOp("cas", CatalogNode(node=node, id=OTHER_ID.upper())))) == [0]


async def test_node_in_other_spelling_belongs_to_its_owner(attacker: Attacker) -> None:
    await attacker.register(ROOT, node="OWN", address="10.0.0.9")
    try:
        with pytest.raises(PermissionDenied, match="on an existing object"):
            await attacker.register(node="own", address="10.0.0.1")
    finally:
        await attacker.call(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node="OWN"), ROOT)


@pytest.mark.parametrize("verb", ["set", "cas", "delete", "delete-cas"])
async def test_transaction_cannot_change_service_of_another_owner_by_its_id(attacker: Attacker, verb: str) -> None:
    for service_id in ("one", "ONE"):
        op = TxnServiceOp(verb, "n1", NodeService(id=service_id, service="mine"))
        assert await attacker.refused(TxnOp(service=op)) == [0]


@pytest.mark.parametrize("verb", ["set", "cas", "delete", "delete-cas"])
@pytest.mark.parametrize("claimed", ["two", "", "none"])
async def test_transaction_cannot_change_check_of_another_owner(attacker: Attacker, verb: str, claimed: str) -> None:
    check = HealthCheck(node="n1", check_id="c", name="c", status="critical", service_id=claimed, service_name="mine")
    assert await attacker.refused(TxnOp(check=TxnCheckOp(verb, check))) == [0]


async def test_registration_cannot_take_over_id_of_service_or_check(attacker: Attacker) -> None:
    node: dict[str, Any] = {"node": "n1", "skip_node_update": True}
    own_check = HealthCheck(check_id="c", name="c", status="critical", service_id="two")
    changes: tuple[dict[str, Any], ...] = (
        {"service": NodeService(id="one", service="mine")},
        {"check": own_check},
        {"checks": [own_check]},
        {"check": HealthCheck(name="c", status="critical", service_id="two")},
        {"service": NodeService(id="proxy", service="mine", kind="connect-proxy", proxy=Proxy("theirs"))},
    )
    for fields in changes:
        with pytest.raises(PermissionDenied):
            await attacker.register(**node, **fields)
        bulk = r.RegisterManyRequest(registrations=[r.RegisterRequest(**node, **fields)])
        reply = await attacker.call(methods.CATALOG_REGISTER_MANY, bulk)
        assert [(error.op_index, error.what[:17]) for error in reply.errors] == [(0, "Permission denied")]


async def test_service_of_another_owner_cannot_be_deregistered(attacker: Attacker) -> None:
    for request in (
        r.DeregisterRequest(node="n1", service_id="one"),
        r.DeregisterRequest(node="n1", check_id="c"),
        r.DeregisterRequest(node="n1"),
    ):
        with pytest.raises(PermissionDenied):
            await attacker.call(methods.CATALOG_DEREGISTER, request)


async def test_new_spelling_of_a_service_needs_permission_for_the_present_one(attacker: Attacker) -> None:
    """Clients that look up `theirs` would also find instances of `THEIRS`."""
    tokens_service = NodeService(id="three", service="MINE")
    with pytest.raises(PermissionDenied):
        await attacker.register(node="n1", skip_node_update=True, service=tokens_service)


async def test_check_on_service_of_the_same_request_needs_no_node(attacker: Attacker) -> None:
    service = NodeService(id="new", service="mine")
    check = HealthCheck(node="n1", check_id="new", name="new", status="passing", service_id="new")
    ops = [TxnOp(service=TxnServiceOp("set", "n1", service)), TxnOp(check=TxnCheckOp("set", check))]
    assert await attacker.refused(*ops) == []
    await attacker.call(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node="n1", service_id="new"))
    await attacker.register(node="n1", skip_node_update=True, service=service, check=check)
    await attacker.call(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node="n1", service_id="new"))


async def test_prepared_query_cannot_be_taken_over_by_its_id(attacker: Attacker) -> None:
    query = PreparedQuery(name="theirs", service=QueryService(service="w"))
    request = r.PreparedQueryRequest(op="create", query=query)
    query_id = await attacker.call(methods.PREPARED_QUERY_APPLY, request, ROOT)
    for op in ("update", "delete"):
        unnamed = PreparedQuery(id=query_id, service=QueryService(service="w"), session=OTHER_ID)
        with pytest.raises(PermissionDenied, match="on an existing object"):
            await attacker.call(methods.PREPARED_QUERY_APPLY, r.PreparedQueryRequest(op=op, query=unnamed))
