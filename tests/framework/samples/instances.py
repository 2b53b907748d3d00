"""Generated instances of the service `web`, with every field that affects their selection or their DNS records."""

from typing import Final

from hypothesis import strategies as st

from discovery.model.records import (
    MAINTENANCE,
    NODE_MAINTENANCE,
    OVERALL_CHECK,
    CheckServiceNode,
    HealthCheck,
    Locality,
    Node,
    NodeService,
    ServiceAddress,
    ServicePort,
    Weights,
)

SECRET: Final = "hunter2"
"""Text in the fields that DNS does not need."""
LOCALITIES: Final = st.sampled_from([Locality("", "a"), Locality("east", "a"), Locality("west", "a"), Locality("", "b"), None])
_CHECKS: Final = (
    *(HealthCheck(check_id="up", status=status, output=SECRET) for status in ("passing", "passing", "warning", "critical")),
    HealthCheck(check_id=NODE_MAINTENANCE, status="critical", notes=SECRET),
    HealthCheck(check_id="web:overall-check", name=OVERALL_CHECK, status="critical", notes=MAINTENANCE),
)


@st.composite
def _create_instances(draw: st.DrawFn) -> list[CheckServiceNode]:
    # With a separate choice for each instance, hardly any service would opt in unanimously.
    meta = {"prefer_zone": draw(st.sampled_from(["true", "true", ""])), "panic_threshold": draw(st.sampled_from(["0", "0.6"]))}
    instances = []
    for number in range(draw(st.integers(1, 6))):
        node = Node(
            node=f"n{number}",
            address=f"10.0.0.{number}",
            tagged_addresses=draw(st.sampled_from([None, {"wan": f"192.0.2.{number}", "lan_ipv6": f"fd00::{number}"}])),
            meta={"rack": SECRET, "zone": draw(st.sampled_from(["a", "b", "a", "b", ""]))},
            locality=draw(st.none() | LOCALITIES),
        )
        service = NodeService(
            id=f"web{number}",
            service="web",
            tags=draw(st.sampled_from([["v1"], []])),
            address=draw(st.sampled_from(["", "", f"10.1.0.{number}", f"fd01::{number}", "web.example"])),
            tagged_addresses=draw(st.sampled_from([None, {"wan": ServiceAddress(f"198.51.100.{number}", 443)}])),
            meta={**meta, "key": SECRET},
            locality=draw(st.none() | LOCALITIES),
            port=80,
            ports=draw(st.sampled_from([None, [ServicePort("http", 80, True), ServicePort("admin", 81, False)]])),
            weights=draw(st.sampled_from([None, Weights(5, 2), Weights(1, 0)])),
        )
        instances.append(CheckServiceNode(node, service, [draw(st.sampled_from(_CHECKS))]))
    return instances


INSTANCES: Final = _create_instances()
