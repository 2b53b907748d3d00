"""Outgoing half of a connection: frames, flow control, and the open streams.

Frames never exceed the default size, which every client accepts.
"""

from collections import OrderedDict, deque
from collections.abc import Callable
from functools import lru_cache
from struct import Struct
from typing import Final, Protocol

import msgspec

from .frames import (
    DATA,
    DEFAULT_FRAME_BYTES,
    DEFAULT_WINDOW,
    END_HEADERS,
    END_STREAM,
    HEAD,
    HEADERS,
    MAX_31_BITS,
    RST_STREAM,
    WINDOW_UPDATE,
    ErrorCode,
    Http2Error,
    encode_frame,
)
from .headers import DISABLE_TABLE

_PORTION_BYTES: Final = 512 * 1024
"""Maximum amount of DATA in one result of `take_output`."""
_pack_head: Final = HEAD.pack


class StreamListener(Protocol):
    def data_received(self, data: bytes, is_last: bool) -> None:
        """Process a part of the request body."""

    def notify_writable(self) -> None:
        """Note that all queued data has been sent."""

    def stream_closed(self) -> None:
        """Note that the response is complete or the stream was reset. This is the last event."""


class Stream(msgspec.Struct, eq=False):
    id: int
    listener: StreamListener | None = None
    has_request_ended: bool = False
    receive_window: int = DEFAULT_WINDOW
    send_credit: int = 0
    """The stream's send window minus the client's initial window size.

    The difference is stored because the client can change the initial size at any time.
    """
    unsent: deque[bytes | memoryview] | None = None
    unsent_bytes: int = 0
    trailers: bytes | None = None


