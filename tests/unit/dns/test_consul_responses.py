"""Comparison with the verified responses of Consul 1.8.7, query by query. `test_rfcs.py` has the intended differences."""

from collections.abc import AsyncIterator

import pytest

from discovery.dns.options import DnsOptions
from discovery.model.records import ServiceAddress
from tests.unit.dns.catalog import QUERY_ID, FakeCatalog
from tests.unit.dns.helpers import Client, running_server

SOA = "consul. 0 SOA ns.consul. hostmaster.consul. <now> 3600 600 86400 0"
IPV6_HEX = "20010db80000000000000000000000"
METADATA = ["consul-network-segment=", "env=prod", "role=a=b``c", "verbatim text"]


def metadata_records(owner: str) -> list[str]:
    return [f'{owner} 0 TXT "{text}"' for text in METADATA]


NODE1 = "node1.node.dc1.consul."
NODE1_A = f"{NODE1} 0 A 127.0.0.61"
NODE1_ADDITIONAL = [NODE1_A, *metadata_records(NODE1)]
WEB_SRV = ["1 1 80 node1.node.dc1.consul.", "1 10 81 0a010203.addr.dc1.consul."]
WEB_ADDITIONAL = ["0a010203.addr.dc1.consul. 0 A 10.1.2.3", *NODE1_ADDITIONAL, *metadata_records(NODE1)]
WEB_A = ["A 127.0.0.61", "A 10.1.2.3"]


@pytest.fixture
async def client() -> AsyncIterator[Client]:
    async with running_server() as client:
        yield client


def with_owner(name: str, record_type: str, answers: list[str]) -> list[str]:
    """Add the queried name and the TTL 0 to records without them."""
    prefix = f"{name}. 0 SRV " if record_type == "SRV" else f"{name}. 0 "
    return sorted(answer if " 0 " in answer else prefix + answer for answer in answers)


