"""All lookups that one DNS query causes share one budget and one deadline, and their end never looks like a missing name."""

import asyncio
import itertools
from typing import Any, Final

import dns.edns
import dns.flags
import dns.message
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.dns.options import DnsOptions
from discovery.model.rpc.delegate import WatchedReply
from tests.framework.virtual.event_loop import in_virtual_time
from tests.unit.dns.catalog import FakeCatalog, StoredQuery
from tests.unit.dns.helpers import running_server
from tests.unit.dns.recursors import Upstream, ignore_query, make_response, respond, running_upstream

MAX_READS: Final = 2 * (1 + 128)
"""A lookup that finds nothing reads the catalog again, to choose between NXDOMAIN and "no data"."""


class CountingCatalog(FakeCatalog):
    """Catalog whose reads take `delay` seconds. It ends a query that has too many reads, so that the test can fail."""

    def __init__(self, delay: float = 0.0) -> None:
        super().__init__()
        self.delay = delay
        self.node = self.add_node("node", "192.0.2.1")

    def add(self, service: str, *addresses: str, tags: tuple[str, ...] = ()) -> None:
        for address in addresses:
            self.add_service(self.node, service, 80, address=address, tags=tags)

    def add_tree(self, name: str, depth: int) -> None:
        """Add a service with an IPv4 address and six host names, which name such services, down to `depth` levels."""
        children = [f"{name}{number}" for number in range(6 if depth else 0)]
        self.add(name, "192.0.2.5", *(f"{child}.service.consul" for child in children))
        for child in children:
            self.add_tree(child, depth - 1)

    async def call_watched(self, method: str, request: Any) -> WatchedReply[Any]:
        assert len(self.calls) <= MAX_READS
        if self.delay:
            await asyncio.sleep(self.delay)
        return await super().call_watched(method, request)


def now() -> float:
    return asyncio.get_running_loop().time()


@pytest.mark.parametrize("tags", ["abc", "abcdefghijklmnop"])
@pytest.mark.parametrize("ipv6", [[], ["2001:db8::1"]])
@in_virtual_time
async def test_service_whose_addresses_name_itself_is_read_once_for_each(tags: str, ipv6: list[str]) -> None:
    catalog = CountingCatalog()
    catalog.add("evil", "192.0.2.5", *(f"{tag}.evil.service.consul" for tag in tags[1:]), tags=tuple(tags))
    catalog.add("evil", "other.service.consul", tags=tuple(tags))
    catalog.add("other", *ipv6 or ["192.0.2.6"])
    async with running_server(catalog) as client:
        response = await client.query("evil.service.consul", "AAAA")
    assert (response.rcode, response.answer) == ("NOERROR", [f"evil.service.consul. 0 AAAA {address}" for address in ipv6])
    assert len(catalog.calls) == 1 + len(tags)


@pytest.mark.parametrize("options", [DnsOptions(), DnsOptions(serve_stale_for=60)], ids=["default", "serve_stale"])
@in_virtual_time
async def test_exhausted_budget_is_a_failure_that_is_not_cached(options: DnsOptions) -> None:
    catalog = CountingCatalog()
    catalog.add_tree("t", 3)
    catalog.add("t555", "2001:db8::1")
    async with running_server(catalog, options) as client:
        for _ in range(2):
            catalog.calls.clear()
            response = await client.query("t.service.consul", "AAAA")
            assert (response.rcode, response.authority, len(catalog.calls)) == ("SERVFAIL", [], 129)
        catalog.calls.clear()
        response = await client.query("t.service.consul", "SRV", tcp=True)
        assert (response.rcode, len(response.answer)) == ("NOERROR", 7)
        assert len(catalog.calls) <= 129


