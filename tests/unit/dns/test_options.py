"""Tests of the effect of each DNS option."""

import dns.edns
import dns.message
import pytest

from discovery.dns.options import DnsOptions, parse_recursor
from discovery.dns.wire import MalformedMessage, parse_query
from discovery.model.settings.sections import Soa
from tests.unit.dns.catalog import FakeCatalog
from tests.unit.dns.helpers import Client, running_server


async def test_ttl_options_apply_to_records() -> None:
    ttls = {"*": 5.0, "we*": 6, "web": 90, "w*": 7}
    async with running_server(options=DnsOptions(service_ttl=ttls, node_ttl=11)) as client:
        assert await get_ttls(client, "web.service.consul", "SRV") == {90}
        assert await get_ttls(client, "WEB6.service.consul", "AAAA") == {6}
        assert await get_ttls(client, "dup.service.consul", "A") == {5}
        assert await get_ttls(client, "warnsvc.service.consul", "A") == {7}
        assert await get_ttls(client, "cnamesvc.service.consul", "A") == {5}
        assert await get_ttls(client, "webq.query.consul", "SRV") == {7}
        assert await get_ttls(client, "dot.query.query.consul", "A") == {90}
        assert await get_ttls(client, "node1.node.consul", "ANY") == {11}
        assert await get_ttls(client, "0a010203.addr.consul", "A") == {11}
        assert await get_ttls(client, "consul", "NS") == {11}
        assert await get_ttls(client, "61.0.0.127.in-addr.arpa", "PTR") == {11}


async def get_ttls(client: Client, name: str, record_type: str) -> set[int]:
    message = (await client.query(name, record_type)).message
    assert message.answer
    return {record.ttl for record in (*message.answer, *message.additional)}


async def test_soa_options_apply_to_soa_record() -> None:
    soa = Soa(refresh=1, retry=2, expire=3, min_ttl=4)
    async with running_server(options=DnsOptions(soa=soa)) as client:
        response = await client.query("nope.service.consul")
        assert response.authority == ["consul. 4 SOA ns.consul. hostmaster.consul. <now> 1 2 3 4"]


async def test_only_passing_excludes_instances_with_warnings() -> None:
    async with running_server(options=DnsOptions(only_passing=True)) as client:
        assert (await client.query("warnsvc.service.consul")).rcode == "NXDOMAIN"
        assert (await client.query("web.service.consul")).rcode == "NOERROR"


async def test_additional_node_metadata_can_be_disabled() -> None:
    async with running_server(options=DnsOptions(enable_additional_node_meta_txt=False)) as client:
        assert (await client.query("node1.node.consul")).additional == []
        assert len((await client.query("web.service.consul", "SRV")).additional) == 2
        assert len((await client.query("node1.node.consul", "TXT")).answer) == 4
        assert len((await client.query("node1.node.consul", "ANY")).answer) == 5


async def test_node_metadata_is_escaped_in_txt_records() -> None:
    meta = {"RFC1035-x": "bare = `text`", " a=b`c ": "v`w", "long": "x" * 300, "": "nameless", "ключ": "é"}
    catalog = FakeCatalog()
    catalog.add_node("n", "10.0.0.1", meta=meta)
    async with running_server(catalog) as client:
        message = (await client.query("n.node.consul", "TXT", edns=4096)).message
    texts = [b"".join(record[0].strings) for record in message.answer]
    assert texts == [
        b"bare = `text`",
        b"` a`=b``c` =v``w",
        b"long=" + b"x" * 300,
        b"=nameless",
        "ключ=é".encode(),
    ]


async def test_client_subnet_is_returned_with_scope() -> None:
    subnet = dns.edns.ECSOption("10.1.2.0", 24, 0)
    async with running_server() as client:
        plain = await client.query("web.service.consul", edns=1232, options=[subnet])
        assert [option.to_text() for option in plain.message.options] == ["ECS 10.1.2.0/24 scope/0"]
        scoped = await client.query("webq.query.consul", edns=1232, options=[subnet])
        assert [option.to_text() for option in scoped.message.options] == ["ECS 10.1.2.0/24 scope/24"]
        missed = await client.query("nope.query.consul", edns=1232, options=[subnet])
        assert [option.to_text() for option in missed.message.options] == ["ECS 10.1.2.0/24 scope/0"]


@pytest.mark.parametrize(
    ("sent", "returned"),
    [
        ("0001 18 00 0a0102", "0001 18 00 0a0102"),
        ("0001 18 00 0a", "0001 18 00 0a0000"),
        ("0001 09 00 0affffff", "0001 09 00 0a80"),
        ("0000 00 00", "0000 00 00"),
        ("0005 18 00 0a0102", None),
        ("0000 08 00 0a", None),
        ("0001 21 00 0a01020304", None),
        ("0002 81 00 2001", None),
        ("0001 18", None),
    ],
    ids=["valid", "short address", "long address", "no family", "unknown family", "prefix without family", "long IPv4 prefix",
         "long IPv6 prefix", "incomplete"],
)  # fmt: skip
def test_client_subnet_is_corrected_or_refused_like_in_consul(sent: str, returned: str | None) -> None:
    option = dns.edns.GenericOption(dns.edns.OptionType.ECS, bytes.fromhex(sent))
    packet = dns.message.make_query("web.service.consul", "A", options=[option]).to_wire()
    if returned is None:
        with pytest.raises(MalformedMessage, match="client subnet"):
            parse_query(packet)
    else:
        edns = parse_query(packet).edns
        assert edns is not None
        assert edns.subnet == bytes.fromhex(returned)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("8.8.8.8", ("8.8.8.8", 53)),
        ("8.8.8.8:5353", ("8.8.8.8", 5353)),
        ("::1", ("::1", 53)),
        ("[::1]", ("::1", 53)),
        ("[2001:DB8::1]:99", ("2001:db8::1", 99)),
    ],
)
def test_parse_recursor_returns_host_and_port(text: str, expected: tuple[str, int]) -> None:
    assert parse_recursor(text) == expected


@pytest.mark.parametrize(
    "text", ["", "0.0.0.0", "[::]:53", "dns.example.com", "8.8.8.8:", "8.8.8.8:0", "8.8.8.8:70000", "[::1]x"]
)
def test_parse_recursor_rejects_invalid_addresses(text: str) -> None:
    with pytest.raises(ValueError):
        parse_recursor(text)


async def test_catalog_reads_use_token_and_consistency_options() -> None:
    catalog = FakeCatalog()
    async with running_server(catalog, DnsOptions(token="secret", use_cache=True, allow_stale=False)) as client:
        await client.query("web.service.dc1.consul")
    request = catalog.calls[0][1]
    assert (request.token, request.allow_stale) == ("secret", True)
    assert (request.datacenter, request.service_name, request.tag_filter) == ("dc1", "web", False)
