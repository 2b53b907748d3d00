"""HTTP/2 and gRPC with the options of etcd's port. The second implementations are `hpack` and `hyperframe`.

`SEPARATOR` divides the frames. Each has one byte for type, flags and stream, and then its payload. Type 255 stands for raw bytes.

- No input causes an exception or an internal error, and a closed connection leaves no task and no counted memory.
- The handlers get the same requests however the data is divided into packets, and so also on the path for single requests.
- Header blocks mean the same as for `hpack`, even if they come from the cache.
- The output consists of valid frames and header blocks, and a stream has no headers or data after its end.
"""

import asyncio
import gzip
from typing import Final

import hpack
from hyperframe.frame import DataFrame, Frame, GoAwayFrame, HeadersFrame, RstStreamFrame

from discovery.features.etcd.api.options import EtcdOptions
from discovery.transport.grpc.calls import Call, Metadata
from discovery.transport.grpc.connection import GrpcConnection
from discovery.wire.grpc import MESSAGE_PREFIX
from discovery.wire.http2 import frames
from discovery.wire.http2.frames import DATA, END_HEADERS, END_STREAM, HEAD_BYTES, HEADERS, Http2Error, encode_frame
from discovery.wire.http2.headers import DISABLE_TABLE, HeaderDecoder, decode_string, encode_header
from tests.features.etcd.protocol.echo_service import EchoService
from tests.robustness.fuzz.connections import Loop
from tests.robustness.fuzz.target import SEPARATOR, Target

_RAW: Final = 255
_HANDSHAKE: Final = frames.PREFACE + encode_frame(frames.SETTINGS, 0, 0)
_TIMING_ERRORS: Final = (frames.ErrorCode.ENHANCE_YOUR_CALM, frames.ErrorCode.FLOW_CONTROL_ERROR)
"""Errors that depend on how much the server has sent when a ping or a window update arrives."""
_loop: Final = Loop()


def _check(data: bytes) -> None:
    parts = [part for part in data.split(SEPARATOR) if len(part) >= 3]
    _check_header_blocks([part[3:] for part in parts if part[0] == HEADERS])
    packets = [_HANDSHAKE, b""]
    for part in parts:
        packets[-1] += part[1:] if part[0] == _RAW else encode_frame(part[0], part[1], part[2], part[3:])
        if part[0] != HEADERS:
            packets.append(b"")
    stream = b"".join(packets)
    size = len(stream) // 4 + 1
    results = [_exchange(each) for each in (packets, [stream], [stream[start:][:size] for start in range(0, len(stream), size)])]
    assert None in results or results[0] == results[1] == results[2], "the division changes the requests"


def _exchange(packets: list[bytes]) -> list[tuple[Metadata, bytes]] | None:
    """Return the requests of the method `Echo`, or None if they depend on timing."""
    requests: list[tuple[Metadata, bytes]] = []

    def echo(request: bytes, call: Call) -> None:
        requests.append((call.metadata, request))
        call.respond(request)

    router = EchoService().router
    router.add_direct("/test/Echo", echo)
    # The first needs UTF-8, and the second fills every window that the client opens.
    del router.routes["/test/Fail"], router.routes["/test/Repeat"]
    router.add_direct("/test/Long", lambda _, call: call.respond(bytes(70_000)))
    _loop.make_connection = lambda: GrpcConnection(router, EtcdOptions(requires_identity=False, max_request_bytes=0).for_grpc())
    error_code = _check_output(_loop.exchange(packets, wait_seconds=1))
    assert not asyncio.all_tasks(_loop)
    return None if error_code in _TIMING_ERRORS else requests


def _check_output(output: bytes) -> int:
    """Return the error code of GOAWAY, or 0."""
    rest, decoder, ended, error_code = memoryview(output), hpack.Decoder(), set[int](), 0
    while rest:
        frame, size = Frame.parse_frame_header(rest[:HEAD_BYTES], strict=True)
        assert size <= min(frames.DEFAULT_FRAME_BYTES, len(rest) - HEAD_BYTES)
        frame.parse_body(rest[HEAD_BYTES : HEAD_BYTES + size])
        rest = rest[HEAD_BYTES + size :]
        assert not (isinstance(frame, DataFrame | HeadersFrame) and frame.stream_id in ended)
        if isinstance(frame, HeadersFrame):
            assert not dict(decoder.decode(frame.data, raw=True)).get(b"grpc-message", b"").startswith(b"internal error")
        elif isinstance(frame, GoAwayFrame):
            error_code = frame.error_code
        if "END_STREAM" in frame.flags or isinstance(frame, RstStreamFrame):
            ended.add(frame.stream_id)
    return error_code