EXPECTED_RECORDS: list[tuple[str, str, list[str], list[str]]] = [
    ("node1.node.consul", "A", ["A 127.0.0.61"], metadata_records("node1.node.consul.")),
    ("node1.node.dc1.consul", "A", ["A 127.0.0.61"], metadata_records("node1.node.dc1.consul.")),
    ("node1.node.consul", "ANY", ["A 127.0.0.61", *(f'TXT "{text}"' for text in METADATA)], []),
    ("node1.node.consul", "TXT", [f'TXT "{text}"' for text in METADATA], []),
    ("NODE1.Node.ConSul", "A", ["A 127.0.0.61"], metadata_records("NODE1.Node.ConSul.")),
    ("web.service.consul", "A", WEB_A, []),
    ("web.service.consul", "SRV", WEB_SRV, WEB_ADDITIONAL),
    ("primary.web.service.consul", "SRV", ["1 1 80 node1.node.dc1.consul."], NODE1_ADDITIONAL),
    ("_web._tcp.service.consul", "SRV", WEB_SRV, WEB_ADDITIONAL),
    ("_web._tcp.consul", "SRV", WEB_SRV, WEB_ADDITIONAL),
    ("_web._tcp.dc1.consul", "SRV", WEB_SRV, WEB_ADDITIONAL),
    ("_web._v2.service.consul", "SRV", ["1 10 81 0a010203.addr.dc1.consul."], [WEB_ADDITIONAL[0], *metadata_records(NODE1)]),
    ("_web._tcp.service.consul", "A", WEB_A, []),
    ("web6.service.consul", "AAAA", ["AAAA 2001:db8::1"], []),
    (
        "web6.service.consul",
        "SRV",
        [f"1 1 443 {IPV6_HEX}01.addr.dc1.consul."],
        [f"{IPV6_HEX}01.addr.dc1.consul. 0 AAAA 2001:db8::1", *metadata_records(NODE1)],
    ),
    ("ext.service.consul", "A", ["CNAME www.example.com."], []),
    ("ext.service.consul", "AAAA", ["CNAME www.example.com."], []),
    ("ext.service.consul", "ANY", ["CNAME www.example.com."], []),
    ("ext.service.consul", "CNAME", ["CNAME www.example.com."], []),
    ("ext.service.consul", "SRV", ["1 1 8080 www.example.com."], metadata_records(NODE1)),
    (
        "cnamesvc.service.consul",
        "A",
        ["CNAME web.service.consul.", "web.service.consul. 0 A 10.1.2.3", "web.service.consul. 0 A 127.0.0.61"],
        [],
    ),
    ("my_svc.service.consul", "A", ["A 127.0.0.61"], []),
    ("warnsvc.service.consul", "A", ["A 127.0.0.61"], []),
    ("weightsvc.service.consul", "SRV", ["1 3 91 node1.node.dc1.consul."], NODE1_ADDITIONAL),
    ("UPCASE.service.consul", "A", ["A 127.0.0.61"], []),
    ("a.b.mtag.service.consul", "A", ["A 127.0.0.61"], []),
    ("mixed.mtag.service.consul", "A", ["A 127.0.0.61"], []),
    ("dup.service.consul", "A", ["A 127.0.0.61"], []),
    (
        "dup.service.consul",
        "SRV",
        ["1 1 130 node1.node.dc1.consul.", "1 1 131 node1.node.dc1.consul."],
        [*NODE1_ADDITIONAL, *NODE1_ADDITIONAL],
    ),
    ("dual.service.consul", "A", ["A 10.8.8.8"], []),
    ("dual.service.consul", "AAAA", ["AAAA 2001:db8::88"], []),
    (
        "dual.service.consul",
        "SRV",
        [f"1 1 110 {IPV6_HEX}88.addr.dc1.consul."],
        [f"{IPV6_HEX}88.addr.dc1.consul. 0 AAAA 2001:db8::88", *metadata_records(NODE1)],
    ),
    ("nat.connect.consul", "SRV", ["1 1 140 node1.node.dc1.consul."], NODE1_ADDITIONAL),
    ("dot.query.query.consul", "A", WEB_A, []),
    ("0a010203.addr.consul", "A", ["A 10.1.2.3"], []),
    ("0a010203.addr.dc9.consul", "A", ["A 10.1.2.3"], []),
    ("0A010203.ADDR.Consul", "A", ["0a010203.addr.consul. 0 A 10.1.2.3"], []),
    ("consul", "NS", [f"consul. 0 NS {NODE1}"], [NODE1_A]),
    ("consul.service.consul", "SRV", ["1 1 8300 node1.node.dc1.consul."], NODE1_ADDITIONAL),
    ("61.0.0.127.in-addr.arpa", "PTR", [f"PTR {NODE1}"], []),
    ("3.2.1.10.in-addr.arpa", "PTR", ["PTR web.service.dc1.consul."], []),
    (
        "7.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.8.b.d.0.1.0.0.2.ip6.arpa",
        "PTR",
        ["PTR ipv6node.node.dc1.consul."],
        [],
    ),
    ("web.dotted.node.consul", "A", ["A 172.20.1.11"], []),
    ("extnode.node.consul", "ANY", ["AAAA 2001:db8::99", 'TXT "external=yes"'], []),
    (
        "extsvc.service.consul",
        "SRV",
        [f"1 1 5000 {IPV6_HEX}99.addr.dc1.consul."],
        [f"{IPV6_HEX}99.addr.dc1.consul. 0 AAAA 2001:db8::99", 'extnode.node.dc1.consul. 0 TXT "external=yes"'],
    ),
    ("fqdnnode.node.consul", "A", ["CNAME host.example.net."], []),
    ("fqdnsvc.service.consul", "A", ["CNAME host.example.net."], []),
    ("fqdnsvc.service.consul", "SRV", ["1 1 5001 host.example.net."], []),
    (
        "v6svc.service.consul",
        "SRV",
        ["1 1 5003 ipv6node.node.dc1.consul."],
        ["ipv6node.node.dc1.consul. 0 AAAA 2001:db8::7"],
    ),
    ("selfsvc.service.consul", "A", ["A 10.9.9.9"], []),
    ("selfsvc.service.consul", "SRV", ["1 1 7 self.node.dc1.consul."], ["self.node.dc1.consul. 0 A 10.9.9.9"]),
    ("mixhost.service.consul", "A", ["A 10.9.9.13"], []),
    ("only6.service.consul", "A", ["A 10.9.8.1"], []),
    ("only6.service.consul", "ANY", ["AAAA 2001:db8::5"], []),
    ("nodetag.service.consul", "A", ["A 10.9.8.2"], []),
    ("lan4.service.consul", "SRV", ["1 1 7 0a090805.addr.dc1.consul."], ["0a090805.addr.dc1.consul. 0 A 10.9.8.5"]),
    ("hosttag.service.consul", "A", ["A 10.2.2.2"], []),
    ("hosttag.service.consul", "AAAA", ["CNAME h.example.com."], []),
]


