"""The HTTP/2 codec against `h2` and `hpack`, and with hostile input."""

from contextlib import suppress

import hpack
import pytest
from h2.connection import H2Connection
from h2.events import DataReceived, StreamEnded
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.wire.http2 import frames
from discovery.wire.http2.frames import ErrorCode, Http2Error, encode_frame
from discovery.wire.http2.headers import HeaderDecoder, decode_string, encode_header
from discovery.wire.http2.receiver import _REFILL_BYTES, Receiver
from discovery.wire.http2.sender import Sender, Stream

HEADERS = [(":method", "POST"), (":scheme", "http"), (":path", "/"), (":authority", "test")]
HANDSHAKE = frames.PREFACE + encode_frame(frames.SETTINGS, 0, 0)
REPEATS = 400


class RepeatingStream:
    def __init__(self, sender: Sender, stream: Stream) -> None:
        self._sender, self._stream = sender, stream

    def data_received(self, data: bytes, is_last: bool) -> None:
        if data:
            self._sender.send_data(self._stream, data * REPEATS)
        if is_last:
            self._sender.send_trailers(self._stream, encode_header(b"result", b"ok"))

    def notify_writable(self) -> None: ...

    def stream_closed(self) -> None: ...


class Server:
    def __init__(self) -> None:
        self.sender = Sender()
        self.receiver: Receiver[object] = Receiver(self.sender, HeaderDecoder(dict))

    def stream_opened(self, stream: Stream, request: object, timeout: bytes) -> None:
        stream.listener = RepeatingStream(self.sender, stream)
        self.sender.send_headers(stream, encode_header(b":status", b"200"))

    def ping_received(self, payload: bytes) -> None: ...

    def exchange(self, data: bytes, step: int = 2**20) -> bytes:
        for start in range(0, len(data), step):
            has_more = self.receiver.receive(data[start : start + step], self)
            while has_more:
                has_more = self.receiver.receive(b"", self)
        return self.sender.take_output()


@settings(max_examples=40, deadline=None)
@given(
    bodies=st.lists(st.binary(min_size=30, max_size=300), min_size=1, max_size=6),
    windows=st.lists(st.integers(0, 100_000), min_size=1, max_size=3),
    padding=st.none() | st.integers(0, 255),
    step=st.integers(1, 500),
)
def test_responses_respect_changing_windows(bodies: list[bytes], windows: list[int], padding: int | None, step: int) -> None:
    server, client = Server(), H2Connection()
    client.initiate_connection()
    client.receive_data(server.exchange(client.data_to_send(), step))
    requests = {2 * index + 1: body for index, body in enumerate(bodies)}
    for stream_id, body in requests.items():
        client.send_headers(stream_id, HEADERS, priority_weight=padding or None)
        client.send_data(stream_id, body, end_stream=True, pad_length=padding)
    responses = dict.fromkeys(requests, b"")
    unfinished = set(requests)
    for round_number in range(100):
        if round_number < len(windows):
            client.update_settings({frames.INITIAL_WINDOW_SIZE: windows[round_number], frames.HEADER_TABLE_SIZE: 100})
        for event in client.receive_data(server.exchange(client.data_to_send(), step)):
            if isinstance(event, DataReceived):
                responses[event.stream_id] += event.data
                client.increment_flow_control_window(len(event.data))
            elif isinstance(event, StreamEnded):
                unfinished.remove(event.stream_id)
        for stream_id in unfinished:
            client.increment_flow_control_window(9000, stream_id)
    assert responses == {stream_id: body * REPEATS for stream_id, body in requests.items()}
    assert (unfinished, server.sender.streams, server.sender.unsent_bytes) == (set(), {}, 0)


NAMES = st.sampled_from([b":path", b"token", b"grpc-timeout"])
VALUES = st.sampled_from(
    [b"", b"1S", b"4998123u", b"grpc-timeout", b"\x0cgrpc-timeout\x01a", b"\x0cgrpc-timeout\x01b", b"9" * 200]
)


@settings(max_examples=150, deadline=None)
@given(st.lists(st.dictionaries(NAMES, VALUES) | st.sampled_from([0, 100, 4096]), max_size=25), st.booleans())
def test_cache_never_changes_the_meaning_of_headers(steps: list[dict[bytes, bytes] | int], huffman: bool) -> None:
    encoder = hpack.Encoder()
    encoder.header_table_size = 0
    decoder = HeaderDecoder[dict[bytes, bytes]](dict)
    for step in steps * 2:
        if isinstance(step, dict):
            block = encoder.encode(step.items(), huffman=huffman)
            headers, timeout = decoder.look_up(block) or decoder.decode(block)
            assert {**headers, **({b"grpc-timeout": decode_string(timeout)} if timeout else {})} == step
        elif step != encoder.header_table_size:
            encoder.header_table_size = step