def _check_header_blocks(blocks: list[bytes]) -> None:
    decoder, reference = HeaderDecoder(dict), hpack.Decoder()
    for block in blocks:
        try:
            headers, timeout = decoder.look_up(block) or decoder.decode(block)
        except Http2Error:
            return
        # A cached block has a timeout that is not decoded yet. If it is invalid, only its call fails.
        if timeout and (value := decode_string(timeout)) is None:
            return
        expected = dict(reversed(list(reference.decode(block, raw=True))))
        assert (headers | {b"grpc-timeout": value} if timeout else headers) == expected


def _frame(kind: int, flags: int, stream_id: int, payload: bytes = b"") -> bytes:
    return bytes((kind, flags, stream_id)) + payload + SEPARATOR


def _message(body: bytes, *, is_compressed: bool = False) -> bytes:
    return MESSAGE_PREFIX.pack(is_compressed, len(body)) + body


def _block(path: str, *more: tuple[str, str]) -> bytes:
    headers = ((":method", "POST"), (":path", path), ("content-type", "application/grpc"), *more)
    return b"".join(encode_header(name.encode(), value.encode()) for name, value in headers)


def _call(stream_id: int, block: bytes, body: bytes = _message(b"a"), flags: int = END_STREAM) -> bytes:
    return _frame(HEADERS, END_HEADERS, stream_id, block) + _frame(DATA, flags, stream_id, body)


def _examples() -> dict[str, bytes]:
    echo, encoder = _block("/test/Echo"), hpack.Encoder()
    indexed = [(":method", "POST"), (":path", "/test/Echo"), ("content-type", "application/grpc"), ("token", "t")]
    timed = [DISABLE_TABLE + _block("/test/Echo", ("grpc-timeout", f"{number}S"), ("token", "t")) for number in (1, 2, 30)]
    compressed = _message(gzip.compress(bytes(99), mtime=0), is_compressed=True)
    return {
        "cached headers": b"".join(_call(2 * number + 1, block) for number, block in enumerate(timed)),
        "dynamic table": b"".join(_call(stream_id, encoder.encode(indexed)) for stream_id in (1, 3, 5)),
        "gzip": _call(1, _block("/test/Echo", ("grpc-encoding", "gzip")), compressed),
        "continuation": _frame(HEADERS, frames.PADDED | frames.HAS_PRIORITY, 1, b"\1" + bytes(5) + echo[:9] + b"\0")
        + _frame(frames.CONTINUATION, END_HEADERS, 1, echo[9:])
        + _frame(DATA, frames.PADDED | END_STREAM, 1, b"\1" + _message(b"") + b"\0"),
        "stream": _call(1, _block("/test/EchoAll"), _message(b"a") * 2 + b"\0", 0) + _frame(DATA, END_STREAM, 1, bytes(4)),
        "deadline": _call(1, _block("/test/Wait", ("grpc-timeout", "5m"))) + _frame(frames.PING, 0, 0, bytes(8)),
        "reset": _call(1, _block("/grpc.health.v1.Health/Watch"), _message(b"")) + _frame(frames.RST_STREAM, 0, 1, bytes(4)),
        "windows": _frame(frames.SETTINGS, 0, 0, frames.SETTING.pack(frames.INITIAL_WINDOW_SIZE, 9))
        + _call(1, _block("/test/Long"))
        + b"".join(_frame(frames.WINDOW_UPDATE, 0, stream_id, (70_000).to_bytes(4)) for stream_id in (0, 1)),
        "raw": bytes((_RAW,)) + encode_frame(frames.GOAWAY, 0, 0, bytes(8)),
        "long unknown path": _call(1, _block("/" + "ä" * 8000)),
    }


TARGET = Target(_check, _examples(), (SEPARATOR, DISABLE_TABLE, b"grpc-timeout", b"\x7f\xff\xff\xff"), max_bytes=1024)
