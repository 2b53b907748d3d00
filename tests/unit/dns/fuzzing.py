"""Fuzz test with mutated queries.

`python -m tests.unit.dns.fuzzing 1000000 7` sends a million with seed 7 and prints the outcomes.

Each packet goes to two servers with the same catalog, one with a response cache and one without. Their responses must agree.
dnspython checks that a response is valid, has the id of the query, and repeats its question. Responses to unchanged queries must
contain the records of the catalog.
"""

import asyncio
import random
import sys
from collections import Counter

import dns.exception
import dns.flags
import dns.message
import dns.opcode
import dns.rcode
import dns.rdataclass
import dns.rdatatype

from discovery.dns.options import DnsOptions
from discovery.dns.server import DnsServer
from tests.unit.dns.catalog import reference_catalog
from tests.unit.dns.helpers import make_server

EXPECTED = {
    ("web.service.consul.", "A"): ["10.1.2.3", "127.0.0.61"],
    ("primary.web.service.consul.", "A"): ["127.0.0.61"],
    ("node1.node.consul.", "A"): ["127.0.0.61"],
    ("web6.service.consul.", "AAAA"): ["2001:db8::1"],
    ("_my_svc._tcp.consul.", "SRV"): ["1 1 90 node1.node.dc1.consul."],
    ("webq.query.consul.", "A"): ["127.0.0.61"],
    ("0a010203.addr.consul.", "A"): ["10.1.2.3"],
    ("3.2.1.10.in-addr.arpa.", "PTR"): ["web.service.dc1.consul."],
    ("nope.service.consul.", "A"): [],
    ("critsvc.service.consul.", "SRV"): [],
}
"""Queries, and the records of their responses. An empty list means NXDOMAIN."""
FRAGMENTS = (
    b"\xc0\x0c",
    b"\xc0\x00",
    b"\x00",
    b"\x3f",
    b"\xff\xff",
    b"\x00\x29",
    b"\x00\x08\x00\x07\x00\x01\x18\x00\x0a\x00\x00",
)
BATCH_SIZE = 100


class InvalidResponse(Exception):
    """The server returned a wrong response."""


def random_packet(rng: random.Random) -> bytes:
    """Return a query with no change or a few random ones."""
    name, record_type = rng.choice(list(EXPECTED))
    if rng.random() < 0.3:
        name = "".join(letter.upper() if rng.random() < 0.5 else letter for letter in name)
    edns = rng.random() < 0.4
    query = dns.message.make_query(name, record_type, use_edns=0 if edns else False, payload=rng.choice((512, 1232, 4096)))
    query.id = rng.randrange(1 << 16)
    packet = bytearray(query.to_wire())
    for _ in range(rng.choice((0, 0, 1, 1, 2, 4))):
        offset = rng.randrange(0 if rng.random() < 0.3 else 12, max(13, len(packet) + 1))
        replacement = rng.choice(FRAGMENTS) if rng.random() < 0.4 else rng.randbytes(rng.randrange(4))
        packet[offset : offset + rng.randrange(4)] = replacement
    return bytes(packet[: rng.randrange(len(packet) + 1)] if rng.random() < 0.05 else packet)


async def get_response(server: DnsServer, packet: bytes, *, tcp: bool) -> bytes:
    cached = server.find_cached_response(packet, "127.0.0.1", asyncio.get_running_loop().time(), tcp=tcp)
    if cached is not None:
        return cached
    future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
    server.handle_query(packet, "127.0.0.1", future.set_result, tcp=tcp)
    return await future


def check_response(packet: bytes, response: bytes, uncached: bytes) -> str:
    """Return the outcome as one word. Raises `InvalidResponse`."""
    if len(packet) < 12 or packet[2] & 0x80:
        _require(response == b"" == uncached, "response to a packet that is not a query")
        return "dropped"
    _require(response[:2] == packet[:2], "wrong id")
    _require(bool(response[2] & 0x80), "QR flag is missing")
    try:
        reply = dns.message.from_wire(response, question_only=len(response) == 12, one_rr_per_rrset=True)
        other = dns.message.from_wire(uncached, question_only=len(uncached) == 12, one_rr_per_rrset=True)
    except dns.exception.DNSException as error:
        raise InvalidResponse(f"malformed response: {error!r}") from None
    _require(_comparable_content(reply) == _comparable_content(other), "cached and uncached responses differ")
    if reply.question:
        _check_question(packet, reply)
    return dns.rcode.to_text(reply.rcode())


def _check_question(packet: bytes, reply: dns.message.Message) -> None:
    try:
        expected_question = dns.message.from_wire(packet, question_only=True).question[0]
    except dns.exception.DNSException, IndexError, ValueError:
        return
    question = reply.question[0]
    # dnspython ignores the letter case when it compares names, but not in their text.
    _require(str(question.name) == str(expected_question.name), "the name in the question differs")
    same_type = (question.rdtype, question.rdclass) == (expected_question.rdtype, expected_question.rdclass)
    _require(same_type, "the type or class in the question differs")
    expected = EXPECTED.get((str(expected_question.name).lower(), dns.rdatatype.to_text(expected_question.rdtype)))
    if expected is None:
        return
    _require(reply.rcode() == (dns.rcode.NOERROR if expected else dns.rcode.NXDOMAIN), f"wrong rcode {reply.rcode()}")
    records = sorted(str(record) for records in reply.answer for record in records)
    _require(records == expected, f"records are {records}, expected {expected}")


def _comparable_content(message: dns.message.Message) -> object:
    sections = [sorted(str(record) for record in section if record.rdtype != dns.rdatatype.SOA) for section in message.sections]
    return message.id, message.flags, message.rcode(), message.edns, message.payload, sections


def _require(condition: bool, text: str) -> None:
    if not condition:
        raise InvalidResponse(text)


async def fuzz(count: int, seed: int) -> Counter[str]:
    """Count the outcomes of random queries. Raises `InvalidResponse` with the packet in hexadecimal."""
    rng = random.Random(seed)
    cached_server = make_server(reference_catalog(), DnsOptions())
    uncached_server = make_server(reference_catalog(), DnsOptions(max_cached_responses=0))
    seen: Counter[str] = Counter()
    for start in range(0, count, BATCH_SIZE):
        packets = [(random_packet(rng), rng.random() < 0.3) for _ in range(min(BATCH_SIZE, count - start))]
        responses = await asyncio.gather(*(get_response(cached_server, packet, tcp=tcp) for packet, tcp in packets))
        uncached_responses = await asyncio.gather(*(get_response(uncached_server, packet, tcp=tcp) for packet, tcp in packets))
        for (packet, tcp), response, uncached in zip(packets, responses, uncached_responses, strict=True):
            try:
                seen[check_response(packet, response, uncached)] += 1
            except InvalidResponse as error:
                raise InvalidResponse(
                    f"{error}: seed {seed}, packet {packet.hex()}, tcp {tcp}, response {response.hex()}"
                ) from None
    seen["cached"] = cached_server.hits
    seen["malformed"] = cached_server.malformed
    seen["lost"] = cached_server.dropped
    return seen


if __name__ == "__main__":
    print(dict(asyncio.run(fuzz(int(sys.argv[1]), int(sys.argv[2])))))
