"""Health of the endpoints that a sidecar gets for a service of another datacenter. Envoy fails over by it."""

import re
from functools import partial
from pathlib import Path

import pytest
from google.protobuf.json_format import MessageToJson

from discovery.features.mesh.xds.messages import ENDPOINTS
from tests.framework.agents import run_agent
from tests.framework.features.mesh.envoy import Mesh, subscribe
from tests.framework.waiting import until


def register(mesh: Mesh, name: str, status: str = "passing", **fields: object) -> None:
    service, check = {"Service": name, "Port": 8443, **fields}, {"CheckID": name, "ServiceID": name, "Status": status}
    mesh.api("PUT", "catalog/register", {"Node": "n1", "Address": "192.0.2.1", "Service": service, "Check": check})


def has_health(mesh: Mesh, expected: str) -> bool:
    with subscribe(mesh.agent, "web-sidecar-proxy", ENDPOINTS) as (_, responses):
        text = "".join(MessageToJson(each.resource) for each in next(responses).resources if ".dc2." in each.name)
    return re.findall(r'"healthStatus": "(\w+)"', text) == [expected]


@pytest.mark.long
def test_failover_begins_without_the_gateways_or_servers_of_the_target(tmp_path: Path) -> None:
    with (
        run_agent(tmp_path, "s1", "-dev") as first,
        run_agent(tmp_path, "s2", "-dev", "-datacenter=dc2") as second,
        Mesh(first) as near,
        Mesh(second) as far,
    ):
        near.api("PUT", f"agent/join/{second.address}?wan=1")
        for mesh in (near, far):
            register(mesh, "gateway", Kind="mesh-gateway")
        register(far, "api", Connect={"Native": True})
        near.write("service-resolver", "api", Failover={"*": {"Datacenters": ["dc2"]}})
        near.add_service("web", MeshGateway={"Mode": "local"}, Upstreams=[near.upstream("api", 1234)])
        until(partial(has_health, near, "HEALTHY"), "the gateway")
        for status, expected in (("critical", "UNHEALTHY"), ("passing", "HEALTHY")):
            register(far, "gateway", status, Kind="mesh-gateway")
            until(partial(has_health, near, expected), f"the effect of a {status} gateway")
        far.api("PUT", "agent/leave")
        until(partial(has_health, near, "DEGRADED"), "the loss of the datacenter")
