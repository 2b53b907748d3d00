"""DNS queries of clients, and responses of other servers. The second implementation is dnspython.

- Invalid messages raise `MalformedMessage`.
- Where both parsers accept a message, they return the same content.
- The responses that we encode are valid for dnspython, and contain the given records.
"""

from typing import Final

import dns.exception
import dns.message
import dns.name
import dns.rdataclass
import dns.rdatatype

from discovery.dns.wire import (
    AAAA,
    CNAME,
    HEADER,
    OPCODE,
    SRV,
    A,
    MalformedMessage,
    Query,
    Record,
    Response,
    encode_query,
    encode_response,
    is_response_to,
    parse_query,
    parse_response,
)
from tests.robustness.fuzz.target import Target

_ADDRESS_TYPES: Final = (A, AAAA, CNAME)


def _check(packet: bytes) -> None:
    if len(packet) < HEADER.size:
        return
    try:
        reference = dns.message.from_wire(packet, ignore_trailing=True, one_rr_per_rrset=True)
    except dns.exception.DNSException, ValueError:
        reference = None
    records = _check_response(packet, reference)
    _check_query(packet, reference, records)


def _check_response(packet: bytes, reference: dns.message.Message | None) -> list[Record]:
    try:
        records = parse_response(packet).answer
    except MalformedMessage:
        return []
    if reference is not None:
        expected = [
            (rrset.name.to_wire(), rrset.rdtype, _get_data(rrset[0]))
            for rrset in reference.answer
            if rrset.rdtype in _ADDRESS_TYPES and rrset.rdclass == dns.rdataclass.IN
        ]
        assert [(_to_wire(record.name), record.type, _join(record)) for record in records] == expected
    return records


def _check_query(packet: bytes, reference: dns.message.Message | None, records: list[Record]) -> None:
    if packet[2] & OPCODE >> 8:
        return
    try:
        query = parse_query(packet)
    except MalformedMessage:
        return
    if reference is not None and reference.question:
        question = reference.question[0]
        assert query.id == reference.id
        assert _to_wire(query.name) == question.name.to_wire()
        assert (query.type, query.question_class) == (question.rdtype, question.rdclass)
        if query.edns is not None and reference.edns >= 0:
            assert query.edns.size == reference.payload
    if query.edns is not None and query.edns.subnet[:2] == b"\0\0":
        # dnspython does not decode the address family 0, which means that the client sends no subnet.
        return
    target = Record((b"web", b"service", b"consul"), SRV, 5, (b"\0\1\0\1\x1f\x90", (b"n1", b"node", b"consul")))
    for compress in (True, False):
        _check_encoding(query, Response(answer=records, authority=[], additional=[target]), compress, reference is not None)


def _check_encoding(query: Query, response: Response, compress: bool, is_known_to_reference: bool) -> None:
    """Check an encoded response, also with the second implementation if that could decode the query.

    The response repeats the client subnet of the query, whose address family 0 the second implementation rejects.
    """
    encoded = encode_response(query, response, compress=compress)
    assert parse_response(encoded).answer == response.answer
    assert is_response_to(encoded, encode_query(query.id, query.name, query.type)) == (query.question_class == 1)
    if not is_known_to_reference:
        return
    message = dns.message.from_wire(encoded, one_rr_per_rrset=True)
    assert message.id == query.id
    assert len(message.answer) == len(response.answer)


def _to_wire(name: tuple[bytes, ...]) -> bytes:
    return b"".join(bytes((len(label),)) + label for label in name) + b"\0"


def _join(record: Record) -> bytes:
    return b"".join(part if isinstance(part, bytes) else _to_wire(part) for part in record.data)


def _get_data(record: dns.rdata.Rdata) -> bytes:
    return record.to_wire() or b""


def _examples() -> dict[str, bytes]:
    examples = {}
    for name, kind in (("web.service.consul", "SRV"), ("n1.node.consul", "A"), ("1.0.0.127.in-addr.arpa", "PTR")):
        examples[f"{kind} query"] = dns.message.make_query(name, kind).to_wire()
        examples[f"{kind} query with EDNS"] = dns.message.make_query(name, kind, use_edns=0, payload=4096).to_wire()
    option = dns.edns.ECSOption("10.0.0.0", 24)
    examples["client subnet"] = dns.message.make_query("web.service.consul", "A", options=[option]).to_wire()
    records = [
        Record((b"www",), CNAME, 60, ((b"web", b"example", b"com"),)),
        Record((b"web", b"example", b"com"), A, 60, (b"\x0a\0\0\1",)),
        Record((b"web", b"example", b"com"), AAAA, 60, (bytes(15) + b"\1",)),
    ]
    query = Query(7, 0x100, (b"www",), A)
    examples["response"] = encode_response(query, Response(answer=records, authority=[], additional=[]))
    return examples


TARGET = Target(_check, _examples(), (b"\xc0\x0c", b"\0\x29", b"\0\x08", b"\0\x01\0\x01", b"\x3f"), max_bytes=1024)
