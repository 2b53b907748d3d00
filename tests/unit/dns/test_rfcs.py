"""Tests of names above existing names (RFC 8020), negative responses (RFC 2308) and aliases (RFC 1034, RFC 6604)."""

from collections.abc import AsyncIterator
from itertools import product

import dns.flags
import dns.message
import dns.rcode
import dns.rrset
import pytest

from discovery.base.errors import RequestFailed
from discovery.dns.options import DnsOptions
from discovery.model.records import QueryTemplate, ServiceAddress
from tests.unit.dns.catalog import FakeCatalog, StoredQuery, reference_catalog
from tests.unit.dns.helpers import Client, Response, running_server
from tests.unit.dns.recursors import make_response, respond_servfail, running_upstream

DOMAINS = [("consul", "alt.example"), ("consul", "a.b.consul"), ("a.b.example", "example")]
EXISTING = [
    *("web.service", "v1.web.service.dc2", "a.b.mtag.service.dc1", "nat.connect.dc1", "web.dotted.node.dc1"),
    *("_web._tcp.service", "_web._v1.service.dc2", "_web._tcp", "_web._v1.dc1", "0a010203.addr.dc2"),
    *("dot.query.query.dc1", "_webq._tcp.query", "_dot.query._tcp.query", "web.service.default.ns.default.ap.dc2.dc"),
]
MISSING = [
    *("dc9", "service.dc9", "dc9.dc", "_tcp.dc9", "a.dc1", "team.ns", "nope.service", "a.mtag.service", "port.web.service"),
    *("nope.node", "otted.node", "web.node", "nope.query", "dot.query", "_nope._tcp.query", "_nope._tcp"),
]
TYPES = ["A", "AAAA", "SRV", "TXT", "NS", "SOA", "MX", "CNAME"]
EXTERNAL_SOA = "example.com. 60 SOA ns.example.com. admin.example.com. <now> 1 1 1 60"


def soa(owner: str, zone: str = "") -> str:
    return f"{owner}. 0 SOA ns.{zone or owner}. hostmaster.{zone or owner}. <now> 3600 600 86400 0"


def list_data(response: Response) -> list[str]:
    """Return the data of the answers in their order."""
    return [str(records[0]) for records in response.message.answer]


