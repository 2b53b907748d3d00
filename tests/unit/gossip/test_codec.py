"""Messages and packet layers, compared with captured packets and the rules of memberlist's msgpack dialect."""

import contextlib
import gc
import random
import weakref

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.gossip import codec, serf_messages
from discovery.gossip.codec import MalformedMessage, encode, make_compound, split_compound, unpack
from discovery.gossip.messages import (
    Ack,
    Alive,
    Compressed,
    Dead,
    ErrorResponse,
    IndirectPing,
    Message,
    Nack,
    Ping,
    Suspect,
    WireStruct,
)
from discovery.gossip.packets import PacketCodec
from discovery.gossip.security import Keyring, Protection
from discovery.gossip.serf_messages import (
    JoinIntent,
    LeaveIntent,
    Query,
    QueryResponse,
    RelayAddress,
    RelayHeader,
    SerfState,
    UserEventMessage,
    decode_tags,
    encode_tags,
)
from discovery.gossip.streams import PushPull, StreamError, StreamParser, encode_push_pull
from discovery.gossip.vivaldi import Coordinate, decode_payload, encode_payload

from . import vectors

RNG = random.Random(1)
VSN = bytes.fromhex("010502020505")


def loopback(last: int) -> bytes:
    return bytes((127, 0, 0, last))


def decode_packet(data: bytes, keyring: Keyring | None = None) -> list[bytes]:
    result = PacketCodec(Protection(RNG, keyring)).decode(data)
    assert result.errors == []
    return result.messages


@pytest.mark.parametrize(
    ("packet", "expected"),
    [
        (vectors.PING, Ping(2, "n2", loopback(71), 7946, "n1")),
        (vectors.ACK, Ack(1, encode_payload(Coordinate()))),
        (vectors.INDIRECT_PING, IndirectPing(11, loopback(73), 7946, "n3", True, loopback(72), 7946, "n2")),
        (vectors.NACK, Nack(13)),
        (vectors.DEAD, Dead(1, "n3", "n1")),
        (vectors.SUSPECT, Suspect(1, "fk", "n1")),
        (vectors.TCP_ACK, Ack(77, None)),
        (vectors.TCP_ERROR, ErrorResponse("Cannot decompress unknown algorithm 5")),
    ],
)
def test_captured_message_reencodes_to_same_bytes(packet: bytes, expected: Message) -> None:
    (message,) = decode_packet(packet)
    assert unpack(message[1:], type(expected)) == expected
    assert encode(expected) == message
    if packet[0] == 0x0C:
        assert codec.add_crc(message) == packet


@pytest.mark.parametrize(
    ("packet", "expected"),
    [
        (vectors.SERF_JOIN, JoinIntent(1, "n2")),
        (vectors.SERF_LEAVE, LeaveIntent(3, "n3", False)),
        (vectors.SERF_PRUNE, LeaveIntent(2, "n3", True)),
        (vectors.USER_EVENT, UserEventMessage(1, "deploy", b"payload-bytes-$1", True)),
        (
            vectors.QUERY,
            Query(1, 964405140, loopback(71), 7946, "n1", None, 1, 1, 1_000_000_000, "up", b"x"),
        ),
        (vectors.QUERY_ACK, QueryResponse(1, 964405140, "n1", 1, None)),
    ],
)
def test_captured_serf_message_reencodes_to_same_bytes(packet: bytes, expected: WireStruct) -> None:
    (message,) = decode_packet(packet)
    assert message[0] == 8
    assert unpack(message[2:], type(expected)) == expected
    assert serf_messages.encode(expected) == message[1:]
    if packet[0] == 0x0C:
        assert codec.add_crc(message) == packet


def test_relayed_message_contains_unchanged_response() -> None:
    header, inner = codec.unpack_leading(vectors.RELAYED_ACK[2:], RelayHeader)
    assert header == RelayHeader(RelayAddress(loopback(71), 7946), "n1")
    assert inner == vectors.QUERY_ACK[1:]


ALIVES = [
    (vectors.ALIVE, [("n3", 73, 1, {"role": "web", "dc": "east"})]),
    (vectors.TWO_ALIVES, [("n2", 72, 1, {"role": "web", "dc": "east"}), ("n1", 71, 1, {"role": "web", "dc": "east"})]),
    (vectors.REFUTATION, [("n1", 71, 2, {"role": "web"})]),
    (vectors.COMPRESSED, [("n2", 72, 1, {"role": "web", "dc": "east"}), ("n1", 71, 1, {"role": "web", "dc": "east"})]),
    (vectors.ENCRYPTED, [("n2", 72, 1, {"role": "web", "dc": "east"}), ("n1", 71, 1, {"role": "web", "dc": "east"})]),
]


