"""Endpoints of the web UI that summarize nodes and services."""

from discovery.model.records import (
    CheckServiceNode,
    HealthCheck,
    Node,
    NodeService,
)
from discovery.model.rpc import methods
from discovery.model.rpc.requests import IndexedCheckServiceNodes, IndexedNodeDump, NodeInfo
from tests.unit.http.conftest import ApiHarness
from tests.unit.http.fakes import META


async def test_ui_endpoints_return_nodes_and_service_summaries(api: ApiHarness) -> None:
    info = NodeInfo(node="n", services=[NodeService(id="w")], checks=[HealthCheck(status="passing")])
    api.delegate.replies[methods.INTERNAL_NODE_DUMP] = IndexedNodeDump(dump=[info], **META)
    api.delegate.replies[methods.INTERNAL_NODE_INFO] = IndexedNodeDump(**META)
    instances = [
        CheckServiceNode(Node(node="n1"), NodeService(service="web", tags=["x"]), [HealthCheck(status="passing")] * 2),
        CheckServiceNode(Node(node="n1"), NodeService(service="web"), [HealthCheck(status="critical")]),
        CheckServiceNode(Node(node="n2"), NodeService(service="api"), []),
    ]
    api.delegate.replies[methods.INTERNAL_SERVICE_DUMP] = IndexedCheckServiceNodes(nodes=instances, **META)
    assert (await api.get("/v1/internal/ui/nodes")).json()[0]["Services"][0]["Tags"] is None
    assert (await api.get("/v1/internal/ui/node/unknown")).status == 404
    api_service, web_service = (await api.get("/v1/internal/ui/services")).json()
    assert api_service["Name"] == "api"
    assert web_service == {
        "Name": "web", "Tags": ["x"], "Nodes": ["n1", "n1"], "InstanceCount": 2, "ChecksPassing": 2, "ChecksWarning": 0,
        "ChecksCritical": 1, "ExternalSources": None, "GatewayConfig": {},
    }  # fmt: skip
