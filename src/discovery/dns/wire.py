"""Encoding and decoding of DNS messages (RFC 1035, EDNS: RFC 6891, client subnet: RFC 7871).

`dnslib` decodes messages, after checks of the section counts and the packet size, which it does not limit. It does not encode
them: it writes compression pointers that exceed their 14 bits, cannot disable compression, and is several times slower than this
module. Names are tuples of labels without the root, in the sender's letter case.
"""

import functools
import struct
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import msgspec
lazy import dnslib
lazy from dnslib import DNSRecord

from discovery.validation.dns_names import MAX_LABEL_BYTES, MAX_NAME_BYTES, Name

A: Final = 1
NS: Final = 2
CNAME: Final = 5
SOA: Final = 6
PTR: Final = 12
TXT: Final = 16
AAAA: Final = 28
SRV: Final = 33
OPT: Final = 41
AXFR: Final = 252
ANY: Final = 255

NOERROR: Final = 0
FORMERR: Final = 1
SERVFAIL: Final = 2
NXDOMAIN: Final = 3
NOTIMP: Final = 4
REFUSED: Final = 5

QR: Final = 0x8000
OPCODE: Final = 0x7800
AA: Final = 0x0400
TC: Final = 0x0200
RD: Final = 0x0100
RA: Final = 0x0080
INSPECTS: Final = 0x0040
"""The reserved bit Z, which other clients leave at 0 (RFC 1035, section 4.1.1). `doctor` sets it to not count as a caller."""
CD: Final = 0x0010
RCODE: Final = 0x000F
_COPIED_FLAGS: Final = OPCODE | RD | CD

MAX_MESSAGE_BYTES: Final = 4096
"""Size of the largest query that is decoded."""
MAX_UDP_BYTES: Final = 65467
"""Size of the largest message in a UDP packet."""
MAX_CACHED_NAMES: Final = 2048
"""Maximum number of DNS names whose parsed or encoded form is cached. A node's name recurs in responses for all its services."""
HEADER: Final = struct.Struct("!6H")
SOA_NUMBERS: Final = struct.Struct("!5I")
_MAX_ADDITIONAL: Final = 2
_RECORD_FIELDS: Final = struct.Struct("!HHIH")
_UINT16_PAIR: Final = struct.Struct("!HH")
_CLASS_IN: Final = 1
_POINTER: Final = 0xC000
_MAX_POINTER_OFFSET: Final = 0x4000
_QUESTION_POINTER: Final = (_POINTER | HEADER.size).to_bytes(2)
_CLIENT_SUBNET: Final = 8
_ADDRESS_BYTES: Final = {0: 0, 1: 4, 2: 16}
"""Maps the address family in an EDNS client subnet (RFC 7871) to the size of its addresses. Family 0 means no subnet."""
_DATA_BYTES: Final = {A: 4, AAAA: 16}
"""Size of the data in address records."""


class MalformedMessage(Exception):
    """The bytes are not a DNS message that the server supports."""


class Record(msgspec.Struct, frozen=True, gc=False):
    """Resource record of class IN. `data` contains its parts in order: encoded fields and names."""

    name: Name
    type: int
    ttl: int
    data: tuple[bytes | Name, ...]


class Edns(msgspec.Struct, frozen=True):
    """Content of a client's OPT record. `size` is the largest UDP response that the client accepts, in bytes."""

    size: int
    subnet: bytes = b""
    """Address family, prefix lengths and address as in RFC 7871. Empty if the client sent no subnet."""

    def subnet_address(self) -> bytes:
        """Return the client's subnet as an address of 4 or 16 bytes, or empty bytes if there is none."""
        return self.subnet[4:].ljust(_ADDRESS_BYTES[int.from_bytes(self.subnet[:2])], b"\0")


class Query(msgspec.Struct, frozen=True):
    id: int
    flags: int
    name: Name
    type: int
    question_class: int = _CLASS_IN
    edns: Edns | None = None
    udp_size_limit: int = MAX_UDP_BYTES
    """Size of the largest response over UDP that the server sends to the client, even if the client accepts more."""


class Response(msgspec.Struct, kw_only=True):
    """Sections and flags of a response. `flags` does not contain QR and the flags that are copied from the query."""

    flags: int = 0
    rcode: int = NOERROR
    answer: list[Record]
    authority: list[Record]
    additional: list[Record]
    subnet_scoped: bool = False
    """Whether the records were selected for the client's subnet."""


