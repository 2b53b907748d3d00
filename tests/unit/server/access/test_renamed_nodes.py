"""A token for one node, together with gossip which says that another agent has returned under that name."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from discovery.acl.identity import PermissionDenied
from discovery.model.records import Node as CatalogNode
from discovery.model.records import NodeService
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.requests import TxnNodeOp, TxnOp
from tests.framework.server_rig import FAILED, Node, client_member, node_id
from tests.framework.waiting import wait_until

from .tokens import ROOT, start_protected_cluster

VICTIM = client_member("victim", node_id=node_id(50), address="10.0.0.1")
REGISTRATION = r.RegisterRequest(
    node=VICTIM.name, id=node_id(50), address=VICTIM.address, node_meta={"consul-network-segment": ""}, token=ROOT
)


async def add_failed_victim(server: Node, service: str) -> None:
    await server.call(methods.CATALOG_REGISTER, replace(REGISTRATION, service=NodeService(id=service, service=service)))
    server.cluster.pool.put(replace(VICTIM, status=FAILED))
    await wait_until(lambda: server.serf_status(VICTIM.name), "the member to be reconciled")


@pytest.mark.parametrize("address", [VICTIM.address, "10.0.0.66"])
@pytest.mark.parametrize("name", ["thief", "VICTIM"])
async def test_token_for_the_new_name_gets_no_services(tmp_path: Path, name: str, address: str) -> None:
    async with start_protected_cluster(tmp_path) as (cluster, tokens):
        server = cluster.nodes[0]
        await tokens.grant("weak", f"node:write:{name}")
        await add_failed_victim(server, "pay")
        cluster.pool.put(replace(VICTIM, name=name, address=address))
        await server.server.leader_tasks._reconciler.reconcile_all()
        await server.call(methods.CATALOG_REGISTER, replace(REGISTRATION, node=name, address="10.0.0.66", token="weak"))
        assert server.server.store.catalog_reads.service_nodes("pay").value == []


async def test_transaction_renames_no_node(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path) as (cluster, tokens):
        server = cluster.nodes[0]
        await tokens.grant("weak", "node:write:VICTIM")
        await add_failed_victim(server, "pay")
        cluster.pool.put(replace(VICTIM, name="VICTIM", address="10.0.0.66"))
        op = TxnOp(node=TxnNodeOp("set", CatalogNode(node="VICTIM", id=node_id(50), address="10.0.0.66")))
        reply = await server.call(methods.TXN_APPLY, r.TxnRequest(ops=[op], token="weak"))
        assert [error.what.partition(":")[0] for error in reply.errors or ()] == ["Permission denied"]


async def test_token_for_the_new_name_renames_no_server(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path) as (cluster, tokens):
        server = await cluster.wait_for_reconciliation()
        await tokens.grant("weak", "node:write:thief")
        cluster.pool.set_status(server.name, FAILED)
        cluster.pool.put(client_member("thief", node_id=server.id, address="10.0.0.66"))
        with pytest.raises(PermissionDenied):
            await server.call(methods.CATALOG_REGISTER, replace(REGISTRATION, node="thief", id=server.id, token="weak"))
