"""Constants and layout of frames. Types and flags are plain integers, because members of an enum are slower to look up."""

import struct
from enum import IntEnum
from typing import Final

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
HEAD: Final = struct.Struct(">IBI")
"""Start of each frame: length (24 bits) with type (8 bits), flags, and stream."""
HEAD_BYTES: Final = HEAD.size
SETTING: Final = struct.Struct(">HI")

DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)
HEADER_TABLE_SIZE, ENABLE_PUSH, MAX_CONCURRENT_STREAMS, INITIAL_WINDOW_SIZE, MAX_FRAME_SIZE, MAX_HEADER_LIST_SIZE = range(1, 7)

END_STREAM: Final = 0x01
ACK: Final = 0x01
END_HEADERS: Final = 0x04
PADDED: Final = 0x08
HAS_PRIORITY: Final = 0x20

DEFAULT_WINDOW: Final = 65535
DEFAULT_FRAME_BYTES: Final = 16384
MAX_31_BITS: Final = 2**31 - 1
_PRIORITY_BYTES: Final = 5
_FIXED_SIZES: Final = {PRIORITY: _PRIORITY_BYTES, RST_STREAM: 4, PING: 8, WINDOW_UPDATE: 4}


class ErrorCode(IntEnum):
    NO_ERROR = 0
    PROTOCOL_ERROR = 1
    FLOW_CONTROL_ERROR = 3
    STREAM_CLOSED = 5
    FRAME_SIZE_ERROR = 6
    REFUSED_STREAM = 7
    COMPRESSION_ERROR = 9
    ENHANCE_YOUR_CALM = 11


class Http2Error(Exception):
    """Protocol error of the client that ends the connection. The text never contains data from the client."""

    def __init__(self, text: str, code: ErrorCode = ErrorCode.PROTOCOL_ERROR) -> None:
        super().__init__(text)
        self.code = code


def encode_frame(kind: int, flags: int, stream_id: int, payload: bytes | memoryview = b"") -> bytes:
    return HEAD.pack(len(payload) << 8 | kind, flags, stream_id) + payload


def extract_content(payload: bytes, flags: int) -> bytes:
    """Remove padding and priority from the payload of DATA or HEADERS. Raises `Http2Error`."""
    start, end = (1, len(payload) - int.from_bytes(payload[:1])) if flags & PADDED else (0, len(payload))
    if flags & HAS_PRIORITY:
        start += _PRIORITY_BYTES
    if start > end:
        raise Http2Error("a frame is too short for its padding or priority")
    return payload[start:end]


def check_control_frame(kind: int, flags: int, stream_id: int, size: int) -> None:
    """Raise `Http2Error` if the size or the stream of a frame does not fit its type."""
    if size != _FIXED_SIZES.get(kind, size) or (kind == SETTINGS and (size if flags & ACK else size % SETTING.size)):
        raise Http2Error(f"a frame of type {kind} cannot have {size} bytes", ErrorCode.FRAME_SIZE_ERROR)
    if kind in (PUSH_PROMISE, CONTINUATION) or kind in ((SETTINGS, PING, GOAWAY) if stream_id else (PRIORITY, RST_STREAM)):
        raise Http2Error(f"unexpected frame of type {kind} on stream {stream_id}")
