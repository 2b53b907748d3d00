"""Decoding and encoding of all traffic that was captured in real pools.

`captures/serf.hex`: four serf 0.9.4 agents (one without compression) that join, send events, send queries with filters and
relays, change tags, leave, are killed and are forced to leave. `captures/consul.hex`: an encrypted pool of a Consul 1.8.7
server and two clients, with an event, a new key, a leave and a failure. Each line is a datagram (`udp`) or one direction of a
stream (`tcp`).
"""

import random
from collections import Counter
from pathlib import Path

import pytest

from discovery.gossip import serf_messages
from discovery.gossip.codec import encode, pack, unpack, unpack_leading, unpack_value
from discovery.gossip.messages import KINDS, Ack, ErrorResponse, Kind, NodeRecord, Ping, WireStruct
from discovery.gossip.packets import PacketCodec
from discovery.gossip.security import Keyring, Protection
from discovery.gossip.serf_messages import (
    ConflictResponse,
    JoinIntent,
    KeyRequest,
    KeyResponse,
    LeaveIntent,
    Query,
    QueryResponse,
    RelayHeader,
    SerfKind,
    SerfState,
    UserEventMessage,
    decode_tags,
    encode_relayed,
    encode_tags,
)
from discovery.gossip.streams import PushPull, StreamParser, encode_push_pull
from discovery.gossip.vivaldi import decode_payload, encode_payload

STRUCT_TYPES: dict[int, type[WireStruct]] = {kind: struct_type for struct_type, kind in KINDS.items()}
SERF_STRUCT_TYPES: dict[int, type[WireStruct]] = {
    SerfKind.LEAVE: LeaveIntent,
    SerfKind.JOIN: JoinIntent,
    SerfKind.PUSH_PULL: SerfState,
    SerfKind.USER_EVENT: UserEventMessage,
    SerfKind.QUERY: Query,
    SerfKind.QUERY_RESPONSE: QueryResponse,
    SerfKind.CONFLICT_RESPONSE: ConflictResponse,
    SerfKind.KEY_REQUEST: KeyRequest,
    SerfKind.KEY_RESPONSE: KeyResponse,
}
MAX_ITEMS = 1 << 20

POOLS = {"serf": None, "consul": Keyring([bytes(range(32))])}


def lines(pool: str, kind: str) -> list[bytes]:
    text = (Path(__file__).parent / "captures" / f"{pool}.hex").read_text()
    pairs = [line.split() for line in text.splitlines()]
    return [bytes.fromhex(data) for what, data in pairs if what == kind]


def protection(pool: str, **changes: bool) -> Protection:
    return Protection(random.Random(1), POOLS[pool], **changes)


def decode_struct(packed: bytes, struct_type: type[WireStruct]) -> WireStruct:
    """Decode a struct. Check that it encodes to the same map header_again, in any order."""
    value = unpack(packed, struct_type, MAX_ITEMS)
    assert unpack_value(pack(value), MAX_ITEMS) == unpack_value(packed, MAX_ITEMS)
    return value


def check_message(message: bytes) -> str:
    """Check that a message encodes to the same content header_again. Return its type."""
    kind, body = message[0], message[1:]
    if kind == Kind.USER:
        return check_serf_message(body)
    value = decode_struct(body, STRUCT_TYPES[kind])
    assert encode(value)[0] == kind
    if isinstance(value, Ack) and value.payload:
        assert unpack_value(encode_payload(decode_payload(value.payload))[1:]) == unpack_value(value.payload[1:])
    if hasattr(value, "meta"):
        assert unpack_value(encode_tags(decode_tags(value.meta))[1:]) == unpack_value(value.meta[1:])
    return Kind(kind).name


def check_serf_message(message: bytes) -> str:
    kind, body = message[0], message[1:]
    if kind == SerfKind.RELAY:
        header, inner = unpack_leading(body, RelayHeader)
        check_serf_message(inner)
        header_again, inner_again = unpack_leading(encode_relayed(header, inner)[1:], RelayHeader)
        assert (header_again, inner_again) == (header, inner)
        return SerfKind(kind).name
    value = decode_struct(body, SERF_STRUCT_TYPES[kind])
    assert serf_messages.encode(value)[0] == kind
    payload = getattr(value, "payload", None)
    if isinstance(value, Query | QueryResponse) and payload and payload[0] in (SerfKind.KEY_REQUEST, SerfKind.KEY_RESPONSE):
        check_serf_message(payload)
    return SerfKind(kind).name


@pytest.mark.parametrize("pool", POOLS)
def test_captured_packets_decode_and_reencode(pool: str) -> None:
    codec = PacketCodec(protection(pool))
    codecs = [PacketCodec(protection(pool, compress=compress)) for compress in (False, True)]
    found: Counter[str] = Counter()
    for packet in lines(pool, "udp"):
        decoded = codec.decode(packet)
        assert decoded.errors == []
        found.update(map(check_message, decoded.messages))
        for other_codec in codecs:
            for crc in (False, True):
                assert other_codec.decode(other_codec.encode(decoded.messages, crc=crc)) == decoded
    expected = {"PING", "ACK", "SUSPECT", "ALIVE", "DEAD", "JOIN", "LEAVE", "USER_EVENT", "QUERY", "QUERY_RESPONSE"}
    assert expected <= found.keys()
    if pool == "serf":
        assert {"INDIRECT_PING", "RELAY"} <= found.keys()


@pytest.mark.parametrize("pool", POOLS)
def test_captured_streams_decode_and_reencode(pool: str) -> None:
    push_pulls = 0
    for stream in lines(pool, "tcp"):
        message = StreamParser(protection(pool)).feed(stream)
        if isinstance(message, Ping | Ack | ErrorResponse):
            assert StreamParser(protection(pool)).feed(protection(pool).encode_stream(encode(message))) == message
            continue
        assert isinstance(message, PushPull)
        push_pulls += 1
        for node in message.nodes:
            assert unpack(pack(node), NodeRecord) == node
        check_serf_message(message.user_state)
        for compress in (False, True):
            sealed = protection(pool, compress=compress).encode_stream(encode_push_pull(message))
            assert StreamParser(protection(pool)).feed(sealed) == message
    assert push_pulls >= 4
