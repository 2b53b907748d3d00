"""Instances that a terminating gateway connects to."""

import pytest

from discovery.model.mesh.gateway_services import select_without_sidecar
from discovery.model.records import CheckServiceNode, Connect, Node, NodeService, Proxy

PLAIN = NodeService(id="db-1", service="db")


def place(service: NodeService, node: str = "one") -> CheckServiceNode:
    return CheckServiceNode(Node(node=node), service, [])


def build_sidecar(instance: str) -> NodeService:
    return NodeService(kind="connect-proxy", proxy=Proxy(destination_service_name="DB", destination_service_id=instance))


@pytest.mark.parametrize(
    ("proxy", "selected"),
    [
        (place(build_sidecar("DB-1"), "ONE"), False),
        (place(build_sidecar("")), False),
        (place(build_sidecar("db-2")), True),
        (place(build_sidecar("db-1"), "two"), True),
        (place(build_sidecar(""), "two"), True),
        (place(NodeService(kind="terminating-gateway")), True),
    ],
)
def test_only_its_own_sidecar_excludes_an_instance(proxy: CheckServiceNode, selected: bool) -> None:
    assert select_without_sidecar([place(PLAIN)], [proxy]) == [place(PLAIN)] * selected


def test_native_instances_and_other_kinds_are_excluded() -> None:
    others = [NodeService(service="db", connect=Connect(native=True)), NodeService(service="db", kind="mesh-gateway")]
    assert select_without_sidecar([place(each) for each in others], []) == []
