"""LZW compression: round trips, captured streams and corrupt streams."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.gossip.codec import MalformedMessage, decompress_message, unpack
from discovery.gossip.lzw import compress
from discovery.gossip.messages import Compressed

from . import vectors

LIMIT = 1 << 20


def add_clear_code(stream: bytes) -> bytes:
    """Return the stream as newer Go encoders write it, with a clear code at the start."""
    return ((int.from_bytes(stream, "little") << 9) | 256).to_bytes(len(stream) + 2, "little")


def random_data(size: int) -> bytes:
    return random.Random(size).randbytes(size)


SAMPLES = {
    "nothing": b"",
    "one": b"x",
    "255 different": bytes(range(255)),
    "one byte often": b"a" * 4096,
    "4 K random data": random_data(4096),
    "40 K random data": random_data(40_000),
    "100 K random data": random_data(100_000),
    "100 K words": b" ".join(random.Random(1).choices([b"alive", b"suspect", b"dead", b"left"], k=18_000)),
}


@pytest.mark.parametrize("data", SAMPLES.values(), ids=SAMPLES)
def test_lzw_round_trips_with_and_without_clear_code(data: bytes) -> None:
    stream = compress(data)
    assert decompress_message(Compressed(0, stream), LIMIT) == data
    assert decompress_message(Compressed(0, add_clear_code(stream)), LIMIT) == data


@pytest.mark.parametrize("size", [*range(250, 264), *range(3830, 3845), *range(7670, 7690)])
def test_lzw_round_trips_near_code_width_changes(size: int) -> None:
    """Random data needs about one code per byte, so these streams end near 512 and 4096 codes."""
    data = bytes(range(256)) * 40
    data = bytes(byte ^ (index // 256 * 7 & 0xFF) for index, byte in enumerate(data))[:size]
    assert decompress_message(Compressed(0, compress(data)), LIMIT) == data


@settings(max_examples=60)
@given(st.binary(max_size=2000), st.integers(1, 8))
def test_lzw_round_trips_any_data(data: bytes, times: int) -> None:
    assert decompress_message(Compressed(0, compress(data * times)), LIMIT) == data * times


def test_captured_lzw_stream_recompresses_to_same_bytes() -> None:
    packed = unpack(vectors.COMPRESSED[6:], Compressed)
    assert len(packed.buf) == 141
    plain = decompress_message(Compressed(0, packed.buf), LIMIT)
    assert len(plain) == 160
    assert compress(plain) == packed.buf


def test_lzw_decompression_stops_at_size_limit() -> None:
    bomb = compress(bytes(200_000))
    assert len(bomb) < 1000
    assert len(decompress_message(Compressed(0, bomb), 200_000)) == 200_000
    with pytest.raises(MalformedMessage, match="exceeds 199999 bytes"):
        decompress_message(Compressed(0, bomb), 199_999)


@settings(max_examples=300)
@given(st.binary(max_size=400))
def test_lzw_decompression_of_random_data_terminates(data: bytes) -> None:
    try:
        assert len(decompress_message(Compressed(0, data), 10_000)) <= 10_000
    except MalformedMessage:
        pass


def test_lzw_stream_without_end_code_is_corrupt() -> None:
    with pytest.raises(MalformedMessage, match="has no end code"):
        decompress_message(Compressed(0, compress(b"cut off")[:-2]), LIMIT)