@pytest.mark.parametrize(("domain", "alt_domain"), [pytest.param(*DOMAINS[0], marks=pytest.mark.long), *DOMAINS[1:]])
async def test_names_exist_for_all_types_or_for_none(domain: str, alt_domain: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # During thousands of lookups, a garbage collection of the test process can outlast the usual limit.
    monkeypatch.setattr("discovery.dns.budget.LOOKUP_SECONDS", 25.0)
    catalog = reference_catalog()
    catalog.datacenters.add("dc2")
    above = {name.split(".", count)[-1] for name in EXISTING for count in range(name.count(".") + 1)}
    async with running_server(catalog, DnsOptions(domain=domain, alt_domain=alt_domain)) as client:
        for zone in (domain, alt_domain):
            for name in (zone, *(f"{prefix}.{zone}" for prefix in (*sorted(above), *MISSING))):
                expected = "NXDOMAIN" if name.removesuffix(f".{zone}") in MISSING else "NOERROR"
                for record_type in TYPES:
                    response = await client.query(name, record_type)
                    assert response.rcode == expected, (name, record_type)
                    assert response.answer or response.authority == [soa(zone)], (name, record_type)
                    assert {line.split()[2] for line in response.answer} <= {record_type}, (name, record_type)
                    assert not response.answer or record_type not in ("NS", "SOA") or name == zone


async def test_name_between_nested_domains_exists() -> None:
    async with running_server(options=DnsOptions(alt_domain="a.b.c.consul")) as client:
        for name, rcode in (("c.consul", "NOERROR"), ("b.c.consul", "NOERROR"), ("x.c.consul", "NXDOMAIN")):
            response = await client.query(name)
            assert (response.rcode, response.authority) == (rcode, [soa("consul")])


async def test_cached_nxdomain_ends_when_name_below_appears() -> None:
    catalog = reference_catalog()
    async with running_server(catalog) as client:
        for name in ("lan.node.consul", "2.web.service.consul") * 2:
            assert (await client.query(name)).rcode == "NXDOMAIN"
        assert client.server.hits == 2
        catalog.add_service(catalog.add_node("db.LAN", "10.0.0.1"), "web", tags=["v1.2"])
        for name in ("lan.node.consul", "2.web.service.consul"):
            assert (await client.query(name)).rcode == "NOERROR"


async def test_template_for_several_labels_makes_all_query_names_exist() -> None:
    catalog = reference_catalog()
    async with running_server(catalog) as client:
        for regexp, rcode in (("^geo-(.*)$", "NXDOMAIN"), (r"^geo-(.*)\.(.*)$", "NOERROR")):
            catalog.queries["geo"] = StoredQuery("", "web", template=QueryTemplate("name_prefix_match", regexp))
            assert (await client.query("primary.query.consul")).rcode == rcode


async def test_names_without_records_exist_during_outage() -> None:
    catalog = reference_catalog()
    catalog.failure = RequestFailed("no server")
    async with running_server(catalog) as client:
        for name in ("consul", "service.consul", "dc1.consul", "node.dc2.consul", "10.in-addr.arpa"):
            assert (await client.query(name)).rcode == "NOERROR"


@pytest.mark.parametrize(("domain", "alt_domain"), DOMAINS)
async def test_response_uses_domain_of_query(domain: str, alt_domain: str) -> None:
    async with running_server(options=DnsOptions(domain=domain, alt_domain=alt_domain)) as client:
        for zone in (domain, alt_domain) * 2:
            node = f"node1.node.dc1.{zone}."
            service = await client.query(f"web.service.{zone}", "SRV")
            assert sorted(list_data(service)) == [f"1 1 80 {node}", f"1 10 81 0a010203.addr.dc1.{zone}."]
            assert f"{node} 0 A 127.0.0.61" in service.additional
            assert list_data(await client.query(f"_webq._tcp.query.{zone}", "SRV")) == [f"1 1 80 {node}"]
            assert (await client.query(zone, "NS")).answer == [f"{zone}. 0 NS {node}"]
            response = await client.query(zone, "SOA")
            assert (response.answer, response.authority) == ([soa(zone)], [f"{zone}. 0 NS {node}"])


@pytest.mark.parametrize(
    ("node", "address", "target"),
    [
        ("s1.example.test", "10.0.0.1", "s1.example.test.node.dc1.consul."),
        ("bad_name", "10.0.0.1", "0a000001.addr.dc1.consul."),
        ("s1", "s1.example.test", "s1.example.test."),
    ],
)
async def test_each_server_can_be_name_server(node: str, address: str, target: str) -> None:
    catalog = FakeCatalog()
    catalog.add_service(catalog.add_node(node, address), "consul", 8300)
    async with running_server(catalog) as client:
        assert list_data(await client.query("consul", "NS")) == [target]


@pytest.mark.parametrize(
    ("name", "record_type", "rcode", "zone"),
    [
        ("3.2.1.10.in-addr.arpa", "A", "NOERROR", "2.1.10.in-addr.arpa"),
        ("3.2.1.10.in-addr.arpa", "SOA", "NOERROR", "2.1.10.in-addr.arpa"),
        ("1.10.in-addr.arpa", "A", "NOERROR", "1.10.in-addr.arpa"),
        ("0.2.ip6.arpa", "NS", "NOERROR", "0.2.ip6.arpa"),
    ],
)
async def test_negative_reverse_response_has_soa(name: str, record_type: str, rcode: str, zone: str) -> None:
    async with running_server() as client:
        response = await client.query(name, record_type)
        assert (response.rcode, response.answer, response.authority) == (rcode, [], [soa(zone, "consul")])


@pytest.mark.parametrize("name", ["1.255.255.10.in-addr.arpa", "x.10.in-addr.arpa", f"{'1.' * 32}ip6.arpa"])
async def test_unknown_reverse_name_lets_client_ask_its_next_server(name: str) -> None:
    async with running_server() as client:
        for record_type in ("PTR", "A", "ANY"):
            response = await client.query(name, record_type)
            assert (response.rcode, response.flags, response.authority) == ("SERVFAIL", {"QR", "RD", "RA"}, [])


# --- Aliases ---------------------------------------------------------------------------------------------------------

LONG = [f"{letter * 60}.{letter * 60}.example.com." for letter in "abcde"]
EXTERNAL = {
    "dual.example.com.": ["A 192.0.2.1", "AAAA 2001:db8::1"],
    "four.example.com.": ["A 192.0.2.4"],
    "large.example.com.": ["A 192.0.2.5"],
    "c1.example.com.": ["CNAME c2.example.com."],
    "c2.example.com.": ["CNAME c3.example.com."],
    "c3.example.com.": ["CNAME dual.example.com."],
    "back.example.com.": ["CNAME my_svc.service.consul."],
    "loop.example.com.": ["CNAME loop.service.consul."],
    **{name: [f"CNAME {target}"] for name, target in zip(LONG, [*LONG[1:], "four.example.com."], strict=True)},
}
HOSTS = {name.partition(".")[0][:5]: name for name in EXTERNAL} | {
    "gone": "gone.example.com",
    "dangling": "nope.service.alt.example",
    "own": "OWN.Service.Consul",
    **{f"hop{number}": f"hop{number + 1}.service.consul" for number in range(5)},
    "hop5": "dual.example.com",
}


def respond(query: dns.message.Message) -> list[bytes]:
    """Respond like a public resolver, which does not know the agent's domains."""
    name, record_type = str(query.question[0].name), query.question[0].rdtype.name
    records = []
    while (data := EXTERNAL.get(name, [""])[0]).startswith("CNAME"):
        records.append(f"{name} 60 IN {data}")
        name = data.split()[1]
    found = [f"{name} 60 IN {data}" for data in EXTERNAL.get(name, ()) if data.split()[0] == record_type]
    response = make_response(query, *records, *found, rcode=dns.rcode.NOERROR if name in EXTERNAL else dns.rcode.NXDOMAIN)
    if not found:
        response.authority = [
            dns.rrset.from_text("example.com.", 60, "IN", "SOA", "ns.example.com. admin.example.com. 1 1 1 1 60")
        ]
    return [response.to_wire()]


def create_catalog() -> FakeCatalog:
    catalog = reference_catalog()
    node = catalog.add_node("n", "10.0.0.1")
    for service, host in HOSTS.items():
        catalog.add_service(node, service, 1, address=host)
    for service, address in (("mixed", "10.0.0.2"), ("partly", "gone.example.com")):
        catalog.add_service(node, service, 1, address=address)
        catalog.add_service(node, service, 2, address="dual.example.com")
    catalog.add_node("alias", "c1.example.com")
    return catalog


@pytest.fixture
async def client() -> AsyncIterator[Client]:
    async with running_upstream(respond) as upstream:
        options = DnsOptions(alt_domain="alt.example", recursors=(upstream.address,))
        async with running_server(create_catalog(), options) as client:
            yield client


CHAIN = ["c1.example.com.", "c2.example.com.", "c3.example.com.", "dual.example.com."]


@pytest.mark.parametrize(
    ("name", "record_type", "rcode", "data", "authority"),
    [
        ("c1.service.consul", "A", "NOERROR", [*CHAIN, "192.0.2.1"], []),
        ("c1.service.alt.example", "AAAA", "NOERROR", [*CHAIN, "2001:db8::1"], []),
        ("alias.node.consul", "AAAA", "NOERROR", [*CHAIN, "2001:db8::1"], []),
        ("c1.service.consul", "CNAME", "NOERROR", CHAIN[:1], []),
        ("alias.node.consul", "CNAME", "NOERROR", CHAIN[:1], []),
        ("hop0.service.consul", "A", "NOERROR", [*(f"hop{n}.service.consul." for n in range(1, 6)), CHAIN[-1], "192.0.2.1"], []),
        ("four.service.consul", "AAAA", "NOERROR", ["four.example.com."], [EXTERNAL_SOA]),
        ("cnamesvc.service.alt.example", "AAAA", "NOERROR", ["web.service.consul."], [soa("consul")]),
        ("gone.service.consul", "A", "NXDOMAIN", ["gone.example.com."], [EXTERNAL_SOA]),
        ("dangling.service.consul", "A", "NXDOMAIN", ["nope.service.alt.example."], [soa("alt.example")]),
        ("back.service.consul", "A", "NOERROR", ["back.example.com.", "my_svc.service.consul.", "127.0.0.61"], []),
        ("back.example.com", "A", "NOERROR", ["my_svc.service.consul.", "127.0.0.61"], []),
        ("loop.service.consul", "A", "SERVFAIL", ["loop.example.com.", "loop.service.consul."], []),
        ("l1.node.consul", "A", "SERVFAIL", ["l2.node.consul.", "l1.node.consul."], []),
        ("own.service.consul", "A", "NOERROR", ["10.0.0.1"], []),
        ("mixed.service.consul", "A", "NOERROR", ["10.0.0.2"], []),
        ("mixed.service.consul", "AAAA", "NOERROR", ["2001:db8::1"], []),
        ("mixed.service.consul", "MX", "NOERROR", [], [soa("consul")]),
        ("partly.service.consul", "A", "NOERROR", ["dual.example.com.", "192.0.2.1"], []),
        ("2.1.10.in-addr.arpa", "A", "NOERROR", [], [soa("2.1.10.in-addr.arpa", "consul")]),
        ("9.2.1.10.in-addr.arpa", "PTR", "NXDOMAIN", [], [EXTERNAL_SOA]),
    ],
)
async def test_last_name_of_chain_decides(
    client: Client, name: str, record_type: str, rcode: str, data: list[str], authority: list[str]
) -> None:
    for tcp in (False, True) * 3:
        response = await client.query(name, record_type, tcp=tcp)
        assert (response.rcode, list_data(response), response.authority) == (rcode, data, authority)
        assert "TC" not in response.flags


async def test_srv_target_has_addresses_of_both_families(client: Client) -> None:
    response = await client.query("hop5.service.consul", "SRV", tcp=True)
    assert {"dual.example.com. 60 A 192.0.2.1", "dual.example.com. 60 AAAA 2001:db8::1"} <= set(response.additional)


async def test_chain_that_does_not_fit_is_truncated(client: Client) -> None:
    assert "TC" in (await client.query("aaaaa.service.consul")).flags
    assert list_data(await client.query("aaaaa.service.consul", tcp=True)) == [*LONG, "four.example.com.", "192.0.2.4"]


async def test_truncated_response_of_recursor_is_repeated_over_tcp() -> None:
    def truncate_first(query: dns.message.Message) -> list[bytes]:
        if len(upstream.queries) > 1:
            return [make_response(query, *(f"large.example.com. 9 IN A 10.0.{n // 200}.{n % 200}" for n in range(400))).to_wire()]
        response = make_response(query)
        response.flags |= dns.flags.TC
        return [response.to_wire()]

    async with (
        running_upstream(truncate_first) as upstream,
        running_server(create_catalog(), DnsOptions(recursors=(upstream.address,))) as client,
    ):
        assert len((await client.query("large.service.consul", tcp=True)).answer) == 401


async def test_failure_of_recursors_is_not_an_empty_response() -> None:
    async with running_upstream(respond_servfail) as upstream:
        options = DnsOptions(recursors=(upstream.address,), recursor_timeout=5)
        async with running_server(create_catalog(), options) as client:
            assert (await client.query("four.service.consul")).rcode == "SERVFAIL"
            assert list_data(await client.query("four.service.consul", "SRV")) == ["1 1 1 four.example.com."]
            response = await client.send(dns.message.make_query("four.service.consul", "A", flags=0))
            assert (response.rcode, list_data(response)) == ("NOERROR", ["four.example.com."])


async def test_answer_has_the_type_of_the_question_whatever_the_tagged_addresses_are() -> None:
    catalog, addresses = FakeCatalog(), ("", "192.0.2.1", "2001:db8::1", "::ffff:192.0.2.2")
    cases = list(product(addresses, repeat=3))
    for number, (plain, v4, v6) in enumerate(cases):
        tagged = {"lan_ipv4": v4, "lan_ipv6": v6}
        node = catalog.add_node(f"n{number}", plain or "192.0.2.3", tagged=tagged)
        own = {tag: ServiceAddress(address, 1) for tag, address in tagged.items()}
        catalog.add_service(node, f"n{number}", 1, address=plain, tagged=own)
    async with running_server(catalog, DnsOptions()) as client:
        for number, kind, question in product(range(len(cases)), ("service", "node"), ("A", "AAAA")):
            response = await client.query(f"n{number}.{kind}.consul", question)
            types = {records.rdtype.name for records in response.message.answer}
            assert types <= {question}, cases[number]
            assert types or (":" in cases[number][0].removeprefix("::ffff:")) != (question == "AAAA"), cases[number]