# --- Names -----------------------------------------------------------------------------------------------------------


def format_name(name: Name) -> str:
    """Return the text of a name for log lines."""
    return b".".join(name).decode(errors="replace")


def lowercase(name: Name) -> Name:
    return tuple(map(bytes.lower, name))


def get_target(alias: Record) -> Name:
    """Return the name in a CNAME record."""
    target = alias.data[0]
    assert not isinstance(target, bytes)
    return target


# --- Decoding --------------------------------------------------------------------------------------------------------


def parse_query(packet: bytes) -> Query:
    """Decode the query of a client. Raises `MalformedMessage`."""
    query_id, flags, questions, answers, authorities, additional = HEADER.unpack_from(packet)
    if questions != 1 or answers or authorities or additional > _MAX_ADDITIONAL:
        raise MalformedMessage(
            f"{questions} questions, {answers} answer, {authorities} authority, {additional} additional records"
        )
    if not additional and (name := _parse_plain_name(packet[HEADER.size : -_UINT16_PAIR.size])):
        return Query(query_id, flags, name, *_UINT16_PAIR.unpack(packet[-_UINT16_PAIR.size :]))
    message = _parse_message(packet)
    question = message.questions[0]
    name = tuple(question.qname.label)
    if sum(map(len, name)) + len(name) >= MAX_NAME_BYTES or any(len(label) > MAX_LABEL_BYTES for label in name):
        raise MalformedMessage("name is too long")
    return Query(message.header.id, message.header.bitmap, name, question.qtype, question.qclass, _parse_edns(message))


def _parse_plain_name(encoded: bytes) -> Name | None:
    """Return the labels of `encoded` if it is exactly one valid, uncompressed ASCII name, else None.

    This is faster than `dnslib`.
    """
    if len(encoded) > MAX_NAME_BYTES or not encoded.isascii():
        return None
    labels = []
    while encoded and 0 < (size := encoded[0]) <= MAX_LABEL_BYTES:
        labels.append(encoded[1 : size + 1])
        encoded = encoded[size + 1 :]
    return tuple(labels) if encoded == b"\0" else None


def _parse_message(packet: bytes) -> DNSRecord:
    if len(packet) > MAX_MESSAGE_BYTES:
        raise MalformedMessage(f"message has {len(packet)} bytes, expected at most {MAX_MESSAGE_BYTES}")
    try:
        return dnslib.DNSRecord.parse(packet)
    except (dnslib.DNSError, dnslib.DNSLabelError, ValueError, IndexError, struct.error, RecursionError) as error:
        raise MalformedMessage(f"{type(error).__name__}: {error}") from None


def _parse_edns(message: DNSRecord) -> Edns | None:
    for record in message.ar:
        if record.rtype == OPT:
            options = record.rdata if isinstance(record.rdata, list) else []
            subnets = [_parse_subnet(bytes(option.data)) for option in options if option.code == _CLIENT_SUBNET]
            return Edns(record.rclass, subnets[0] if subnets else b"")
    return None


def _parse_subnet(option: bytes) -> bytes:
    """Return a client subnet without the address bits after its prefix. Raises `MalformedMessage`."""
    if len(option) < 4:
        raise MalformedMessage(f"client subnet has {len(option)} bytes, expected at least 4")
    family = int.from_bytes(option[:2])
    prefix = option[2]
    if prefix > 8 * _ADDRESS_BYTES.get(family, -1):
        raise MalformedMessage(f"client subnet has address family {family} and a prefix of {prefix} bits")
    size = (prefix + 7) // 8
    address = option[4 : 4 + size].ljust(size, b"\0")
    if prefix % 8:
        address = address[:-1] + bytes((address[-1] & 0xFF00 >> prefix % 8,))
    return option[:4] + address