@pytest.mark.parametrize("tcp", [False, True], ids=["udp", "tcp"])
@pytest.mark.parametrize(
    ("name", "record_type", "answer", "additional"), EXPECTED_RECORDS, ids=lambda value: value if isinstance(value, str) else ""
)
async def test_response_contains_expected_records(
    client: Client, name: str, record_type: str, answer: list[str], additional: list[str], tcp: bool
) -> None:
    response = await client.query(name, record_type, tcp=tcp)
    assert response.rcode == "NOERROR"
    assert response.flags == {"QR", "AA", "RD"}
    assert response.answer == with_owner(name, record_type, answer)
    assert response.authority == []
    assert response.additional == sorted(additional)
    assert response.edns is None


@pytest.mark.parametrize(
    ("name", "record_type"),
    [
        ("nope.node.consul", "A"),
        ("node1.node.dc9.consul", "A"),
        ("nosuchtag.web.service.consul", "A"),
        ("_web._udp.service.consul", "SRV"),
        ("critsvc.service.consul", "A"),
        ("web.connect.consul", "A"),
        ("web.ingress.consul", "A"),
        ("_web._tcp.query.consul", "SRV"),
        ("nope.query.consul", "A"),
        ("webq.query.dc9.consul", "A"),
        ("zz010203.addr.consul", "A"),
        ("0a0102030.addr.consul", "A"),
        ("x.0a010203.addr.consul", "A"),
        ("foo.consul", "A"),
        ("web.service.foo.dc1.consul", "A"),
        ("web.service.nowhere.dc.consul", "A"),
        ("nope.service.consul", "MX"),
    ],
)
async def test_unknown_name_is_nxdomain(client: Client, name: str, record_type: str) -> None:
    response = await client.query(name, record_type)
    assert (response.rcode, response.answer, response.authority, response.additional) == ("NXDOMAIN", [], [SOA], [])
    assert response.flags == {"QR", "AA", "RD"}


@pytest.mark.parametrize(
    ("name", "record_type"),
    [
        ("web.service.consul", "AAAA"),
        ("web.service.consul", "MX"),
        ("web.service.consul", "PTR"),
        ("web6.service.consul", "A"),
        ("v6svc.service.consul", "A"),
        ("v4on6.service.consul", "AAAA"),
        ("svc4.service.consul", "AAAA"),
        ("0a0102.addr.consul", "A"),
        ("web.virtual.consul", "A"),
    ],
)
async def test_name_without_record_of_type_is_empty(client: Client, name: str, record_type: str) -> None:
    response = await client.query(name, record_type)
    assert (response.rcode, response.answer, response.authority, response.additional) == ("NOERROR", [], [SOA], [])


async def test_soa_query_returns_soa_and_name_servers(client: Client) -> None:
    response = await client.query("consul", "SOA")
    assert response.rcode == "NOERROR"
    assert (response.answer, response.authority, response.additional) == ([SOA], [f"consul. 0 NS {NODE1}"], [NODE1_A])


