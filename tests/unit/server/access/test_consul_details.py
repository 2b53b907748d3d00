"""Details of decisions that clients of Consul depend on."""

from pathlib import Path

import pytest

from discovery.base.errors import RequestFailed
from discovery.features.mesh.schema import INTENTION_APPLY, Intention, IntentionRequest
from discovery.model.records import HealthCheck, NodeService, PreparedQuery, QueryService
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r

from .tokens import ROOT, start_protected_cluster

CHECK = HealthCheck(node="n1", check_id="c", service_id="w", status="passing")


async def test_details_of_decisions_equal_those_of_consul(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path) as (cluster, tokens):
        (node,) = cluster.nodes
        await node.call(
            methods.CATALOG_REGISTER,
            r.RegisterRequest(
                node="n1", address="10.0.0.1", service=NodeService(id="w", service="web"), checks=[CHECK], token=ROOT
            ),
        )
        query = PreparedQuery(name="q", service=QueryService(service="web"), token="t")
        await node.call(methods.PREPARED_QUERY_APPLY, r.PreparedQueryRequest(op="create", query=query, token=ROOT))
        await tokens.grant("management", "acl:write")
        await tokens.grant("web", "service:write:web")
        await tokens.grant("node", "node:read:n1")

        # Management tokens see all prepared queries with their tokens.
        queries = await node.call(methods.PREPARED_QUERY_LIST, r.DCSpecificRequest(token="management"))
        assert [query.token for query in queries.queries] == ["t"]

        # The result of an operation on the check of a service needs no permission for the node.
        operation = r.TxnOp(check=r.TxnCheckOp("set", CHECK))
        assert (await node.call(methods.TXN_APPLY, r.TxnRequest(ops=[operation], token="web"))).results

        # A second deregistration fails because the object is missing, not because of a permission.
        with pytest.raises(RequestFailed, match=r"^Unknown service 'x'$"):
            await node.call(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node="n1", service_id="x", token="web"))
        with pytest.raises(RequestFailed, match=r"^Unknown check 'x'$"):
            await node.call(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node="n1", check_id="x", token="web"))
        unknown = IntentionRequest(op="delete", intention=Intention(id="00000000-0000-4000-8000-000000000000"), token="web")
        with pytest.raises(RequestFailed, match="non-existent intention"):
            await node.call(INTENTION_APPLY, unknown)

        reply = await node.call(methods.CATALOG_NODE_SERVICE_LIST, r.NodeSpecificRequest(node="n1", token="node"))
        assert reply.node_services.services == []