def parse_response(packet: bytes) -> Response:
    """Return the code, address records, aliases and SOA record in the response of another server. Raises `MalformedMessage`.

    `DNSRecord` is not used, because it decodes the data of a record without regard to the length that the record states.
    """
    try:
        _, flags, questions, answers, authorities, _ = HEADER.unpack_from(packet)
        response = Response(rcode=flags & RCODE, answer=[], authority=[], additional=[])
        buffer = dnslib.DNSBuffer(packet)
        buffer.offset = HEADER.size
        for _ in range(questions):
            buffer.decode_name()
            buffer.get(_UINT16_PAIR.size)
        for is_answer in [True] * answers + [False] * authorities:
            name = tuple(buffer.decode_name().label)
            record_type, record_class, ttl, length = _RECORD_FIELDS.unpack(buffer.get(_RECORD_FIELDS.size))
            end = buffer.offset + length
            if record_class == _CLASS_IN and is_answer and record_type in _DATA_BYTES:
                response.answer.append(Record(name, record_type, ttl, (buffer.get(_DATA_BYTES[record_type]),)))
            elif record_class == _CLASS_IN and is_answer and record_type == CNAME:
                response.answer.append(Record(name, CNAME, ttl, (tuple(buffer.decode_name().label),)))
            elif record_class == _CLASS_IN and not is_answer and record_type == SOA:
                names = tuple(buffer.decode_name().label), tuple(buffer.decode_name().label)
                response.authority = [Record(name, SOA, ttl, (*names, buffer.get(SOA_NUMBERS.size)))]
            else:
                buffer.get(length)
            if buffer.offset != end:
                raise MalformedMessage(f"record of type {record_type} states a length of {length} bytes")
    except (dnslib.buffer.BufferError, dnslib.DNSLabelError, struct.error, RecursionError) as error:
        raise MalformedMessage(f"{type(error).__name__}: {error}") from None
    return response


def is_response_to(packet: bytes, query: bytes) -> bool:
    """Return whether `packet` is a response with the id and the question of `query`. The letter case of the name may differ."""
    if len(packet) < HEADER.size or packet[:2] != query[:2] or not packet[2] & 0x80 or packet[4:6] != b"\0\1":
        return False
    end = _end_of_name(query)
    same_name = packet[HEADER.size : end].lower() == query[HEADER.size : end].lower()
    return same_name and packet[end : end + _UINT16_PAIR.size] == query[end : end + _UINT16_PAIR.size]


def extract_question(query: bytes) -> bytes:
    """Return the name in lower case, the type and the class of a valid query, as they are encoded."""
    end = _end_of_name(query)
    return query[HEADER.size : end].lower() + query[end : end + _UINT16_PAIR.size]


def _end_of_name(query: bytes) -> int:
    """Return the offset after the name in the question of a valid query."""
    offset = HEADER.size
    while offset < len(query) and query[offset]:
        offset += 1 + query[offset]
    return offset + 1


# --- Encoding --------------------------------------------------------------------------------------------------------


class _Writer:
    """Message that is being encoded. Without `compress` all names are written in full."""

    def __init__(self, compress: bool) -> None:
        self.buffer = bytearray(HEADER.size)
        self._compress = compress
        self._offsets: dict[Name, int] = {}
        self._question: Name | None = None
        """Name in the question. Most records repeat it."""

    def write_question(self, query: Query) -> None:
        self.write_name(query.name)
        self.buffer += _UINT16_PAIR.pack(query.type, query.question_class)
        if self._compress and query.name:
            self._question = query.name

    def write_name(self, name: Name, *, can_compress: bool = True) -> None:
        buffer = self.buffer
        offsets = self._offsets
        if self._compress:
            for start in range(len(name)):
                rest = name[start:]
                offset = offsets.get(rest)
                if offset is None:
                    if len(buffer) < _MAX_POINTER_OFFSET:
                        offsets[rest] = len(buffer)
                elif can_compress:
                    buffer += encode_pointer(offset)
                    return
                label = name[start]
                buffer.append(len(label))
                buffer += label
        else:
            for label in name:
                buffer.append(len(label))
                buffer += label
        buffer.append(0)

    def write_record(self, record: Record) -> None:
        buffer = self.buffer
        if record.name is self._question:
            buffer += _QUESTION_POINTER
        else:
            self.write_name(record.name)
        if len(record.data) == 1 and isinstance(content := record.data[0], bytes):
            buffer += encode_fields(record, len(content)) + content
            return
        buffer += encode_fields(record, 0)
        start = len(buffer)
        for part in record.data:
            if isinstance(part, bytes):
                buffer += part
            else:
                # RFC 2782 forbids compression of SRV targets.
                self.write_name(part, can_compress=record.type != SRV)
        buffer[start - 2 : start] = (len(buffer) - start).to_bytes(2)

    def forget_names(self) -> None:
        """Forget the names written so far, so that later names get no compression pointers to them."""
        self._offsets.clear()

    def write_records(self, records: Iterable[Record]) -> None:
        for record in records:
            self.write_record(record)


