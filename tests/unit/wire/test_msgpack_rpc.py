"""Tests of RPC messages: captured headers, and streams that are split at any position."""

import tracemalloc
from contextlib import suppress

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.wire import go_msgpack, msgpack_rpc
from discovery.wire.msgpack_rpc import Message, MessageParser
from tests.unit.wire import vectors as v

STREAM = v.R1_HEADER + v.R1_BODY + v.R2_HEADER + v.R2_BODY + v.R3_HEADER + v.R3_BODY
MESSAGES = [Message(v.R1_HEADER, v.R1_BODY), Message(v.R2_HEADER, v.R2_BODY), Message(v.R3_HEADER, v.R3_BODY)]
LIMIT = 4096


@pytest.mark.parametrize(
    ("header", "seq", "method"),
    [
        (v.R1_HEADER, 1, "Catalog.NodeServiceList"),
        (v.R2_HEADER, 3, "Catalog.Register"),
        (v.R3_HEADER, 0x13, "KVS.Apply"),
    ],
)
def test_captured_request_headers_are_decoded_and_encoded(header: bytes, seq: int, method: str) -> None:
    assert msgpack_rpc.read_request_header(header) == msgpack_rpc.RequestHeader(seq, method)
    assert msgpack_rpc.encode_request(seq, method, b"body") == header + b"body"


@pytest.mark.parametrize(
    ("header", "seq", "method"),
    [
        (v.R1_REPLY_HEADER, 1, "Catalog.NodeServiceList"),
        (v.R2_REPLY_HEADER, 3, "Catalog.Register"),
        (v.R3_REPLY_HEADER, 0x13, "KVS.Apply"),
    ],
)
def test_captured_reply_headers_are_decoded_and_encoded(header: bytes, seq: int, method: str) -> None:
    assert msgpack_rpc.read_reply_header(header) == msgpack_rpc.ReplyHeader("", seq, method)
    assert msgpack_rpc.encode_reply(seq, method, b"body") == header + b"body"


@given(st.integers(0, (1 << 64) - 1), st.text(max_size=80))
def test_fast_path_encodes_headers_like_go_msgpack(seq: int, method: str) -> None:
    request, reply = msgpack_rpc.RequestHeader(seq, method), msgpack_rpc.ReplyHeader("", seq, method)
    assert msgpack_rpc.encode_request(seq, method, b"body") == go_msgpack.encode(request) + b"body"
    assert msgpack_rpc.encode_reply(seq, method, b"body") == go_msgpack.encode(reply) + b"body"
    assert msgpack_rpc.read_request_header(go_msgpack.encode(request)) == request
    assert msgpack_rpc.read_reply_header(go_msgpack.encode(reply)) == reply


def test_headers_with_other_valid_encodings_are_decoded() -> None:
    unsorted = msgpack.packb({"ServiceMethod": "KVS.Apply", "Seq": 5, "More": 1})
    assert msgpack_rpc.read_request_header(unsorted) == msgpack_rpc.RequestHeader(5, "KVS.Apply")
    wide = b"\x82\xa3Seq\xd3" + (5).to_bytes(8, "big") + b"\xadServiceMethod\xd9\x09KVS.Apply"
    assert msgpack_rpc.read_request_header(wide) == msgpack_rpc.RequestHeader(5, "KVS.Apply")


@given(
    st.binary(max_size=40),
    st.sampled_from([b"", b"\x82\xa3Seq", b"\x82\xa3Seq\x05\xadServiceMethod", b"\x83\xa5Error\xa0\xa3Seq\xcd"]),
)
def test_invalid_headers_raise_only_decode_errors(data: bytes, prefix: bytes) -> None:
    for read in (msgpack_rpc.read_request_header, msgpack_rpc.read_reply_header):
        with suppress(go_msgpack.DecodeError):
            header = read(prefix + data)
            assert isinstance(header.service_method, str)


def test_negative_sequence_number_is_refused() -> None:
    """It could not be encoded in the reply."""
    with pytest.raises(go_msgpack.DecodeError, match="negative"):
        msgpack_rpc.read_request_header(go_msgpack.encode(msgpack_rpc.RequestHeader(-1, "Status.Ping")))