@pytest.mark.parametrize("name", ["webq.query.consul", f"{QUERY_ID}.query.consul", "webq.query.dc1.consul"])
async def test_prepared_query_has_own_ttl(client: Client, name: str) -> None:
    response = await client.query(name)
    assert response.answer == [f"{name}. 7 A 127.0.0.61"]


@pytest.mark.parametrize("name", ["www.example.org", "web.service.consulate", "org", "."])
async def test_name_outside_zones_is_refused(client: Client, name: str) -> None:
    response = await client.query(name)
    assert (response.rcode, response.flags) == ("REFUSED", {"QR", "RD"})
    assert (response.answer, response.authority, response.additional) == ([], [], [])


async def test_service_with_own_name_as_address_uses_node_address(client: Client) -> None:
    for name in ("selfsvc.service.consul", "SELFsvc.service.consul"):
        assert (await client.query(name)).answer == [f"{name}. 0 A 10.9.9.9"]


async def test_response_contains_one_random_alias(client: Client) -> None:
    seen = set()
    for _ in range(40):
        response = await client.query("allhost.service.consul")
        assert len(response.answer) == 1
        seen.add(response.answer[0].split()[-1])
    assert seen == {"a.example.com.", "b.example.com."}


async def test_srv_target_of_too_long_node_name_is_address(client: Client) -> None:
    response = await client.query("longnode.service.consul", "SRV")
    assert response.answer == ["longnode.service.consul. 0 SRV 1 1 9 0a090911.addr.dc1.consul."]


async def test_wan_addresses_are_used_for_remote_datacenter() -> None:
    catalog = FakeCatalog()
    catalog.datacenters = {"dc1", "dc2"}
    tagged = {"lan_ipv6": "2001:db8::99", "wan": "198.51.100.9"}
    node = catalog.add_node("extnode", "172.20.1.9", tagged=tagged)
    wan = {"wan": ServiceAddress("203.0.113.7", 7777)}
    catalog.add_service(node, "far", 5000, address="10.7.7.7", tagged=wan)
    async with running_server(catalog, DnsOptions(translate_wan_addrs=True), datacenter="dc2") as client:
        assert (await client.query("extnode.node.dc1.consul")).answer == ["extnode.node.dc1.consul. 0 A 198.51.100.9"]
        srv = await client.query("far.service.dc1.consul", "SRV")
        assert srv.answer == ["far.service.dc1.consul. 0 SRV 1 1 7777 cb007107.addr.dc1.consul."]
        assert (await client.query("far.service.dc1.consul")).answer == ["far.service.dc1.consul. 0 A 203.0.113.7"]
        near = await client.query("far.service.consul", "SRV")
        assert near.answer == ["far.service.consul. 0 SRV 1 1 5000 0a070707.addr.dc2.consul."]


async def test_three_name_servers_with_valid_host_names_are_returned() -> None:
    catalog = FakeCatalog()
    for number, name in enumerate(("good", "bad_name", "a", "b", "c")):
        catalog.add_service(catalog.add_node(name, f"10.0.0.{number + 1}"), "consul", 8300)
    async with running_server(catalog) as client:
        response = await client.query("consul", "NS")
        assert len(response.answer) == len(response.additional) == 3
        assert "bad_name" not in " ".join(response.answer)


async def test_labelled_datacenter_resolves_as_in_later_releases(client: Client) -> None:
    name = "web.service.dc1.dc.consul"
    assert sorted((await client.query(name, "A")).answer) == with_owner(name, "A", WEB_A)


@pytest.mark.parametrize(("name", "record_type"), [("CONSUL", "SOA"), ("CONSUL", "NS"), ("no.NODE.DC1.Consul", "A")])
async def test_soa_and_ns_records_ignore_case_of_question(client: Client, name: str, record_type: str) -> None:
    responses = [await client.query(spelling, record_type) for spelling in (name, name.lower(), name)]
    uncached, expected, cached = (sorted(each.answer + each.authority + each.additional) for each in responses)
    assert uncached == cached == expected != []
