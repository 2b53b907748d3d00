"""Cases for the tests that cover the whole program."""

from discovery.features.external_checks import schema
from discovery.model import commands as c
from discovery.model.records import EXTERNAL_NODE_META, CheckDefinition, HealthCheck, NodeService
from discovery.model.rpc.requests import DCSpecificRequest, RegisterRequest
from tests.features.cases import Case, Filter

ACCESS_CASES = (
    Case(schema.EXTERNAL_REPORT, schema.ReportRequest(node="n1"), ("node:write:n1",)),
    Case(schema.EXTERNAL_FROZEN, DCSpecificRequest(), ("node:read:x1", "service:read:frozen"), "checks"),
)
FILTERS = (Filter(schema.EXTERNAL_FROZEN, DCSpecificRequest(), ("node", "service"), is_reported=False),)


def register_frozen_check(node: str, name: str) -> c.Register:
    """Return the command for an external service whose check no agent runs."""
    service = NodeService(id=f"{node}.{name}.frozen", service=name)
    check = HealthCheck(
        node=node, check_id=service.id, status="passing", service_id=service.id, definition=CheckDefinition(tcp="192.0.2.1:1")
    )
    request = RegisterRequest(node=node, address="192.0.2.1", node_meta=EXTERNAL_NODE_META, service=service, checks=[check])
    return c.Register(request, "2026-01-01T00:00:00Z")
