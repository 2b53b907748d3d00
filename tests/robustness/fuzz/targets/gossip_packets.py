"""Gossip packets, and the messages of memberlist and Serf in them.

- The decoder reports invalid parts and raises nothing.
- The messages of a packet are not much larger than the packet may be after decompression.
- Invalid messages raise `MalformedMessage`.
- Encoding and decoding a message again returns the same message.
"""

import random
from typing import Final

from discovery.gossip import codec, serf_messages
from discovery.gossip.codec import MAX_DECOMPRESSED_PACKET_BYTES, MalformedMessage, add_crc, compress_message, make_compound
from discovery.gossip.messages import KINDS, Kind, WireStruct
from discovery.gossip.packets import PacketCodec
from discovery.gossip.security import Protection
from discovery.gossip.serf_messages import SerfKind
from tests.robustness.fuzz.target import Target
from tests.unit.gossip import vectors

_MESSAGE_TYPES: Final = {int(kind): struct_type for struct_type, kind in KINDS.items()}
_SERF_TYPES: Final[dict[int, type[WireStruct]]] = {
    SerfKind.LEAVE: serf_messages.LeaveIntent,
    SerfKind.JOIN: serf_messages.JoinIntent,
    SerfKind.PUSH_PULL: serf_messages.SerfState,
    SerfKind.USER_EVENT: serf_messages.UserEventMessage,
    SerfKind.QUERY: serf_messages.Query,
    SerfKind.QUERY_RESPONSE: serf_messages.QueryResponse,
    SerfKind.CONFLICT_RESPONSE: serf_messages.ConflictResponse,
    SerfKind.KEY_REQUEST: serf_messages.KeyRequest,
    SerfKind.KEY_RESPONSE: serf_messages.KeyResponse,
}


def _check(data: bytes) -> None:
    packet = PacketCodec(Protection(random.Random(0), None)).decode(data)
    assert sum(map(len, packet.messages)) <= max(len(data), MAX_DECOMPRESSED_PACKET_BYTES)
    for message in packet.messages:
        kinds, body = _MESSAGE_TYPES, message
        if message[0] == Kind.USER:
            kinds, body = _SERF_TYPES, message[1:]
        if body and body[0] in kinds:
            _check_message(body[1:], kinds[body[0]])


def _check_message(body: bytes, struct_type: type[WireStruct]) -> None:
    try:
        message = codec.unpack(body, struct_type)
    except MalformedMessage:
        return
    # The encoded forms are compared, because NaN does not equal itself.
    encoded = codec.pack(message)
    assert codec.pack(codec.unpack(encoded, struct_type)) == encoded
    if isinstance(message, serf_messages.ConflictResponse) or not hasattr(message, "meta"):
        return
    try:
        serf_messages.decode_tags(message.meta)
    except MalformedMessage:
        pass


def _make_bomb() -> bytes:
    """Return a packet of 64 KB whose compressed parts contain compressed parts, which have 28 MB together."""
    inner = compress_message(make_compound([compress_message(bytes(20_000))] * 100))
    return make_compound([inner] * 14)


TARGET = Target(
    _check,
    {name: value for name, value in vars(vectors).items() if isinstance(value, bytes) and name.isupper() and name != "KEY"}
    | {
        "compound with checksum": add_crc(make_compound([vectors.PING, vectors.ALIVE, vectors.SERF_JOIN])),
        "nested compression": compress_message(make_compound([compress_message(vectors.ALIVE), vectors.PING])),
        "nested decompression bomb": _make_bomb(),
        "query response": bytes((Kind.USER,)) + serf_messages.encode(serf_messages.QueryResponse(1, 2, "n2", payload=b"x")),
        "key response": bytes((Kind.USER,)) + serf_messages.encode(serf_messages.KeyResponse(True, "", ["a"], "a")),
        "serf state": bytes((Kind.USER,))
        + serf_messages.encode(
            serf_messages.SerfState(
                5, {"n1": 4}, ["n3"], 3, [None, serf_messages.EventsAt(2, [serf_messages.RecentEvent("deploy", b"1")])], 2
            )
        ),
    },
)
