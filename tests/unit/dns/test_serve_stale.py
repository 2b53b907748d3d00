"""Tests of responses while the catalog cannot be read: SERVFAIL, or stale data if `serve_stale_for` is set."""

import asyncio

import pytest

from discovery.base.errors import DiscoveryError, NoLeader, NoServers
from discovery.dns.options import DnsOptions
from discovery.dns.serve_stale import CLIENT_RESPONSE_SECONDS, FAILURE_RECHECK_SECONDS
from discovery.model.rpc import methods
from discovery.model.rpc.requests import ServiceSpecificRequest
from discovery.reads.dns_reads import DnsReads
from discovery.reads.last_known import Retention
from discovery.reads.records import Records
from tests.unit.dns.catalog import FakeCatalog, reference_catalog
from tests.unit.dns.helpers import running_server
from tests.unit.http.identities import UNRESTRICTED
from tests.unit.local.helpers import simulate

SERVE_STALE = DnsOptions(serve_stale_for=3600, serve_stale_ttl=7, service_ttl={"*": 60})


def fail_catalog_reads(catalog: FakeCatalog) -> None:
    catalog.failure = NoServers()
    catalog.notify_change()


async def test_catalog_failure_is_servfail_by_default() -> None:
    catalog = reference_catalog()
    async with running_server(catalog) as client:
        assert (await client.query("web.service.consul")).rcode == "NOERROR"
        fail_catalog_reads(catalog)
        for name in ("web.service.consul", "nope.service.consul", "webq.query.consul", "node1.node.consul", "nope.node.consul"):
            for record_type in ("A", "ANY", "SOA", "NS"):
                response = await client.query(name, record_type)
                assert (response.rcode, response.answer, response.authority) == ("SERVFAIL", [], []), (name, record_type)


async def test_stale_response_has_short_ttl() -> None:
    catalog = reference_catalog()
    async with running_server(catalog, SERVE_STALE) as client:
        fresh = await client.query("web.service.consul", "SRV", edns=4096)
        await client.query("node1.node.consul")
        await client.query("webq.query.consul")
        fail_catalog_reads(catalog)
        stale = await client.query("web.service.consul", "SRV", edns=4096)
        assert stale.answer == [line.replace(" 60 ", " 7 ", 1) for line in fresh.answer]
        assert {record.ttl for record in stale.message.additional} == {7}
        assert (await client.query("web.service.consul")).answer == [
            "web.service.consul. 7 A 10.1.2.3",
            "web.service.consul. 7 A 127.0.0.61",
        ], "other record type of a stored lookup"
        assert (await client.query("node1.node.consul")).answer == ["node1.node.consul. 7 A 127.0.0.61"]
        assert (await client.query("webq.query.consul")).answer == ["webq.query.consul. 7 A 127.0.0.61"]
        assert (await client.query("web6.service.consul")).rcode == "SERVFAIL", "no stored lookup"


async def test_stale_nxdomain_is_never_returned() -> None:
    catalog = reference_catalog()
    async with running_server(catalog, SERVE_STALE) as client:
        assert (await client.query("nope.service.consul")).rcode == "NXDOMAIN"
        assert (await client.query("critsvc.service.consul")).rcode == "NXDOMAIN"
        assert (await client.query("web.service.consul")).rcode == "NOERROR"
        catalog.remove("web")
        assert (await client.query("web.service.consul")).rcode == "NXDOMAIN"
        fail_catalog_reads(catalog)
        for name in ("nope", "critsvc", "web"):
            assert (await client.query(f"{name}.service.consul")).rcode == "SERVFAIL", name


async def test_fresh_data_is_returned_after_recovery() -> None:
    catalog = reference_catalog()
    async with running_server(catalog, SERVE_STALE) as client:
        await client.query("web.service.consul")
        fail_catalog_reads(catalog)
        assert (await client.query("web.service.consul")).message.answer[0].ttl == 7
        catalog.failure = None
        catalog.add_service(catalog.nodes[0], "web", 82, address="10.1.2.4")

        async def is_fresh() -> bool:
            response = await client.query("web.service.consul")
            return len(response.answer) == 3 and response.message.answer[0].ttl == 60

        for _ in range(100):
            if await is_fresh():
                return
            await asyncio.sleep(FAILURE_RECHECK_SECONDS / 10)
        raise AssertionError("responses are still stale")


@pytest.mark.usefixtures("steady_clock")
async def test_slow_catalog_read_returns_stale_data_if_available() -> None:
    catalog = reference_catalog()
    async with running_server(catalog, SERVE_STALE) as client:
        await client.query("web.service.consul")
        catalog.notify_change()
        catalog.gate = asyncio.Event()
        started = asyncio.get_running_loop().time()
        pending = asyncio.create_task(client.query("web6.service.consul", "AAAA"))
        assert (await client.query("web.service.consul")).message.answer[0].ttl == 7
        assert asyncio.get_running_loop().time() - started >= CLIENT_RESPONSE_SECONDS * 0.9
        assert not pending.done()
        catalog.gate.set()
        assert (await pending).answer == ["web6.service.consul. 60 AAAA 2001:db8::1"]


async def test_stale_data_survives_reconfiguration() -> None:
    catalog = reference_catalog()
    async with running_server(catalog, SERVE_STALE) as client:
        await client.query("web.service.consul")
        fail_catalog_reads(catalog)
        client.server.reconfigure(DnsOptions(serve_stale_for=60, serve_stale_ttl=1))
        assert (await client.query("web.service.consul")).message.answer[0].ttl == 1
        client.server.reconfigure(DnsOptions())
        assert (await client.query("web.service.consul")).rcode == "SERVFAIL"


def test_stale_reply_expires() -> None:
    async def scenario() -> None:
        catalog = reference_catalog()
        cache = DnsReads(catalog, Records(UNRESTRICTED, "dc1"), down_policy="")
        cache.kept.configure(Retention(serve_stale_for=10))
        request = ServiceSpecificRequest(datacenter="dc1", service_name="web", allow_stale=True)
        await cache.call_watched(methods.HEALTH_SERVICE_NODES, request)
        await asyncio.sleep(9.9)
        assert len((await cache.last_known.call_watched(methods.HEALTH_SERVICE_NODES, request)).reply.nodes) == 2
        await asyncio.sleep(0.2)
        with pytest.raises(DiscoveryError, match="no recent reply"):
            await cache.last_known.call_watched(methods.HEALTH_SERVICE_NODES, request)

    simulate(scenario())


async def test_missing_leader_is_servfail() -> None:
    catalog = reference_catalog()
    catalog.failure = NoLeader()
    async with running_server(catalog, DnsOptions(allow_stale=False)) as client:
        for name in ("web.service.consul", "nope.node.consul", "x.query.consul"):
            response = await client.query(name)
            assert (response.rcode, response.authority) == ("SERVFAIL", [])
