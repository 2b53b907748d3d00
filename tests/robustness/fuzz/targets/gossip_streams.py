"""Gossip streams.

- The division of the stream into packets does not change the message.
- Invalid streams raise `StreamError`.
- Encoding and decoding a state again returns the same state.
"""

import random

from discovery.gossip.codec import compress_message, encode
from discovery.gossip.messages import Ack, ErrorResponse, NodeRecord, Ping
from discovery.gossip.security import Protection
from discovery.gossip.streams import PushPull, StreamError, StreamMessage, StreamParser, encode_push_pull
from tests.robustness.fuzz.target import Target, divide
from tests.unit.gossip import vectors


def _parse(pieces: list[bytes]) -> StreamMessage | str | None:
    """Return the message, the text of the error, or None if the stream is incomplete."""
    parser = StreamParser(Protection(random.Random(0), None))
    for piece in pieces:
        try:
            message = parser.feed(piece)
        except StreamError as error:
            return str(error)
        if message is not None:
            return message
    return None


def _check(data: bytes) -> None:
    stream, pieces = divide(data)
    message = _parse([stream])
    assert _parse(pieces) == message
    if isinstance(message, PushPull):
        assert _parse([encode_push_pull(message)]) == message
    elif isinstance(message, Ping | Ack | ErrorResponse):
        assert _parse([encode(message)]) == message


_STATE = PushPull(True, [NodeRecord("n1", b"\x7f\0\0\1", 8301, b"\xff\x80", 2, 0, b"\1\5\2\2\5\4")], b"state")

TARGET = Target(
    _check,
    {
        "captured state": b"\x40" + vectors.PUSH_PULL,
        "ping": b"\x01" + vectors.TCP_PING,
        "ack": b"\x05" + vectors.TCP_ACK,
        "error": b"\x00" + vectors.TCP_ERROR,
        "state": b"\x10" + encode_push_pull(_STATE),
        "compressed state": b"\x10" + compress_message(encode_push_pull(_STATE)),
    },
)
