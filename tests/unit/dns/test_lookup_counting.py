"""Each DNS query is counted once for each service that it asks for, whichever path answers it."""

import asyncio
from collections import Counter
from collections.abc import Callable

import dns.message
import dns.rcode
import pytest

from discovery.base.errors import RemoteError
from discovery.dns import server
from discovery.dns.options import DnsOptions
from discovery.model.lookups import Use, list_query_uses
from discovery.model.rpc.requests import PreparedQueryExecuteResponse
from tests.unit.dns.catalog import QUERY_ID, reference_catalog
from tests.unit.dns.helpers import HOST, running_server
from tests.unit.http.identities import FakeIdentities

WEB = Use("web", "dns")
WEB_QUERY = Use("web", "query", detail="webq")


class Counts:
    """Implementation of `LookupCounter`. `calls` counts its arguments."""

    def __init__(self) -> None:
        self.calls = Counter[tuple[Use, str, str, bool]]()

    def count(self, use: Use, address: str, accessor: str, found: bool) -> None:
        self.calls[use, address, accessor, found] += 1

    def hold(self, use: Use, address: str, accessor: str, found: bool) -> Callable[[], None]:
        raise AssertionError("a DNS query ends with its response, so it must never count as open")


NAMES: dict[str, dict[Use, bool]] = {
    "web.service": {WEB: True},
    "WeB.service.dc1": {WEB: True},
    "upcase.service.dc1.dc": {Use("upcase", "dns"): True},
    "v1.web.service": {Use("web", "dns", "v1"): True},
    "_web._v1.service": {Use("web", "dns", "v1"): True},
    "_web._tcp": {WEB: True},
    "gone.web.service": {Use("web", "dns", "gone"): True},
    "admin.port.web.service": {WEB: True},
    "huge.service": {Use("huge", "dns"): True},
    "critsvc.service": {Use("critsvc", "dns"): True},
    "nothing.service": {Use("nothing", "dns"): False},
    "nat.connect": {Use("nat", "dns"): True},
    "web.ingress": {WEB: False},
    "web.virtual": {WEB: False},
    "web.virtual.east": {Use("web", "dns", peer="east"): False},
    "web.service.east.peer": {Use("web", "dns", peer="east"): True},
    "web.service.dc9": {Use("web", "dns", datacenter="dc9"): False},
    "cnamesvc.service": {Use("cnamesvc", "dns"): True, WEB: True},
    "selfsvc.service": {Use("selfsvc", "dns"): True},
    "alias.node": {WEB: True},
    "webq.query": {WEB_QUERY: True},
    "_webq._tcp.query": {WEB_QUERY: True},
    f"{QUERY_ID}.query": {Use("web", "query"): True},
    "deleted.query": {Use("deleted", "query", detail="deleted"): False},
    f"{QUERY_ID}.query.dc9": {},
    "_tcp.service": {},
    "_tcp.query": {},
    "service.dc9": {},
    "node1.node": {},
}


@pytest.mark.parametrize("tcp", [False, True])
@pytest.mark.parametrize("options", [DnsOptions(), DnsOptions(use_cache=True)], ids=["plain", "use_cache"])
async def test_each_query_counts_once_for_each_service_that_it_reaches(options: DnsOptions, tcp: bool) -> None:
    catalog = reference_catalog()
    catalog.add_node("alias", "web.service.consul")
    async with running_server(catalog, options) as client:
        for name, uses in NAMES.items():
            client.server.lookups = counts = Counts()
            for record_type in ("A", "A", "A", "AAAA"):
                await client.query(f"{name}.consul", record_type, tcp=tcp)
            assert counts.calls == {(use, HOST, "", found): 4 for use, found in uses.items()}, name
        assert client.server.hits > len(NAMES)


async def test_response_that_was_cached_before_the_counting_began_is_counted() -> None:
    async with running_server() as client:
        await client.query("web.service.consul")
        client.server.lookups = counts = Counts()
        for _ in range(2):
            await client.query("web.service.consul")
        assert counts.calls == {(WEB, HOST, "", True): 2}


async def test_stale_and_failed_lookups_are_counted() -> None:
    catalog = reference_catalog()
    async with running_server(catalog, DnsOptions(serve_stale_for=60)) as client:
        await client.query("web.service.consul")
        await client.query("webq.query.consul")
        catalog.failure = RemoteError("No cluster leader")
        catalog.notify_change()
        client.server.lookups = counts = Counts()
        codes = [(await client.query(f"{name}.consul")).rcode for name in ("web.service", "webq.query", "big.service")]
        assert codes == ["NOERROR", "NOERROR", "SERVFAIL"]
        assert counts.calls == {(WEB, HOST, "", True): 1, (WEB_QUERY, HOST, "", True): 1, (Use("big", "dns"), HOST, "", False): 1}


async def test_lookup_without_capacity_is_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "MAX_IN_FLIGHT", 0)
    async with running_server() as client:
        client.server.lookups = counts = Counts()
        responses: list[bytes] = []
        client.server.handle_query(dns.message.make_query("web.service.consul", "A").to_wire(), HOST, responses.append, tcp=False)
        assert counts.calls == {(WEB, HOST, "", False): 1}
        assert [dns.message.from_wire(each).rcode() for each in responses] == [dns.rcode.SERVFAIL]
        assert client.server._metrics.dns_failed_queries.total == 1


async def test_lookup_has_the_token_in_effect_and_an_unknown_token_is_not_counted() -> None:
    async with running_server(options=DnsOptions(token="dns"), identities=FakeIdentities(dns="", pod="")) as client:
        client.server.lookups = counts = Counts()
        for _ in range(2):
            await client.query("web.service.consul")
        responses = asyncio.Queue[bytes]()
        for token in ("pod", "unknown"):
            packet = dns.message.make_query("web.service.consul", "A").to_wire()
            client.server.handle_query(packet, "10.0.0.7", responses.put_nowait, tcp=False, token=token)
            await responses.get()
        assert counts.calls == {(WEB, HOST, "dns", True): 2, (WEB, "10.0.0.7", "pod", True): 1}


@pytest.mark.parametrize(
    ("asked", "ended_in", "peer", "failovers", "expected"),
    [
        ("", "dc2", "", 1, [("", ""), ("dc2", "")]),
        ("dc2", "dc1", "", 1, [("dc2", ""), ("", "")]),
        ("dc1", "dc1", "", 2, [("", "")]),
        ("", "", "east", 1, [("", ""), ("", "east")]),
        ("dc2", "", "east", 0, [("dc2", "east")]),
    ],
)
def test_query_counts_where_it_began_and_where_it_ended(
    asked: str, ended_in: str, peer: str, failovers: int, expected: list[tuple[str, str]]
) -> None:
    reply = PreparedQueryExecuteResponse(service="Web", datacenter=ended_in, peer_name=peer, failovers=failovers)
    assert list(list_query_uses("webq", reply, asked, "dc1")) == [Use("web", "query", "", "webq", *each) for each in expected]