class Sender:
    """Producer of the bytes for the client. The `send` methods require an open stream, and header blocks that fit in a frame."""

    def __init__(self) -> None:
        self.streams: dict[int, Stream] = {}
        self.unsent_bytes = 0
        self.is_paused = False
        """Whether DATA stays queued, because the socket is full."""
        self.data_frames = 0
        self._output: list[bytes] = []
        self._available_bytes = _PORTION_BYTES
        self._window = DEFAULT_WINDOW
        self._initial_window = DEFAULT_WINDOW
        self._ready: OrderedDict[int, Stream] = OrderedDict()
        """Streams with queued data that may have window left. They send in round-robin order."""
        # A client that has lowered its table size insists on a confirmation. The size 0 confirms all values in advance.
        self._block_prefix = DISABLE_TABLE

    @property
    def can_send_more(self) -> bool:
        return bool(self._ready) and self._window > 0 and not self.is_paused

    def take_output(self) -> bytes:
        """Return the next bytes to write. More follow if `can_send_more` is true."""
        while self._ready and self._available_bytes > 0 and self.can_send_more:
            self._send_queued_frame(self._ready.popitem(last=False)[1])
        output = b"".join(self._output)
        self._output.clear()
        self._available_bytes = _PORTION_BYTES
        return output

    def send_frame(self, kind: int, flags: int, stream_id: int, payload: bytes | memoryview = b"") -> None:
        self._output.append(encode_frame(kind, flags, stream_id, payload))

    def send_headers(self, stream: Stream, block: bytes, flags: int = END_HEADERS) -> None:
        if self._block_prefix:
            block = self._block_prefix + block
            self._block_prefix = b""
        self._output += (_pack_head(len(block) << 8 | HEADERS, flags, stream.id), block)

    def send_data(self, stream: Stream, data: bytes) -> None:
        size = len(data)
        if self._can_send_now(stream, size):
            self._send_data_frame(stream, data)
            return
        if stream.unsent is None:
            stream.unsent = deque()
        stream.unsent.append(data)
        stream.unsent_bytes += size
        self.unsent_bytes += size
        self._ready[stream.id] = stream

    def send_trailers(self, stream: Stream, block: bytes) -> None:
        """End the stream after its queued data."""
        if stream.unsent:
            stream.trailers = block
            return
        self.send_headers(stream, block, END_HEADERS | END_STREAM)
        if stream.has_request_ended:
            self.close_stream(stream)
        else:
            self.reset_stream(stream, ErrorCode.NO_ERROR)

    def send_response(self, stream: Stream, headers: bytes, data: bytes, trailers: bytes) -> None:
        """Send a whole response. This is faster than sending its three parts."""
        size = len(data)
        stream_id = stream.id
        if self._block_prefix or not (stream.has_request_ended and self._can_send_now(stream, size)):
            self.send_headers(stream, headers)
            self.send_data(stream, data)
            self.send_trailers(stream, trailers)
            return
        pack, first, second, third = _lay_out_response(len(headers), size, len(trailers))
        self._output.append(pack(first, stream_id, headers, second, stream_id, data, third, stream_id, trailers))
        self._window -= size
        self._available_bytes -= size
        self.data_frames += 1
        self.close_stream(stream)

    def allow_data(self, stream: Stream, size: int) -> None:
        """Refill the stream's receive window to `size` bytes with a WINDOW_UPDATE.

        Do nothing if more than half of `size` is left.
        """
        if stream.receive_window <= size // 2:
            self.send_frame(WINDOW_UPDATE, 0, stream.id, (size - stream.receive_window).to_bytes(4))
            stream.receive_window = size

    def reset_stream(self, stream: Stream, code: ErrorCode) -> None:
        self.send_frame(RST_STREAM, 0, stream.id, code.to_bytes(4))
        self.close_stream(stream)

    def close_stream(self, stream: Stream) -> None:
        """Remove the stream and its queued data without sending anything."""
        del self.streams[stream.id]
        if stream.unsent:
            self._ready.pop(stream.id, None)
            self.unsent_bytes -= stream.unsent_bytes
            stream.unsent = None
            stream.unsent_bytes = 0
        listener = stream.listener
        stream.listener = None
        if listener is not None:
            listener.stream_closed()

    def increase_window(self, increment: int) -> None:
        self._window += increment
        _check_window(self._window)

    def increase_stream_window(self, stream: Stream, increment: int) -> None:
        stream.send_credit += increment
        if self._initial_window + stream.send_credit > MAX_31_BITS:
            self.reset_stream(stream, ErrorCode.FLOW_CONTROL_ERROR)
        elif stream.unsent:
            self._ready[stream.id] = stream

    def set_initial_window(self, size: int) -> None:
        _check_window(size)
        if size > self._initial_window and self.unsent_bytes:
            self._ready.update((stream.id, stream) for stream in self.streams.values() if stream.unsent)
        self._initial_window = size

    def _can_send_now(self, stream: Stream, size: int) -> bool:
        fits = size <= DEFAULT_FRAME_BYTES and size <= self._window and size <= self._initial_window + stream.send_credit
        return fits and self._available_bytes > 0 and not (stream.unsent or self._ready or self.is_paused)

    def _send_data_frame(self, stream: Stream, data: bytes) -> None:
        size = len(data)
        self._output += (_pack_head(size << 8 | DATA, 0, stream.id), data)
        self._window -= size
        self._available_bytes -= size
        stream.send_credit -= size
        self.data_frames += 1

    def _send_queued_frame(self, stream: Stream) -> None:
        limit = min(DEFAULT_FRAME_BYTES, self._window, self._initial_window + stream.send_credit)
        if limit <= 0 or not stream.unsent:
            return
        data = _take_bytes(stream.unsent, limit)
        self._send_data_frame(stream, data)
        stream.unsent_bytes -= len(data)
        self.unsent_bytes -= len(data)
        if stream.unsent:
            self._ready[stream.id] = stream
        elif stream.trailers is not None:
            self.send_trailers(stream, stream.trailers)
        elif stream.listener is not None:
            stream.listener.notify_writable()


@lru_cache(maxsize=1024)
def _lay_out_response(headers: int, data: int, trailers: int) -> tuple[Callable[..., bytes], bytes, bytes, bytes]:
    """Return a function that packs the three frames of a response with these sizes.

    Also return the start of each frame's header, up to the stream ID.
    """
    return (
        Struct(f">5sI{headers}s5sI{data}s5sI{trailers}s").pack,
        _pack_head(headers << 8 | HEADERS, END_HEADERS, 0)[:5],
        _pack_head(data << 8 | DATA, 0, 0)[:5],
        _pack_head(trailers << 8 | HEADERS, END_HEADERS | END_STREAM, 0)[:5],
    )


def _take_bytes(queue: deque[bytes | memoryview], limit: int) -> bytes:
    parts = []
    while queue and limit:
        part = queue.popleft()
        if len(part) > limit:
            queue.appendleft(memoryview(part)[limit:])
            part = part[:limit]
        parts.append(part)
        limit -= len(part)
    return b"".join(parts)


def _check_window(size: int) -> None:
    if size > MAX_31_BITS:
        raise Http2Error(f"a window is larger than {MAX_31_BITS} bytes", ErrorCode.FLOW_CONTROL_ERROR)
