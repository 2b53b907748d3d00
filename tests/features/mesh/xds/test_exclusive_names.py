"""Envoy gets only the sidecar of the instance that holds an exclusive name."""

from unittest import mock

from discovery.features.mesh.chains.records import ResolverSubset
from discovery.features.mesh.xds.reads import Caller, read_endpoints
from discovery.model import commands as c
from discovery.model import records as m
from discovery.model.rpc.requests import IndexedCheckServiceNodes
from tests.unit.state.store_helpers import StoreHarness, serf, service


async def test_upstream_has_only_the_sidecar_of_the_holder():
    harness = StoreHarness()
    harness.apply(c.UseExclusiveNames())
    proxy = m.Proxy(destination_service_name="db", destination_service_id="db")
    for node, address in {"b": "10.0.0.2", "a": "10.0.0.1"}.items():
        harness.register(node, address, service=service("db", meta={"exclusive": "true"}))
        harness.register(node, address, service=service("db-proxy", kind="connect-proxy", proxy=proxy))

    async def call(_method, request):
        rows = harness.store.catalog_reads.check_service_nodes(request.service_name, connect=request.connect).value
        return IndexedCheckServiceNodes(index=harness.store.index, nodes=rows)

    async def read_hosts():
        caller = Caller(mock.Mock(call=call), mock.Mock(), "dc1", "client")
        return [each.host for each in (await read_endpoints(0, caller, "db", "dc1", ResolverSubset()))[1]]

    assert await read_hosts() == ["10.0.0.2"]
    harness.register("b", "10.0.0.2", check=serf(m.CRITICAL))
    assert await read_hosts() == ["10.0.0.1"]