def test_error_reply_has_empty_body() -> None:
    (message,) = MessageParser(LIMIT).feed(msgpack_rpc.encode_error_reply(7, "KVS.Apply", "Must provide key"))
    assert msgpack_rpc.read_reply_header(message.header) == msgpack_rpc.ReplyHeader("Must provide key", 7, "KVS.Apply")
    assert message.body == b"\x80"


@pytest.mark.parametrize("position", range(len(STREAM)))
def test_stream_may_be_split_at_any_position(position: int) -> None:
    parser = MessageParser(LIMIT)
    assert parser.feed(STREAM[:position]) + parser.feed(STREAM[position:]) == MESSAGES
    assert not parser.partial_bytes


@given(st.lists(st.integers(1, 60), min_size=1))
def test_stream_may_arrive_in_chunks_of_any_size(chunk_sizes: list[int]) -> None:
    parser, messages, position = MessageParser(LIMIT), [], 0
    for chunk_size in chunk_sizes:
        messages += parser.feed(STREAM[position : position + chunk_size])
        position += chunk_size
    messages += parser.feed(STREAM[position:])
    assert messages == MESSAGES


def test_body_may_be_nil() -> None:
    assert MessageParser(LIMIT).feed(v.R1_HEADER + b"\xc0") == [Message(v.R1_HEADER, b"\xc0")]


def test_parser_reports_partial_message() -> None:
    parser = MessageParser(LIMIT)
    parser.feed(v.R1_HEADER)
    assert parser.partial_bytes


def test_parser_counts_the_copy_of_an_incomplete_value() -> None:
    parser = MessageParser(4 << 20)
    parser.feed(v.R1_HEADER + b"\xc6\x00\x20\x00\x00" + bytes(1 << 20))
    assert 3 << 20 <= parser.occupied_bytes < 3.1 * (1 << 20)
    parser.clear()
    assert not parser.occupied_bytes


def test_large_messages_arrive_in_many_chunks() -> None:
    body = msgpack.packb({"Value": bytes(range(256)) * 8192}, use_bin_type=False)
    stream = (v.R3_HEADER + body) * 2
    parser, messages = MessageParser(4 << 20), []
    for start in range(0, len(stream), 10_007):
        messages += parser.feed(stream[start : start + 10_007])
    assert messages == [Message(v.R3_HEADER, body)] * 2


@pytest.mark.parametrize("data", [b"\xc1", b"\x80\xc1", b"\x81\xa1a\xc1"])
def test_invalid_messagepack_is_refused(data: bytes) -> None:
    with pytest.raises(msgpack_rpc.MalformedStream):
        MessageParser(LIMIT).feed(data)


def test_message_over_limit_is_refused_before_its_end() -> None:
    parser = MessageParser(LIMIT)
    parser.feed(v.R3_HEADER + b"\xdb\x00\x10\x00\x00")
    with pytest.raises(msgpack_rpc.MalformedStream, match="exceeds 4096 bytes"):
        parser.feed(bytes(LIMIT))


@pytest.mark.parametrize(
    "header", [b"\xdd\xff\xff\xff\xff", b"\xdf\xff\xff\xff\xff", b"\xdb\xff\xff\xff\xff", b"\xc6\xff\xff\xff\xff"]
)
def test_large_length_in_header_allocates_no_memory(header: bytes) -> None:
    parser = MessageParser(8 << 20)
    tracemalloc.start()
    try:
        parser.feed(v.R1_HEADER + header)
        parser.feed(b"\xdd\xff\xff\xff\xff" * 500 if header[0] == 0xDD else bytes(1000))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 1 << 20


@given(st.lists(st.binary(max_size=100), max_size=10))
def test_random_bytes_are_split_or_refused(chunks: list[bytes]) -> None:
    parser = MessageParser(LIMIT)
    try:
        messages = [message for chunk in chunks for message in parser.feed(chunk)]
    except msgpack_rpc.MalformedStream:
        return
    stream = b"".join(chunks)
    assert stream.startswith(b"".join(message.header + message.body for message in messages))
