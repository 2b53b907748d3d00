"""Property tests: the server responds to any packet with a valid DNS message, or drops it."""

import asyncio

import dns.message
import pytest
from dnslib import DNSRecord
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from discovery.dns.options import DnsOptions
from discovery.dns.wire import MalformedMessage, parse_query, parse_response
from tests.framework.plugins.tiers import split_cases, split_examples
from tests.unit.dns.catalog import reference_catalog
from tests.unit.dns.fuzzing import fuzz
from tests.unit.dns.helpers import make_server

NAMES = [
    "web.service.consul",
    "_web._tcp.consul",
    "node1.node.consul",
    "webq.query.consul",
    "0a010203.addr.consul",
    "3.2.1.10.in-addr.arpa",
]
RECORD_TYPES = ["A", "AAAA", "SRV", "ANY", "TXT", "SOA", "NS", "MX"]


@st.composite
def packets(draw: st.DrawFn) -> bytes:
    """Generate queries in which some bytes are replaced, inserted or missing."""
    query = dns.message.make_query(
        draw(st.sampled_from(NAMES)), draw(st.sampled_from(RECORD_TYPES)), use_edns=draw(st.booleans())
    )
    packet = bytearray(query.to_wire())
    for _ in range(draw(st.integers(0, 4))):
        offset = draw(st.integers(0, len(packet)))
        replacement = draw(st.binary(max_size=3) | st.sampled_from([b"\xc0\x0c", b"\xc0\x00", b"\x3f", b"\xff\xff"]))
        packet[offset : offset + draw(st.integers(0, 3))] = replacement
    return bytes(packet[: draw(st.integers(0, len(packet) + 20))])


async def get_response(packet: bytes, *, tcp: bool) -> bytes:
    server = make_server(reference_catalog(), DnsOptions())
    future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
    server.handle_query(packet, "127.0.0.1", future.set_result, tcp=tcp)
    response = await asyncio.wait_for(future, 30)
    again = server.find_cached_response(packet, "127.0.0.1", 0.0, tcp=tcp)
    assert again is None or again[:2] == packet[:2]
    return response


@split_examples(short=100, long=400)
@settings(suppress_health_check=[HealthCheck.too_slow])
@given(packet=packets(), tcp=st.booleans())
def test_mutated_query_gets_valid_response_or_none(packet: bytes, tcp: bool) -> None:
    response = asyncio.run(get_response(packet, tcp=tcp))
    if len(packet) < 12 or packet[2] & 0x80:
        assert response == b""
        return
    assert response[:2] == packet[:2]
    assert response[2] & 0x80
    message = dns.message.from_wire(response, question_only=len(response) == 12)
    assert message.rcode() in (0, 1, 2, 3, 4, 5)
    assert tcp or len(response) <= 4096


@given(packet=st.binary(max_size=300))
def test_parser_accepts_or_rejects_any_bytes(packet: bytes) -> None:
    header = b"\0\1\1\0\0\1\0\0\0\0\0\0"
    for data in (header + packet, header[:6] + packet.ljust(6, b"\0")):
        try:
            query = parse_query(data)
        except MalformedMessage:
            continue
        assert query.id == 1


@given(packet=packets())
def test_parser_accepts_or_rejects_malformed_recursor_responses(packet: bytes) -> None:
    try:
        records = parse_response(packet).answer
    except MalformedMessage:
        return
    assert all(record.ttl >= 0 for record in records)


def test_endless_compression_pointers_are_malformed() -> None:
    head = b"\0\1\x81\x80\0\1\0\2\0\0\0\0" + b"\0\0\1\0\1"
    start = len(head) + 11
    chain = b"".join((0xC000 | max(12, start + 2 * offset - 2)).to_bytes(2) for offset in range(1500))
    holder = b"\0\0\x63\0\1" + bytes(4) + len(chain).to_bytes(2) + chain
    last = (0xC000 | start + len(chain) - 2).to_bytes(2) + b"\0\1\0\1" + bytes(4) + b"\0\4" + bytes(4)
    with pytest.raises(MalformedMessage, match="RecursionError"):
        parse_response(head + holder + last)


@pytest.mark.parametrize("seed", split_cases(short=[0], long=range(1, 4)))
async def test_cached_and_uncached_responses_to_mutated_queries_agree(seed: int) -> None:
    seen = await fuzz(4000, seed)
    assert seen["NOERROR"] > 500
    assert min(seen["NXDOMAIN"], seen["FORMERR"], seen["dropped"], seen["cached"]) > 50
    assert seen["lost"] == 0


@given(packet=packets())
def test_accepted_question_equals_that_of_dnslib(packet: bytes) -> None:
    packet = packet.ljust(12, b"\0")
    try:
        query = parse_query(packet)
    except MalformedMessage:
        return
    expected = DNSRecord.parse(packet).q
    assert (query.name, query.type, query.question_class) == (tuple(expected.qname.label), expected.qtype, expected.qclass)
