"""Catalog rows on which tests evaluate filter expressions."""

from discovery.model.records import (
    CheckServiceNode,
    HealthCheck,
    Node,
    NodeService,
    Proxy,
    ServiceAddress,
    ServiceNode,
    Upstream,
    Weights,
)

WEB = ServiceNode(
    node="n1",
    service_id="web-1",
    service_name="web",
    service_port=80,
    service_tags=["v1", "blue"],
    service_meta={"rack": "r1", "some-key": "x"},
    node_meta=None,
    service_weights=Weights(3, 1),
    service_enable_tag_override=True,
    service_tagged_addresses={"lan": ServiceAddress("10.0.0.1", 8080)},
    service_proxy=Proxy(upstreams=[Upstream(destination_name="db", local_bind_port=1), Upstream(destination_name="mq")]),
)
INSTANCE = CheckServiceNode(
    node=Node(node="n1", meta={"os": "linux"}),
    service=NodeService(id="w", service="w"),
    checks=[HealthCheck(check_id="a", status="passing", output='say "hi"'), HealthCheck(check_id="b", status="warning")],
)
