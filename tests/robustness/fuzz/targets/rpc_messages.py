"""RPC messages: the stream of headers and bodies, and the requests and replies of all methods.

- The division of the stream into packets does not change the messages.
- Invalid data raises `MalformedStream` or `DecodeError`.
- The fast and the general decoder return the same value, if both accept the data. The general one rejects maps as keys, even in
  unknown fields.
- Encoding and decoding a value again returns the same value.
"""

from functools import cache
from typing import Any, Final

import msgspec

from discovery.wire import go_msgpack
from discovery.wire.msgpack_rpc import (
    MalformedStream,
    Message,
    MessageParser,
    encode_error_reply,
    encode_reply,
    encode_request,
    find_object_end,
    read_reply_header,
    read_request_header,
)
from tests.framework.schema import METHODS
from tests.robustness.fuzz.target import Target, divide
from tests.unit.wire import vectors

_MAX_MESSAGE: Final = 2048
_make_general_decoder: Final = cache(go_msgpack.make_fallback_decoder)


def _parse(pieces: list[bytes]) -> tuple[list[Message], bool]:
    """Return the messages, and whether the stream is valid."""
    parser, messages = MessageParser(_MAX_MESSAGE), []
    try:
        for piece in pieces:
            messages += parser.feed(piece)
    except MalformedStream:
        return messages, False
    return messages, True


def _check(data: bytes) -> None:
    stream, pieces = divide(data)
    messages, valid = _parse(pieces)
    whole, whole_valid = _parse([stream])
    if valid and whole_valid:
        assert messages == whole
    # An invalid object hides the valid ones before it in the same packet.
    assert messages[: len(whole)] == whole
    for message in messages:
        assert find_object_end(message.header) == len(message.header)
        assert find_object_end(bytes(message.body)) == len(message.body)
        _check_message(message)


def _check_message(message: Message) -> None:
    try:
        method = read_request_header(message.header).service_method
        assert method == read_reply_header(message.header).service_method
    except go_msgpack.DecodeError:
        return
    if method in METHODS:
        _check_body(bytes(message.body), METHODS[method].request_type)
        _check_body(bytes(message.body), METHODS[method].reply_type)


def _check_body(body: bytes, value_type: Any) -> None:
    try:
        value = go_msgpack.decode(body, value_type)
    except go_msgpack.DecodeError:
        return
    encoded = go_msgpack.encode(value)
    assert go_msgpack.encode(go_msgpack.decode(encoded, value_type)) == encoded
    assert b"".join(go_msgpack.encode_in_chunks(value)) == encoded
    try:
        same = _make_general_decoder(value_type)(body)
    except go_msgpack.DecodeError:
        return
    assert go_msgpack.encode(same) == encoded


def _examples() -> dict[str, bytes]:
    examples = {
        "captured 1": b"\x20" + vectors.R1_HEADER + vectors.R1_BODY,
        "captured 2": b"\x20" + vectors.R2_HEADER + vectors.R2_BODY,
        "captured 3": b"\x20" + vectors.R3_HEADER + vectors.R3_BODY,
        "captured 4": b"\x20" + encode_request(4, "KVS.Get", vectors.R4_BODY),
        "captured 5": b"\x20" + encode_request(5, "Health.ServiceNodes", vectors.R5_BODY),
    }
    for name, method in METHODS.items():
        request = go_msgpack.encode(go_msgpack.decode(b"\x80", method.request_type))
        examples[f"request {name}"] = b"\x00" + encode_request(1, name, request)
        if isinstance(method.reply_type, type) and issubclass(method.reply_type, msgspec.Struct):
            reply = go_msgpack.encode(go_msgpack.decode(b"\x80", method.reply_type))
            examples[f"reply {name}"] = b"\x00" + encode_reply(300, name, reply)
    examples["error"] = b"\x01" + encode_error_reply(70_000, "KVS.Apply", "No cluster leader")
    return examples


TARGET = Target(_check, _examples(), tuple(go_msgpack.encode(name) for name in METHODS))
