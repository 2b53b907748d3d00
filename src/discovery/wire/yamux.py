"""Yamux: many byte streams over one connection. A protocol core without I/O.

Each frame has a header of 12 bytes: version (0), type, flags, stream ID, length. The meaning of the length depends on the type:

- Data frame: number of bytes that follow.
- Window update: number of bytes by which the receiver extends the window of the stream.
- Ping: an opaque value, which the response repeats.
- Go-away: the reason.

SYN opens a stream, ACK accepts it, FIN closes one direction, and RST closes both. Client streams have odd IDs, server streams
have even IDs, and ID 0 is the session.

Each direction of a stream begins with a window of 262,144 bytes. The receiver sends a window update when the application has
consumed half of the initial window. Each update may also enlarge the window, so that a long message needs few round trips.
A frame that exceeds the window or is malformed ends the session.

The caller passes received bytes to `receive_data`, handles the returned events, and writes the result of `data_to_send`. While
the connection is congested, it requests control frames only, and the data stays in the queues of the streams.
"""

import struct
from collections import deque
from typing import Final

import msgspec

INITIAL_WINDOW: Final = 262_144
LARGE_WINDOW: Final = 16 << 20
"""Maximum flow control window of a stream for trusted peers. It allows about 50 MiB per second at a round trip of 300 ms."""
ACCEPT_BACKLOG: Final = 256
"""Default limit for the number of streams from the peer that may be open at the same time.

In other yamux implementations, the accept backlog limits only the streams that have not been accepted yet.
"""

DATA, WINDOW_UPDATE, PING, GO_AWAY = range(4)
SYN = 1
ACK = 2
FIN = 4
RST = 8
NORMAL, PROTOCOL_ERROR, INTERNAL_ERROR = range(3)

_HEADER: Final = struct.Struct(">BBHII")
_MAX_DATA_BYTES: Final = 65_536
"""Maximum size of a data frame, so that one stream does not block the others for long."""
_MAX_OUTPUT_BYTES: Final = 1 << 20
"""Approximate maximum size of one result of `data_to_send`. The caller checks for congestion between the calls."""
_FRAME_COST: Final = 1024
"""Fixed cost of sending a data frame, expressed as the number of data bytes that take about as long."""
_ALL_FLAGS: Final = SYN | ACK | FIN | RST
_MAX_UINT32: Final = 2**32 - 1


class ProtocolError(Exception):
    """Violation of the protocol by the peer. The session has ended, and the go-away frame is queued."""


class StreamOpened(msgspec.Struct, frozen=True):
    """The peer opened a stream, which is accepted."""

    stream_id: int


class DataReceived(msgspec.Struct, frozen=True):
    """The peer sent data. Call `extend_window` when the data is consumed."""

    stream_id: int
    data: bytes


class StreamEnded(msgspec.Struct, frozen=True):
    """The peer closed its direction of a stream. The other direction may still be open."""

    stream_id: int


class StreamReset(msgspec.Struct, frozen=True):
    """The peer reset a stream, which closes both directions."""

    stream_id: int


class PingAcknowledged(msgspec.Struct, frozen=True):
    """The peer responded to a ping. `value` is the value that `ping` returned."""

    value: int


class GoAwayReceived(msgspec.Struct, frozen=True):
    """The peer accepts no new streams. The open ones continue."""

    reason: int


Event = StreamOpened | DataReceived | StreamEnded | StreamReset | PingAcknowledged | GoAwayReceived


class _Stream:
    """State of one stream. Windows are in bytes."""

    __slots__ = (
        "consumed", "end_requested", "local_ended", "queue", "receive_window", "remote_ended", "send_window", "stale",
        "unsent_bytes", "window_size",
    )  # fmt: skip

    def __init__(self) -> None:
        self.send_window = INITIAL_WINDOW
        self.receive_window = INITIAL_WINDOW
        self.window_size = INITIAL_WINDOW
        """Full size of the receive window: the value of `receive_window` once all data is consumed and the peer knows that."""
        self.consumed = 0
        """Bytes that the application has consumed since the last window update."""
        self.queue: deque[memoryview] = deque()
        """Data that is not sent yet."""
        self.unsent_bytes = 0
        self.end_requested = False
        """Whether to send FIN when the queue is empty."""
        self.local_ended = False
        self.remote_ended = False
        self.stale = False
        """Whether the stream was waiting for the peer at the last call of `reset_stale_streams`."""