def encode_response(query: Query, response: Response, *, compress: bool = True) -> bytes:
    """Return the complete response to `query`."""
    writer = _Writer(compress)
    writer.write_question(query)
    if response.authority or query.type in (SOA, NS):
        # SOA and NS records must not point into the question: a cached response gets the letter case of each client there.
        writer.forget_names()
    writer.write_records(response.answer)
    writer.write_records(response.authority)
    writer.write_records(response.additional)
    extra = len(response.additional)
    if query.edns is not None:
        writer.buffer += encode_opt(query.edns, response.subnet_scoped)
        extra += 1
    flags = QR | query.flags & _COPIED_FLAGS | response.flags | response.rcode
    counts = (1, len(response.answer), len(response.authority), extra)
    HEADER.pack_into(writer.buffer, 0, query.id, flags, *counts)
    return bytes(writer.buffer)


def encode_head(query: Query, flags: int, *, answers: int, additional: int) -> bytes:
    """Return the header and the question of a response without an authority section. `flags` includes the response code."""
    header = HEADER.pack(query.id, QR | query.flags & _COPIED_FLAGS | flags, 1, answers, 0, additional)
    return header + encode_name(query.name) + _UINT16_PAIR.pack(query.type, query.question_class)


@functools.lru_cache(maxsize=MAX_CACHED_NAMES)
def encode_name(name: Name) -> bytes:
    """Encode all labels of `name`, without compression pointers."""
    return b"".join([len(label).to_bytes() + label for label in name]) + b"\0"


def encode_pointer(offset: int) -> bytes:
    """Encode a compressed name, which is a pointer to an earlier one."""
    return (_POINTER | offset).to_bytes(2)


def encode_fields(record: Record, data_size: int) -> bytes:
    """Encode the fixed fields of a record: type, class, TTL and data length."""
    return _RECORD_FIELDS.pack(record.type, _CLASS_IN, record.ttl, data_size)


def encode_opt(edns: Edns, scoped: bool) -> bytes:
    """Encode the OPT record of a response. `scoped` tells whether the records were selected for the client's subnet."""
    option = b""
    if edns.subnet:
        family = edns.subnet[:2]
        source = edns.subnet[2]
        data = family + bytes((source, source if scoped else 0)) + edns.subnet[4:]
        option = _UINT16_PAIR.pack(_CLIENT_SUBNET, len(data)) + data
    return b"\0" + _RECORD_FIELDS.pack(OPT, edns.size, 0, len(option)) + option


def encode_error(packet: bytes, rcode: int) -> bytes:
    """Return an error response to a packet that may be malformed.

    SERVFAIL repeats the question of a valid query, because resolvers discard it otherwise (RFC 5452, section 9.1). The other
    codes mean that the query was not understood, so they have only a header.
    """
    if rcode == SERVFAIL:
        with suppress(MalformedMessage):
            return encode_response(parse_query(packet), Response(rcode=rcode, answer=[], authority=[], additional=[]))
    flags = int.from_bytes(packet[2:4])
    return packet[:2] + (QR | flags & (OPCODE | RD) | rcode).to_bytes(2) + bytes(8)


def encode_truncated(query: Query, response: bytes) -> bytes:
    """Return a recursor's `response` without records and marked as truncated (TC), so that the client retries over TCP."""
    flags = int.from_bytes(response[2:4]) | TC
    return encode_response(query, Response(flags=flags, answer=[], authority=[], additional=[]))


def encode_query(query_id: int, name: Name, query_type: int, flags: int = RD) -> bytes:
    """Return a query to another server."""
    writer = _Writer(compress=False)
    writer.write_name(name)
    writer.buffer += _UINT16_PAIR.pack(query_type, _CLASS_IN)
    HEADER.pack_into(writer.buffer, 0, query_id, flags, 1, 0, 0, 0)
    return bytes(writer.buffer)