@pytest.mark.parametrize(("packet", "expected"), ALIVES)
def test_captured_alive_messages_decode(packet: bytes, expected: list[tuple[str, int, int, dict[str, str]]]) -> None:
    messages = decode_packet(packet, Keyring([vectors.KEY]) if packet == vectors.ENCRYPTED else None)
    alive_messages = [unpack(message[1:], Alive) for message in messages]
    assert {(alive.node, alive.addr, alive.incarnation) for alive in alive_messages} == {
        (name, loopback(last), incarnation) for name, last, incarnation, _ in expected
    }
    assert [decode_tags(alive.meta) for alive in alive_messages] == [tags for *_, tags in expected]
    assert {alive.vsn for alive in alive_messages} == {VSN}
    assert [encode(alive) for alive in alive_messages] == messages


def test_captured_ping_of_suspect_includes_suspect_message() -> None:
    ping, suspect = decode_packet(vectors.PING_AND_SUSPECT)
    assert unpack(ping[1:], Ping) == Ping(9, "fk", loopback(72), 7946, "n2")
    assert unpack(suspect[1:], Suspect) == Suspect(1, "fk", "n2")
    assert codec.add_crc(make_compound([ping, suspect])) == vectors.PING_AND_SUSPECT


def test_captured_push_pull_reencodes_to_same_bytes() -> None:
    assert len(vectors.PUSH_PULL) == 700
    push_pull = StreamParser(Protection(RNG, keyring=None)).feed(vectors.PUSH_PULL)
    assert isinstance(push_pull, PushPull)
    (node,) = push_pull.nodes
    assert (push_pull.join, node.name, node.addr, node.incarnation, node.state) == (True, "n2", loopback(72), 1, 0)
    assert push_pull.user_state[0] == 2
    state = unpack(push_pull.user_state[1:], SerfState)
    assert state == SerfState(1, {"n2": 0}, [], 1, [None] * 512, 1)
    assert serf_messages.encode(state) == push_pull.user_state
    assert encode_push_pull(push_pull) == vectors.PUSH_PULL


def test_stream_parser_accepts_single_bytes() -> None:
    parser = StreamParser(Protection(RNG, keyring=None))
    results = [parser.feed(vectors.PUSH_PULL[index : index + 1]) for index in range(len(vectors.PUSH_PULL))]
    assert results[:-1] == [None] * 699
    assert results[-1] == StreamParser(Protection(RNG, keyring=None)).feed(vectors.PUSH_PULL)


def test_tcp_ping_with_unsorted_keys_decodes() -> None:
    assert StreamParser(Protection(RNG, keyring=None)).feed(vectors.TCP_PING) == Ping(77, "n1")


def test_captured_ack_contains_coordinate() -> None:
    ack = unpack(vectors.ACK[1:], Ack)
    assert ack.payload is not None
    assert decode_payload(ack.payload) == Coordinate()


# --- Msgpack dialect ---


def test_msgpack_bin_and_str8_types_decode() -> None:
    packed = msgpack.packb({"Node": "n" * 40, "Addr": b"\x7f\0\0\1", "Vsn": VSN, "Meta": b"\xff\xfe"}, use_bin_type=True)
    assert b"\xc4" in packed
    assert b"\xd9" in packed
    assert unpack(packed, Alive) == Alive(node="n" * 40, addr=b"\x7f\0\0\1", vsn=VSN, meta=b"\xff\xfe")


def test_decoder_ignores_unknown_fields_nil_and_trailing_bytes() -> None:
    packed = msgpack.packb({"SeqNo": None, "Node": "a", "Nonsense": [1, {"x": 2}]}) + b"rest"
    assert unpack(packed, Ping) == Ping(0, "a")


def test_positive_signed_integer_decodes() -> None:
    assert unpack(b"\x81\xa5SeqNo\xd2\x00\x00\x01\x00", Nack) == Nack(256)


@pytest.mark.parametrize(
    "plain",
    [
        {"SeqNo": -1}, {"SeqNo": 1 << 32}, {"SeqNo": "1"}, {"SeqNo": 1.0}, {"SeqNo": True}, {"Node": 5}, {"SourceAddr": 5},
        {"SourcePort": 65536}, {"Node": b"\xff"}, [], 5, None,
    ],
)  # fmt: skip
def test_invalid_field_value_is_malformed(plain: object) -> None:
    with pytest.raises(MalformedMessage):
        unpack(msgpack.packb(plain, use_bin_type=False), Ping)


@pytest.mark.parametrize("body", [b"", b"\x81", b"\xc1", b"\x81\x90\x01", b"\xdd\xff\xff\xff\xff", b"\x91" * 5000])
def test_invalid_msgpack_is_malformed(body: bytes) -> None:
    with pytest.raises(MalformedMessage):
        unpack(body, Ping)


def test_empty_source_fields_are_omitted() -> None:
    assert msgpack.unpackb(encode(Ping(1, "a"))[1:]) == {"SeqNo": 1, "Node": "a"}


# --- Compound messages, checksums and compression ---