@pytest.mark.parametrize("huffman", [False, True])
def test_blocks_that_differ_in_the_timeout_are_cached(huffman: bool) -> None:
    encoder = hpack.Encoder()
    encoder.header_table_size = 0
    decoder = HeaderDecoder[dict[bytes, bytes]](dict)
    *first, last = [encoder.encode([*HEADERS, ("grpc-timeout", text), ("token", "t")], huffman) for text in ("1S", "2S", "4998u")]
    for block in first:
        decoder.decode(block)
    cached = decoder.look_up(last)
    assert cached is not None
    assert (cached[0][b"token"], decode_string(cached[1])) == (b"t", b"4998u")


def test_block_that_uses_the_table_is_cached_until_the_table_changes() -> None:
    encoder, decoder = hpack.Encoder(), HeaderDecoder[dict[bytes, bytes]](dict)
    decoder.decode(encoder.encode([("token", "a")]))
    decoder.decode(block := encoder.encode([("token", "a")]))
    assert decoder.look_up(block) == ({b"token": b"a"}, b"")
    decoder.decode(encoder.encode([("token", "b")]))
    assert decoder.look_up(block) is None


FRAMES = st.builds(encode_frame, st.integers(0, 10), st.integers(0, 63), st.integers(0, 3), st.binary(max_size=12))


@settings(max_examples=300, deadline=None)
@given(st.lists(FRAMES, max_size=4))
def test_arbitrary_frames_cause_only_protocol_errors(arbitrary: list[bytes]) -> None:
    with suppress(Http2Error):
        Server().exchange(HANDSHAKE + encode_frame(frames.HEADERS, frames.END_HEADERS, 1, b"\x83") + b"".join(arbitrary))


UNFINISHED = encode_frame(frames.HEADERS, 0, 1)
BOMB = hpack.Encoder().encode([("name", "x" * 4000)] * 100, huffman=False)
FAULTS = {
    "empty continuations": (UNFINISHED + encode_frame(frames.CONTINUATION, 0, 1) * 100, ErrorCode.ENHANCE_YOUR_CALM),
    "large continuations": (UNFINISHED + encode_frame(frames.CONTINUATION, 0, 1, bytes(16000)) * 3, ErrorCode.ENHANCE_YOUR_CALM),
    "interrupted headers": (UNFINISHED + encode_frame(frames.DATA, 0, 1), ErrorCode.PROTOCOL_ERROR),
    "header bomb": (encode_frame(frames.HEADERS, frames.END_HEADERS, 1, BOMB), ErrorCode.ENHANCE_YOUR_CALM),
    "endless integer": (encode_frame(frames.HEADERS, frames.END_HEADERS, 1, b"\xff" * 999), ErrorCode.COMPRESSION_ERROR),
    "large frame": (encode_frame(frames.DATA, 0, 1, bytes(16385)), ErrorCode.FRAME_SIZE_ERROR),
    "large window": (encode_frame(frames.WINDOW_UPDATE, 0, 0, b"\x7f\xff\xff\xff"), ErrorCode.FLOW_CONTROL_ERROR),
    "idle stream": (encode_frame(frames.DATA, 0, 1), ErrorCode.PROTOCOL_ERROR),
}


@pytest.mark.parametrize("name", FAULTS)
def test_fault_ends_the_connection(name: str) -> None:
    data, code = FAULTS[name]
    with pytest.raises(Http2Error) as raised:
        Server().exchange(HANDSHAKE + data)
    assert raised.value.code == code


def encode_request(stream_id: int) -> bytes:
    headers = encode_frame(frames.HEADERS, frames.END_HEADERS, stream_id, b"\x83")
    return headers + encode_frame(frames.DATA, frames.END_STREAM, stream_id, b"body")


@pytest.mark.parametrize("pending", [b"", b"\0", encode_frame(frames.HEADERS, 0, 5)])
def test_short_path_accepts_only_what_the_parser_treats_the_same(pending: bytes) -> None:
    request = encode_request(5)
    inputs = [(int.from_bytes(request) ^ 1 << bit).to_bytes(len(request)) for bit in range(8 * len(request))]
    inputs += [(request * 2)[:size] for size in range(2 * len(request) + 1)]
    inputs += map(encode_request, (0, 1, 3, 4, 2**31 + 5))
    accepted = []
    for data in inputs:
        short, general = Server(), Server()
        for server in (short, general):
            server.exchange(HANDSHAKE + encode_request(3) + pending)
        if short.receiver.receive_single_request(data, short):
            assert short.sender.take_output() == general.exchange(data)
            accepted.append(data)
    assert (request in accepted) == (not pending)


def test_short_path_leaves_the_refill_of_the_window_to_the_parser() -> None:
    server = Server()
    server.exchange(HANDSHAKE + encode_request(1))
    server.receiver._used_window = _REFILL_BYTES
    assert not server.receiver.receive_single_request(encode_request(3), server)