class Session:
    """One side of a yamux connection. `max_streams` limits the open streams of the peer. Further ones are reset.

    The window of a stream doubles with each round trip in which the application consumes it, up to `max_window` bytes.
    """

    def __init__(self, *, client: bool, max_streams: int = ACCEPT_BACKLOG, max_window: int = INITIAL_WINDOW) -> None:
        self.max_window = max_window
        self._next_stream = 1 if client else 2
        self._max_streams = max_streams
        self._accepted_count = 0
        """Number of open streams that the peer opened."""
        self._streams: dict[int, _Stream] = {}
        self._sendable: dict[int, _Stream] = {}
        """Streams with queued data and an open window, in the order in which they send."""
        self._output: list[bytes | memoryview] = []
        self._events: list[Event] = []
        self._drained: list[int] = []
        self.unsent_bytes = 0
        """Size of the queued data of all streams."""
        self._partial_header = b""
        self._payload_remaining = 0
        self._payload_stream_id = 0
        """ID of the stream whose data frame is being received. It is 0 for an unknown stream, whose data is discarded."""
        self._payload_has_fin = False
        self._next_ping = 0
        self._received_go_away = False

    def __repr__(self) -> str:
        return f"<yamux streams={len(self._streams)} next={self._next_stream} sendable={len(self._sendable)}>"

    @property
    def open_stream_count(self) -> int:
        """Number of streams that are open in at least one direction."""
        return len(self._streams)

    @property
    def can_open_stream(self) -> bool:
        """Whether `open_stream` may be called. False after a go-away, and if no stream IDs are left."""
        return not self._received_go_away and self._next_stream <= _MAX_UINT32

    # --- Streams -----------------------------------------------------------------------------------------------------

    def open_stream(self) -> int:
        """Open a stream and return its ID. Raises `AssertionError` if the session can open no more."""
        if not self.can_open_stream:
            raise AssertionError(f"cannot open a stream in this session: {self!r}")
        stream_id = self._next_stream
        self._next_stream += 2
        self._streams[stream_id] = _Stream()
        self._send_frame(WINDOW_UPDATE, SYN, stream_id, 0)
        return stream_id

    def send(self, stream_id: int, data: bytes) -> None:
        """Queue data. Do nothing if the stream is closed, because the peer may have reset it.

        Raises `AssertionError` if this side has ended the stream.
        """
        stream = self._streams.get(stream_id)
        if stream is None or not data:
            return
        if stream.end_requested:
            raise AssertionError(f"data after the end of stream {stream_id}")
        stream.queue.append(memoryview(data))
        stream.unsent_bytes += len(data)
        self.unsent_bytes += len(data)
        if stream.send_window:
            self._sendable[stream_id] = stream

    def end_stream(self, stream_id: int) -> None:
        """Close this side's direction of a stream after all queued data is sent."""
        stream = self._streams.get(stream_id)
        if stream is None or stream.end_requested:
            return
        stream.end_requested = True
        if not stream.queue:
            self._send_fin(stream_id, stream)

    def reset_stream(self, stream_id: int) -> None:
        """Close both directions of a stream, and discard queued data."""
        if stream_id in self._streams:
            self._remove_stream(stream_id)
            self._send_frame(WINDOW_UPDATE, RST, stream_id, 0)

    def reset_stale_streams(self) -> list[int]:
        """Reset the streams that have been waiting for the peer since the previous call. Call this periodically.

        A stream waits for the peer in two cases: this side has closed its direction and the peer has not, or the peer opened the
        stream and does not extend its window. Return the IDs of the reset streams that this side had not closed.
        """
        reset: list[int] = []
        for stream_id, stream in list(self._streams.items()):
            if stream.stale:
                self.reset_stream(stream_id)
                if not stream.end_requested:
                    reset.append(stream_id)
            is_blocked = bool(stream.queue) and not stream.send_window and stream_id % 2 != self._next_stream % 2
            stream.stale = stream.local_ended or is_blocked
        return reset

    def extend_window(self, stream_id: int, count: int) -> None:
        """Let the peer send `count` more bytes. Call it when the application has consumed as many bytes."""
        stream = self._streams.get(stream_id)
        if stream is None or stream.remote_ended:
            return
        stream.consumed += count
        if stream.consumed >= INITIAL_WINDOW // 2:
            growth = min(stream.consumed, self.max_window - stream.window_size)
            self._send_frame(WINDOW_UPDATE, 0, stream_id, stream.consumed + growth)
            stream.receive_window += stream.consumed + growth
            stream.window_size += growth
            stream.consumed = 0

    def ping(self) -> int:
        """Send a ping, and return the value that its `PingAcknowledged` will have."""
        value = self._next_ping
        self._next_ping = (value + 1) & 0xFFFF_FFFF
        self._send_frame(PING, SYN, 0, value)
        return value

    def go_away(self, reason: int = NORMAL) -> None:
        """Tell the peer that this side accepts no new streams."""
        self._send_frame(GO_AWAY, 0, 0, reason)

    # --- Output ------------------------------------------------------------------------------------------------------

    def data_to_send(self, *, control_only: bool = False) -> bytes:
        """Return the next bytes to write, about 1 MiB at most. Call it until it returns no data.

        The streams alternate after each frame.
        """
        if not control_only:
            available = _MAX_OUTPUT_BYTES
            while self._sendable and available > 0:
                available -= self._send_next_frame() + _FRAME_COST
        if not self._output:
            return b""
        data = self._output[0] if len(self._output) == 1 else b"".join(self._output)
        self._output.clear()
        return bytes(data)

    @property
    def has_output(self) -> bool:
        """Whether `data_to_send` would return data."""
        return bool(self._output or self._sendable)

    def take_drained_streams(self) -> list[int]:
        """Return the streams whose queue has become empty since the last call."""
        drained = self._drained
        self._drained = []
        return drained

    def _send_frame(self, kind: int, flags: int, stream_id: int, value: int) -> None:
        self._output.append(_HEADER.pack(0, kind, flags, stream_id, value))

    def _send_next_frame(self) -> int:
        """Send one frame of the next stream, and return the size of its data."""
        stream_id, stream = next(iter(self._sendable.items()))
        del self._sendable[stream_id]
        chunk = stream.queue.popleft()
        size = min(len(chunk), stream.send_window, _MAX_DATA_BYTES)
        if size < len(chunk):
            stream.queue.appendleft(chunk[size:])
        stream.send_window -= size
        stream.unsent_bytes -= size
        self.unsent_bytes -= size
        self._output += (_HEADER.pack(0, DATA, 0, stream_id, size), chunk[:size])
        if stream.queue:
            if stream.send_window:
                self._sendable[stream_id] = stream
            return size
        self._drained.append(stream_id)
        if stream.end_requested:
            self._send_fin(stream_id, stream)
        return size

    def _send_fin(self, stream_id: int, stream: _Stream) -> None:
        stream.local_ended = True
        self._send_frame(WINDOW_UPDATE, FIN, stream_id, 0)
        if stream.remote_ended:
            self._remove_stream(stream_id)

    # --- Input -------------------------------------------------------------------------------------------------------

    def receive_data(self, data: bytes) -> list[Event]:
        """Process received bytes and return the events. Raises `ProtocolError`."""
        if self._partial_header:
            data = self._partial_header + data
            self._partial_header = b""
        position = 0
        size = len(data)
        while position < size:
            if self._payload_remaining:
                position = self._receive_payload(data, position)
            elif size - position < _HEADER.size:
                self._partial_header = data[position:]
                break
            else:
                self._receive_header(*_HEADER.unpack_from(data, position))
                position += _HEADER.size
        events = self._events
        self._events = []
        return events

    def _receive_header(self, version: int, kind: int, flags: int, stream_id: int, length: int) -> None:
        if version != 0 or kind > GO_AWAY or flags & ~_ALL_FLAGS:
            self._fail(f"invalid frame: version {version}, type {kind}, flags {flags}")
        if kind == PING:
            self._receive_ping(flags, length)
        elif kind == GO_AWAY:
            self._received_go_away = True
            self._events.append(GoAwayReceived(length))
        elif stream_id == 0:
            self._fail("stream frame with the ID of the session")
        else:
            self._receive_stream_frame(kind, flags, stream_id, length)

    def _receive_ping(self, flags: int, value: int) -> None:
        if flags & SYN:
            self._send_frame(PING, ACK, 0, value)
        elif flags & ACK:
            self._events.append(PingAcknowledged(value))

    def _receive_stream_frame(self, kind: int, flags: int, stream_id: int, length: int) -> None:
        if flags & SYN:
            self._accept_stream(stream_id)
        stream = self._streams.get(stream_id)
        if kind == DATA:
            self._start_payload(stream_id, stream, flags, length)
        elif stream is not None:
            self._extend_send_window(stream_id, stream, length)
        if stream is None:
            return
        if flags & RST:
            self._remove_stream(stream_id)
            self._payload_stream_id = 0
            self._events.append(StreamReset(stream_id))
        elif flags & FIN and not self._payload_remaining:
            self._on_remote_end(stream_id, stream)

    def _accept_stream(self, stream_id: int) -> None:
        if stream_id % 2 == self._next_stream % 2:
            self._fail(f"the peer opened stream {stream_id}, whose ID belongs to this side")
        if stream_id in self._streams:
            self._fail(f"stream {stream_id} opened twice")
        if self._accepted_count >= self._max_streams:
            self._send_frame(WINDOW_UPDATE, RST, stream_id, 0)
            return
        self._streams[stream_id] = _Stream()
        self._accepted_count += 1
        self._send_frame(WINDOW_UPDATE, ACK, stream_id, 0)
        self._events.append(StreamOpened(stream_id))

    def _start_payload(self, stream_id: int, stream: _Stream | None, flags: int, length: int) -> None:
        self._payload_remaining = length
        self._payload_stream_id = stream_id if stream is not None else 0
        self._payload_has_fin = bool(flags & FIN)
        if stream is None or not length:
            return
        if stream.remote_ended:
            self._fail(f"data after the end of stream {stream_id}")
        if length > stream.receive_window:
            self._fail(f"{length} bytes on stream {stream_id} exceed its window of {stream.receive_window}")
        stream.receive_window -= length

    def _receive_payload(self, data: bytes, position: int) -> int:
        end = min(position + self._payload_remaining, len(data))
        self._payload_remaining -= end - position
        stream = self._streams.get(self._payload_stream_id)
        if stream is not None:
            self._events.append(DataReceived(self._payload_stream_id, data[position:end]))
            if self._payload_has_fin and not self._payload_remaining:
                self._on_remote_end(self._payload_stream_id, stream)
        return end

    def _extend_send_window(self, stream_id: int, stream: _Stream, increment: int) -> None:
        stream.send_window += increment
        stream.stale = stream.stale and (stream.local_ended or not increment)
        if stream.send_window > _MAX_UINT32:
            self._fail(f"window of stream {stream_id} exceeds 32 bits")
        if stream.queue and stream.send_window:
            self._sendable[stream_id] = stream

    def _on_remote_end(self, stream_id: int, stream: _Stream) -> None:
        if stream.remote_ended:
            self._fail(f"stream {stream_id} ended twice")
        stream.remote_ended = True
        self._events.append(StreamEnded(stream_id))
        if stream.local_ended:
            self._remove_stream(stream_id)

    def _fail(self, text: str) -> None:
        self.go_away(PROTOCOL_ERROR)
        raise ProtocolError(text)

    def _remove_stream(self, stream_id: int) -> None:
        self.unsent_bytes -= self._streams.pop(stream_id).unsent_bytes
        self._sendable.pop(stream_id, None)
        if stream_id % 2 != self._next_stream % 2:
            self._accepted_count -= 1