@given(st.lists(st.binary(min_size=1, max_size=300), min_size=2, max_size=255))
def test_compound_message_round_trips(parts: list[bytes]) -> None:
    assert split_compound(make_compound(parts)[1:]) == (parts, 0)


def test_single_message_has_no_compound_header() -> None:
    assert make_compound([b"one"]) == b"one"


def test_truncated_compound_returns_complete_parts() -> None:
    packet = make_compound([encode(Nack(1)), encode(Nack(2)), encode(Nack(3))])
    result = PacketCodec(Protection(RNG, keyring=None)).decode(packet[:-1])
    assert result.messages == [encode(Nack(1)), encode(Nack(2))]
    assert result.errors == ["1 parts of a compound message are truncated"]
    with pytest.raises(MalformedMessage):
        split_compound(packet[1:6])


@pytest.mark.parametrize("bit", range(0, len(vectors.DEAD) * 8, 5))
def test_checksum_detects_flipped_bit(bit: int) -> None:
    corrupt = bytearray(vectors.DEAD)
    corrupt[bit // 8] ^= 1 << bit % 8
    result = PacketCodec(Protection(RNG, keyring=None)).decode(bytes(corrupt))
    assert bit < 8 or (result.messages == [] and len(result.errors) == 1)


def test_nested_compression_decodes_up_to_depth_limit() -> None:
    inner = codec.compress_message(make_compound([encode(Nack(1)), encode(Nack(2))]))
    assert decode_packet(make_compound([inner, encode(Nack(3))])) == [encode(Nack(1)), encode(Nack(2)), encode(Nack(3))]
    for _ in range(5):
        inner = codec.compress_message(inner)
    result = PacketCodec(Protection(RNG, keyring=None)).decode(inner)
    assert (result.messages, result.errors) == ([], ["more than 4 nested layers"])


def test_nested_compression_cannot_multiply_the_size_of_a_packet() -> None:
    """Each compressed part alone is within the limit. All of them would be 17 GB."""
    inner = codec.compress_message(make_compound([bytes(60_000)]))
    outer = codec.compress_message(make_compound([inner] * 100))
    result = PacketCodec(Protection(RNG, keyring=None)).decode(make_compound([outer] * 60))
    assert sum(map(len, result.messages)) <= 65_536
    assert result.errors


def test_messages_per_packet_are_limited() -> None:
    part = make_compound([b"\x0b\x80"] * 255)
    result = PacketCodec(Protection(RNG, keyring=None)).decode(make_compound([part] * 60))
    assert (len(result.messages), result.errors) == (512, ["packet has more than 512 messages"])


@pytest.mark.parametrize("container", [b"\x81\xa0", b"\x91"])
def test_struct_with_many_containers_is_refused(container: bytes) -> None:
    """Nested lists of 64 elements could contain millions of values."""
    value = container * 9 + b"\xc0"
    with pytest.raises(StreamError, match="more than 8 nested maps or lists"):
        StreamParser(Protection(RNG, keyring=None)).feed(b"\x06\x81\xa5Other" + value)


def test_unknown_compression_algorithm_is_reported() -> None:
    result = PacketCodec(Protection(RNG, keyring=None)).decode(encode(Compressed(5, b"x")))
    assert result.errors == ["Cannot decompress unknown algorithm 5"]


# --- Tags ---


def test_tags_round_trip_and_accept_old_formats() -> None:
    assert encode_tags({}) == b"\xff\x80"
    assert decode_tags(b"\xff\x80") == decode_tags(b"\xff\xc0") == decode_tags(b"") == {}
    assert decode_tags(b"database") == {"role": "database"}
    assert decode_tags(encode_tags({"role": "ü", "": "x"})) == {"role": "ü", "": "x"}


def test_tags_above_512_bytes_are_rejected() -> None:
    fitting = {"k": "x" * (512 - 1 - 1 - 2 - 3)}
    assert len(encode_tags(fitting)) == 512
    with pytest.raises(serf_messages.TagsTooLarge):
        encode_tags({"k": fitting["k"] + "x"})


@pytest.mark.parametrize("meta", [b"\xff", b"\xff\x91\x01", b"\xff\x81\x01\xa1a", b"\xff\xc1"])
def test_invalid_tags_are_malformed(meta: bytes) -> None:
    with pytest.raises(MalformedMessage):
        decode_tags(meta)


@pytest.mark.parametrize("data", [encode(Compressed(5, bytes(1000))), encode(Compressed(0, bytes(9000))), b"\x06\x83"])
def test_failed_or_unfinished_stream_is_released_without_garbage_collection(data: bytes) -> None:
    """Otherwise the data of many rejected streams would fill the memory."""
    parser = StreamParser(Protection(RNG, keyring=None))
    with contextlib.suppress(StreamError):
        parser.feed(data)
    parser.close()
    reference = weakref.ref(parser)
    gc.disable()
    try:
        del parser
        assert reference() is None
    finally:
        gc.enable()
