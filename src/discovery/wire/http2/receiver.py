"""Incoming half of a connection: it parses and checks frames, and answers those that concern only HTTP/2."""

from typing import Final, Protocol

from . import frames
from .frames import DATA, END_HEADERS, END_STREAM, HEAD_BYTES, HEADERS, MAX_31_BITS, PADDED, ErrorCode, Http2Error
from .headers import MAX_HEADER_BYTES, HeaderDecoder
from .sender import Sender, Stream

MAX_STREAMS: Final = 65536
_SETTINGS: Final = {frames.HEADER_TABLE_SIZE: 0, frames.MAX_HEADER_LIST_SIZE: MAX_HEADER_BYTES}
_CONNECTION_WINDOW: Final = 16 * 2**20
"""Flow control window of the whole connection, which is refilled as data arrives.

Only the windows of streams apply backpressure, so that no stream can block another.
"""
_REFILL_BYTES: Final = _CONNECTION_WINDOW // 4
_SINGLE_REQUEST_SIZES: Final = range(2 * HEAD_BYTES, frames.DEFAULT_FRAME_BYTES)
_MAX_HEADER_FRAMES: Final = 64
_PORTION_WORK: Final = 512
_ITEMS_PER_WORK: Final = 16
"""Number of header bytes to decode, or of streams to visit, that count as one frame in `Receiver.work`."""
_pack_head: Final = frames.HEAD.pack
_unpack_head: Final = frames.HEAD.unpack_from


class ConnectionListener[Request](Protocol):
    def stream_opened(self, stream: Stream, request: Request, timeout: bytes) -> None:
        """Handle a new stream. The implementation must either set the stream's listener or end the stream.

        `request` and `timeout` are the results of `HeaderDecoder.decode`.
        """

    def ping_received(self, payload: bytes) -> None:
        """Acknowledge a ping. It may raise `Http2Error`."""


