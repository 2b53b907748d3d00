"""Tests of times in Go's formats. The bytes are those of a message of Consul 1.8.7."""

import pytest

from discovery.syntax.timestamp import Timestamp
from discovery.wire import go_msgpack

TEXT = "2026-12-17T13:35:38.218378995Z"
BINARY = bytes.fromhex("010000000ee2b5dc2a0d0432f30000")


def test_formats_describe_the_same_time() -> None:
    assert str(Timestamp.parse(TEXT)) == TEXT
    assert Timestamp.from_go(Timestamp.parse(TEXT).to_go()) == Timestamp.parse(TEXT)
    assert str(Timestamp.from_go(BINARY)) == TEXT


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("2026-12-17T13:00:00+01:00", "2026-12-17T12:00:00Z"),
        ("2026-12-17T12:00:00.500Z", "2026-12-17T12:00:00.5Z"),
        ("0001-01-01T00:00:00Z", "0001-01-01T00:00:00Z"),
    ],
)
def test_text_is_normalized(text: str, shown: str) -> None:
    assert str(Timestamp.parse(text)) == shown


@pytest.mark.parametrize("text", ["", "soon", "2026-12-17", "2026-12-17T12:00:00"])
def test_other_text_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"."):
        Timestamp.parse(text)


def test_rpc_uses_the_binary_format() -> None:
    encoded = go_msgpack.encode(Timestamp.parse(TEXT))
    assert go_msgpack.decode(encoded, Timestamp) == Timestamp.parse(TEXT)
    assert go_msgpack.unpack(go_msgpack.encode(Timestamp(0))) == bytes([1, *[0] * 12, 255, 255])
    with pytest.raises(go_msgpack.DecodeError, match="invalid time"):
        go_msgpack.decode(go_msgpack.encode(b"x"), Timestamp)


@pytest.mark.parametrize(
    ("time", "shown"),
    [
        (Timestamp.parse("9999-12-31T23:59:59Z"), "2554-07-21T23:34:33.709551615Z"),
        (Timestamp.parse("1000-01-01T00:00:00Z"), "1677-09-21T00:12:43.145224192Z"),
        (Timestamp.from_go(b"\1\x7f" + bytes(13)), "2554-07-21T23:34:33.709551615Z"),
    ],
    ids=["no expiry", "early", "binary"],
)
def test_distant_time_becomes_the_nearest_that_can_be_stored(time: Timestamp, shown: str) -> None:
    assert str(Timestamp(go_msgpack.decode(go_msgpack.encode(int(time)), int))) == shown
