"""Names to which DNS applies the zone preference. The gRPC resolver accepts some of the same names."""

from unittest.mock import Mock

import pytest

from discovery.dns.options import DnsOptions
from discovery.features.mesh.chains.records import ResolverSubset
from discovery.features.mesh.xds.proxyless import parse_lookup
from discovery.features.mesh.xds.reads import Caller, DnsRules, read_instances
from discovery.model.records import CheckServiceNode, Connect, Locality, Node, NodeService, ServicePort
from tests.unit.dns.catalog import FakeCatalog
from tests.unit.dns.helpers import running_server

HERE = Locality("", "a")
COUNTS = {"web.service": 1, "web.service.dc1": 1, "web.service.dc2": 3, "admin.port.web.service": 2}
"""Number of instances by name. The instance in the agent's zone does not have the port `admin`."""


@pytest.fixture
def catalog() -> FakeCatalog:
    catalog = FakeCatalog()
    catalog.datacenters.add("dc2")
    for number, zone in enumerate("abc"):
        ports = None if zone == "a" else [ServicePort("admin", 81, False)]
        service = NodeService(service="web", port=80, ports=ports, meta={"prefer_zone": "true"}, connect=Connect(native=True))
        catalog.instances.append(CheckServiceNode(Node(node=zone, address=f"10.0.0.{number}", meta={"zone": zone}), service, []))
    return catalog


@pytest.mark.parametrize(("name", "count"), [*COUNTS.items(), ("web.service.east.peer", 3), ("web.connect", 3)])
async def test_dns_prefers_a_zone_only_for_local_services(catalog: FakeCatalog, name: str, count: int) -> None:
    async with running_server(catalog, DnsOptions(locality=HERE)) as client:
        assert len((await client.query(f"{name}.consul")).answer) == count


@pytest.mark.parametrize(("name", "count"), COUNTS.items())
async def test_grpc_prefers_a_zone_only_for_local_services(catalog: FakeCatalog, name: str, count: int) -> None:
    rules = DnsRules("consul", only_passing=False, translate_wan_addrs=False, locality=HERE)
    caller = Caller(catalog, Mock(), "dc1", "node1")
    _, endpoints = await read_instances(0, caller, parse_lookup(name, "consul"), ResolverSubset(), rules)
    assert len(endpoints) == count