class Receiver[Request]:
    """Consumer of the bytes from the client, beginning with its preface."""

    def __init__(self, sender: Sender, decoder: HeaderDecoder[Request], max_streams: int = MAX_STREAMS) -> None:
        self._max_streams = max_streams
        self.has_settings = False
        self.last_stream_id = 0
        self.work = 0
        """Work done in the current call of `receive`, in units of one frame.

        Listeners add their own work. When it reaches a limit, `receive` returns, so that other tasks can run.
        """
        self.overhead_frames = 0
        """Number of received frames that were of no use to any call, such as SETTINGS.

        The connection resets this number every second, to limit the rate of such frames.
        """
        self._sender = sender
        self._streams = sender.streams
        self._decoder = decoder
        self._unread = b""
        self._missing_preface = frames.PREFACE
        self._used_window = 0
        self._fragments: list[bytes] = []
        self._fragmented = (0, 0)
        """Flags and stream ID of the HEADERS frame whose header block is being collected in `_fragments`."""
        self._final_stream_id = MAX_31_BITS
        settings = _SETTINGS | {frames.MAX_CONCURRENT_STREAMS: max_streams}
        sender.send_frame(frames.SETTINGS, 0, 0, b"".join(frames.SETTING.pack(*item) for item in settings.items()))
        sender.send_frame(frames.WINDOW_UPDATE, 0, 0, (_CONNECTION_WINDOW - frames.DEFAULT_WINDOW).to_bytes(4))

    def receive(self, data: bytes, listener: ConnectionListener[Request]) -> bool:
        """Process a limited portion of the input.

        Return True if the caller should call again, even without new data. Raises `Http2Error`.
        """
        data = self._unread + (self._skip_preface(data) if self._missing_preface else data)
        position = 0
        size = len(data)
        self.work = 0
        while (start := position + HEAD_BYTES) <= size and self.work < _PORTION_WORK:
            length_and_kind, flags, stream_id = _unpack_head(data, position)
            length = length_and_kind >> 8
            kind = length_and_kind & 0xFF
            if length > frames.DEFAULT_FRAME_BYTES:
                raise Http2Error(f"a frame is larger than {frames.DEFAULT_FRAME_BYTES} bytes", ErrorCode.FRAME_SIZE_ERROR)
            if start + length > size:
                break
            position = start + length
            stream_id &= MAX_31_BITS
            self.work += 1
            if self._fragments:
                self._continue_headers(kind, flags, stream_id, data[start:position], listener)
            elif kind == DATA:
                self._receive_data(flags, stream_id, data[start:position])
            elif kind == HEADERS and self.has_settings:
                self._receive_headers(flags, stream_id, data[start:position], listener)
            else:
                self._receive_control(kind, flags, stream_id, data[start:position], listener)
        self._unread = data[position:]
        return self.work >= _PORTION_WORK

    def receive_single_request(self, data: bytes, listener: ConnectionListener[Request]) -> bool:
        """Process `data` faster than `receive` if it is exactly one request with known headers, and no stream is open.

        Otherwise return False, without any effect. This method produces no output.
        """
        total = len(data)
        if self._streams or self._unread or self._fragments or total not in _SINGLE_REQUEST_SIZES:
            return False
        length_and_kind, flags, stream_id = _unpack_head(data)
        middle = HEAD_BYTES + (length_and_kind >> 8)
        body = data[middle + HEAD_BYTES :]
        used_window = self._used_window + len(body)
        if not (
            length_and_kind & 0xFF == HEADERS
            and flags == END_HEADERS
            and data.startswith(_pack_head(len(body) << 8 | DATA, END_STREAM, stream_id), middle)
            and stream_id & 1
            and self.last_stream_id < stream_id <= self._final_stream_id
            and used_window <= _REFILL_BYTES
            and (decoded := self._decoder.look_up(data[HEAD_BYTES:middle]))
        ):
            return False
        self.last_stream_id = stream_id
        self._used_window = used_window
        stream = self._streams[stream_id] = Stream(stream_id, has_request_ended=True)
        listener.stream_opened(stream, decoded[0], decoded[1])
        if stream.listener is not None:
            stream.listener.data_received(body, True)
        return True

    def go_away(self, code: ErrorCode = ErrorCode.NO_ERROR, reason: str = "") -> None:
        """Send GOAWAY, and reject all further streams."""
        self._final_stream_id = min(self._final_stream_id, self.last_stream_id)
        self._sender.send_frame(frames.GOAWAY, 0, 0, self._final_stream_id.to_bytes(4) + code.to_bytes(4) + reason.encode())

    def _skip_preface(self, data: bytes) -> bytes:
        expected = self._missing_preface
        if not expected.startswith(data[: len(expected)]):
            raise Http2Error("expected the preface of HTTP/2")
        self._missing_preface = expected[len(data) :]
        return data[len(expected) :]

    def _find_stream(self, stream_id: int) -> Stream | None:
        """Return the stream, or None if it is closed.

        A client may still send frames for a stream that the server has closed.
        """
        if stream_id > self.last_stream_id or not stream_id & 1:
            raise Http2Error(f"stream {stream_id} has not been opened")
        return self._streams.get(stream_id)

    def _receive_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        stream = self._streams.get(stream_id) or self._find_stream(stream_id)
        data = frames.extract_content(payload, PADDED) if flags & PADDED else payload
        self._used_window += len(payload)
        if self._used_window > _REFILL_BYTES:
            self._sender.send_frame(frames.WINDOW_UPDATE, 0, 0, self._used_window.to_bytes(4))
            self._used_window = 0
        if not flags & END_STREAM and (stream is None or not data):
            self.overhead_frames += 1
        if stream is None:
            return
        stream.receive_window -= len(payload)
        if stream.has_request_ended:
            self._sender.reset_stream(stream, ErrorCode.STREAM_CLOSED)
        elif stream.receive_window < 0:
            self._sender.reset_stream(stream, ErrorCode.FLOW_CONTROL_ERROR)
        else:
            stream.has_request_ended = flags & END_STREAM != 0
            if stream.listener is not None:
                stream.listener.data_received(data, stream.has_request_ended)

    def _receive_headers(self, flags: int, stream_id: int, block: bytes, listener: ConnectionListener[Request]) -> None:
        if flags != END_HEADERS:
            block = frames.extract_content(block, flags)
            if not flags & END_HEADERS:
                self._fragments = [block]
                self._fragmented = (flags, stream_id)
                return
        decoded = self._decoder.look_up(block)
        if decoded is None:
            self.work += len(block) // _ITEMS_PER_WORK
            decoded = self._decoder.decode(block)
        if stream_id <= self.last_stream_id or not stream_id & 1:
            self._receive_trailers(flags, stream_id)
            return
        self.last_stream_id = stream_id
        stream = self._streams[stream_id] = Stream(stream_id)
        if len(self._streams) > self._max_streams or stream_id > self._final_stream_id:
            self.overhead_frames += 1
            self._sender.reset_stream(stream, ErrorCode.REFUSED_STREAM)
            return
        stream.has_request_ended = flags & END_STREAM != 0
        listener.stream_opened(stream, decoded[0], decoded[1])
        if stream.has_request_ended and stream.listener is not None:
            stream.listener.data_received(b"", True)

    def _receive_trailers(self, flags: int, stream_id: int) -> None:
        if not flags & END_STREAM:
            raise Http2Error(f"a new stream needs an odd number above {self.last_stream_id}, not {stream_id}")
        self.overhead_frames += 1
        self._receive_data(END_STREAM, stream_id, b"")

    def _continue_headers(
        self, kind: int, flags: int, stream_id: int, part: bytes, listener: ConnectionListener[Request]
    ) -> None:
        first_flags, expected_id = self._fragmented
        if kind != frames.CONTINUATION or stream_id != expected_id:
            raise Http2Error(f"expected CONTINUATION on stream {expected_id}")
        self._fragments.append(part)
        if len(self._fragments) > _MAX_HEADER_FRAMES or sum(map(len, self._fragments)) > MAX_HEADER_BYTES:
            text = f"the headers exceed {MAX_HEADER_BYTES} bytes or {_MAX_HEADER_FRAMES} frames"
            raise Http2Error(text, ErrorCode.ENHANCE_YOUR_CALM)
        if flags & END_HEADERS:
            block = b"".join(self._fragments)
            self._fragments = []
            self._receive_headers(first_flags & END_STREAM | END_HEADERS, stream_id, block, listener)

    def _receive_control(
        self, kind: int, flags: int, stream_id: int, payload: bytes, listener: ConnectionListener[Request]
    ) -> None:
        if not self.has_settings and kind != frames.SETTINGS:
            raise Http2Error("expected SETTINGS after the preface")
        frames.check_control_frame(kind, flags, stream_id, len(payload))
        if kind == frames.WINDOW_UPDATE:
            self._receive_window_update(stream_id, int.from_bytes(payload) & MAX_31_BITS)
        elif kind == frames.PING and not flags & frames.ACK:
            listener.ping_received(payload)
        else:
            self.overhead_frames += 1
            if kind == frames.SETTINGS and not flags & frames.ACK:
                self._receive_settings(payload)
            elif kind == frames.RST_STREAM and (stream := self._find_stream(stream_id)):
                self._sender.close_stream(stream)

    def _receive_window_update(self, stream_id: int, increment: int) -> None:
        if not increment:
            raise Http2Error("WINDOW_UPDATE needs a positive increment")
        if not stream_id:
            self._sender.increase_window(increment)
        elif stream := self._find_stream(stream_id):
            self._sender.increase_stream_window(stream, increment)

    def _receive_settings(self, payload: bytes) -> None:
        settings: dict[int, int] = dict(frames.SETTING.iter_unpack(payload))
        frame_bytes = settings.get(frames.MAX_FRAME_SIZE, frames.DEFAULT_FRAME_BYTES)
        if settings.get(frames.ENABLE_PUSH, 0) > 1 or not frames.DEFAULT_FRAME_BYTES <= frame_bytes < 2**24:
            raise Http2Error("SETTINGS_ENABLE_PUSH or SETTINGS_MAX_FRAME_SIZE is out of range")
        self.work += (len(payload) + len(self._streams)) // _ITEMS_PER_WORK
        if frames.INITIAL_WINDOW_SIZE in settings:
            self._sender.set_initial_window(settings[frames.INITIAL_WINDOW_SIZE])
        self.has_settings = True
        self._sender.send_frame(frames.SETTINGS, frames.ACK, 0)