@in_virtual_time
async def test_large_services_use_up_the_budget_sooner(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.dns.budget.MAX_INSTANCES", 100)
    catalog = CountingCatalog()
    for number in range(10):
        catalog.add(f"s{number}", *[f"s{number + 1}.service.consul"] * 100)
    catalog.add("s10", "192.0.2.5")
    async with running_server(catalog) as client:
        assert (await client.query("s0.service.consul")).rcode == "SERVFAIL"
        assert len(catalog.calls) == 2
        assert (await client.query("s9.service.consul")).rcode == "NOERROR"


@pytest.mark.parametrize(("missing", "rcode"), [(30, "NOERROR"), (300, "SERVFAIL")])
@in_virtual_time
async def test_nxdomain_needs_all_host_names_to_be_missing(missing: int, rcode: str) -> None:
    catalog = CountingCatalog()
    catalog.add("web", *(f"missing{number}.service.consul" for number in range(missing)), "node.node.consul")
    # A prepared query keeps the order, so the name that exists is the last one.
    catalog.queries["web"] = StoredQuery("", "web")
    async with running_server(catalog) as client:
        assert (await client.query("web.query.consul")).rcode == rcode


@in_virtual_time
async def test_hundreds_of_instances_with_host_names_are_returned() -> None:
    catalog = CountingCatalog()
    catalog.add("web", *(f"host{number}.example.org" for number in range(500)))
    async with (
        running_upstream(respond) as upstream,
        running_server(catalog, DnsOptions(recursors=(upstream.address,))) as client,
    ):
        response = await client.query("web.service.consul", "SRV", tcp=True)
        assert (response.rcode, len(response.answer), len(response.additional)) == ("NOERROR", 500, 16)
        assert (await client.query("web.service.consul")).answer[0].endswith(" A 192.0.2.1")
        catalog.add("web", "192.0.2.5")
        assert (await client.query("web.service.consul", "AAAA")).rcode == "NOERROR"


@pytest.mark.parametrize(("kind", "rcode", "records"), [("A", "SERVFAIL", 0), ("SRV", "NOERROR", 1), ("ANY", "NOERROR", 1)])
@in_virtual_time
async def test_slow_lookups_share_one_deadline(kind: str, rcode: str, records: int) -> None:
    catalog = CountingCatalog(delay=1.0)
    for number in range(10):
        catalog.add(f"s{number}", f"s{number + 1}.service.consul")
    catalog.add("s10", "192.0.2.5")
    async with running_server(catalog) as client:
        started = now()
        response = await client.query("s0.service.consul", kind)
        assert (response.rcode, len(response.answer)) == (rcode, records)
        assert now() - started < 5
        reads = len(catalog.calls)
        await asyncio.sleep(20)
        assert len(catalog.calls) == reads


@in_virtual_time
async def test_last_recursor_gets_its_turn() -> None:
    catalog = CountingCatalog()
    catalog.add("web", "host.example.org")
    async with running_upstream(ignore_query) as silent, running_upstream(respond) as working:
        options = DnsOptions(recursors=(silent.address, working.address), recursor_timeout=6)
        async with running_server(catalog, options) as client:
            for name in ("web.service.consul", "host.example.org"):
                assert (await client.query(name)).rcode == "NOERROR"


@in_virtual_time
async def test_host_name_that_cannot_be_resolved_is_not_reported_as_no_data() -> None:
    catalog = CountingCatalog()
    catalog.add("web", "192.0.2.5", "host.example.org")
    catalog.add("looping", "192.0.2.5", "loop.node.consul")
    catalog.add_node("loop", "loop.node.consul")
    async with (
        running_upstream(ignore_query) as silent,
        running_server(catalog, DnsOptions(recursors=(silent.address,))) as client,
    ):
        assert (await client.query("web.service.consul", "AAAA")).rcode == "SERVFAIL"
        assert (await client.query("looping.service.consul", "AAAA")).rcode == "NOERROR"


@pytest.mark.parametrize("name", ["web.service.consul", "host.example.org"])
@pytest.mark.parametrize("other", ["none", "silent first", "working last"])
@in_virtual_time
async def test_query_that_a_recursor_sends_back_in_another_form_ends(name: str, other: str) -> None:
    catalog, numbers = CountingCatalog(), itertools.count()
    catalog.add("web", "host.example.org")

    def send_back(query: dns.message.Message) -> list[bytes]:
        query.use_edns(0, options=[dns.edns.GenericOption(dns.edns.OptionType.COOKIE, next(numbers).to_bytes(8))])
        assert looping.transport is not None
        if not query.flags & dns.flags.QR:
            looping.transport.sendto(query.to_wire(), client.address)
        return []

    async with (
        running_upstream(send_back) as looping,
        running_upstream(ignore_query) as silent,
        running_upstream(respond) as working,
    ):
        upstreams: list[Upstream] = {"silent first": [silent, looping], "working last": [looping, working]}.get(other, [looping])
        async with running_server(catalog, DnsOptions(recursors=tuple(each.address for each in upstreams))) as client:
            await client.query(name)
            await asyncio.sleep(60)
    assert sum(not query.flags & dns.flags.QR for query in looping.queries) <= 2


_SERVICES: Final = ("s0", "s1", "s2")
_NAMES: Final = (
    *(
        f"{prefix}{service}.service{suffix}.consul"
        for service in _SERVICES
        for prefix, suffix in (("", ""), ("a.", ".dc2"), ("b.", ""))
    ),
    *(f"{service}.{kind}" for service in _SERVICES for kind in ("query.consul", "node.consul", "connect.consul", "example.org")),
)
_ADDRESSES: Final = st.sampled_from(_NAMES) | st.sampled_from(["192.0.2.5", "2001:db8::1"])


@settings(max_examples=5)
@given(
    st.lists(st.tuples(st.sampled_from(_SERVICES), _ADDRESSES), min_size=10, max_size=40),
    st.lists(_ADDRESSES, min_size=3, max_size=3),
)
def test_generated_addresses_cause_few_reads(instances: list[tuple[str, str]], nodes: list[str]) -> None:
    catalog = CountingCatalog()
    catalog.datacenters.add("dc2")
    for service, address in zip(_SERVICES, nodes, strict=True):
        catalog.add_node(service, address)
        catalog.queries[service] = StoredQuery("", service)
    for service, address in instances:
        catalog.add_service(catalog.nodes[len(address) % 4], service, address=address, tags=("a", "b"), native=True)

    def lead_back(query: dns.message.Message) -> list[bytes]:
        name = query.question[0].name
        return [make_response(query, f"{name} 0 IN CNAME {name[0].decode()}.service.consul.").to_wire()]

    @in_virtual_time
    async def look_up() -> None:
        async with (
            running_upstream(lead_back) as upstream,
            running_server(catalog, DnsOptions(recursors=(upstream.address,))) as client,
        ):
            for name, kind in itertools.product((name for name in _NAMES if name.startswith("s0")), ("A", "AAAA", "SRV", "ANY")):
                catalog.calls.clear()
                upstream.queries.clear()
                await client.query(name, kind)
                assert len(catalog.calls) + len(upstream.queries) <= MAX_READS

    look_up()
