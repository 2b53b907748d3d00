"""One gRPC call: its messages, its deadline, and backpressure in both directions."""

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from discovery.wire.grpc import MESSAGE_PREFIX, GrpcError, Status
from discovery.wire.http2.frames import DEFAULT_WINDOW, MAX_31_BITS
from discovery.wire.http2.receiver import Receiver
from discovery.wire.http2.sender import Sender, Stream

from .calls import Call
from .encoding import OK_TRAILERS, RESPONSE_HEADERS, RequestHead, decode_timeout, decompress, encode_trailers
from .options import GrpcOptions

_WRITABLE_BYTES: Final = 64 * 1024
_SMALL_RESPONSE_BYTES: Final = 1024
"""Size up to which a unary response is sent even if the client has too many unread responses.

A client thus always learns that its write has succeeded.
"""
_SMALL_METADATA_BYTES: Final = 1024
"""Size up to which a call's headers are not counted separately, because the fixed estimate per call covers them."""
_QUEUE_ITEM_BYTES: Final = 48
"""Memory of an empty request in the queue of a stream."""
_STREAMING_BYTES: Final = 12_000
"""Memory of a streaming call's tasks and queues, in addition to the fixed estimate per call."""
_MAX_UPLOADS: Final = 16
_BYTES_PER_WORK: Final = 2048
_PREFIX_BYTES: Final = MESSAGE_PREFIX.size
_pack_prefix: Final = MESSAGE_PREFIX.pack


@dataclass(slots=True)
class Channel:
    """State that the calls of one connection share."""

    sender: Sender
    receiver: Receiver[RequestHead | bytes]
    schedule_flush: Callable[[], None]
    options: GrpcOptions
    client: str = ""
    has_credential: bool = False
    unread_bytes: int = 0
    running_bytes: int = 0
    """Memory that the calls in progress occupy in addition to the fixed estimate per call.

    It consists of long headers, long or decompressed requests, and the bytes that handlers have declared with `hold`.
    """
    uploads: OrderedDict[GrpcCall, None] = field(default_factory=OrderedDict)
    """Calls that are receiving a request larger than the flow control window, oldest first.

    Only the first `_MAX_UPLOADS` calls may receive more data, which limits their memory.
    """
    new_timeouts: dict[GrpcCall, tuple[float, bytes]] = field(default_factory=dict)
    """Start time and encoded timeout of the calls that have no timer yet."""


class GrpcCall(Call):
    # Defaults in the class cost nothing for the small unary calls, which never use them.
    _missing_bytes = 0
    """Number of bytes that the incomplete request message is still missing, once its length is known."""
    _queued_bytes = 0
    """Size of the complete requests that the handler has not taken."""
    _counted_bytes = 0
    """Number of bytes that this call contributes to `Channel.unread_bytes`."""
    _running_bytes = 0
    """Number of bytes that this call contributes to `Channel.running_bytes`."""

    def __init__(self, channel: Channel, stream: Stream, head: RequestHead) -> None:
        self._channel = channel
        self.has_credential = channel.has_credential
        self._stream = stream
        self._uses_gzip = head.uses_gzip
        self._has_sent_headers = False
        self._partial: bytearray | None = None
        self._timer: asyncio.TimerHandle | None = None
        if head.metadata.size > _SMALL_METADATA_BYTES:
            self._add_running(head.metadata.size)
        if head.route.kind != "unary":
            self._add_running(_STREAMING_BYTES)
        Call.__init__(self, head.route, head.metadata, channel.client)

    def hold(self, size: int) -> None:
        if size != self._held_bytes and not self.has_ended:
            self._add_running(size - self._held_bytes)
            Call.hold(self, size)
            self._channel.schedule_flush()

    @property
    def size(self) -> int:
        """Bytes that this call occupies in addition to the fixed estimate per call."""
        return self._counted_bytes + self._running_bytes

    def give_way(self, reason: str) -> None:
        """End the call to free its memory. A unary call that is running may still take effect, so it gets another status."""
        is_running = self.route.kind == "unary" and self._has_all_requests
        self.fail(GrpcError(Status.UNAVAILABLE if is_running else Status.RESOURCE_EXHAUSTED, reason))
        self._discard_requests()

    def _add_running(self, size: int) -> None:
        self._running_bytes += size
        self._channel.running_bytes += size

    def start_timer(self, started_at: float, timeout: bytes) -> None:
        try:
            deadline = started_at + decode_timeout(timeout)
        except GrpcError as error:
            self.fail(error)
            return
        loop = asyncio.get_running_loop()
        self._timer = loop.call_at(deadline, self.expire)

    def stream_closed(self) -> None:
        self.cancel()
        self._channel.new_timeouts.pop(self, None)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._partial is not None or self._running_bytes:
            self._discard_requests()

    # --- Requests -----------------------------------------------------------------------------------------------------

    def data_received(self, data: bytes, is_last: bool) -> None:
        if self.has_ended or self._has_all_requests:
            return
        if self._partial is None:
            size = len(data) - _PREFIX_BYTES
            if size >= 0 and self.route.kind == "unary" and MESSAGE_PREFIX.unpack_from(data) == (False, size):
                self.feed(data[_PREFIX_BYTES:])
                return
            self._partial = bytearray()
        self._partial += data
        try:
            self._read_messages(self._partial, is_last)
        except GrpcError as error:
            self.fail(error)
        if self.has_ended:
            self._discard_requests()
        # The flush also counts the requests in the memory budget.
        self._channel.schedule_flush()

    def _read_messages(self, buffer: bytearray, is_last: bool) -> None:
        limit = self._channel.options.max_message_bytes
        max_unread = self._channel.options.max_unread_bytes
        if self.route.request_limits:
            limit = self.route.request_limits[self._has_sent_headers]
            max_unread = max(max_unread, 2 * limit)
        while not self._has_all_requests and (message := self._take_message(buffer, limit)) is not None:
            self._channel.receiver.work += 1 + len(message) // _BYTES_PER_WORK
            self._end_upload()
            if self.route.kind == "bidi_stream":
                self._queued_bytes += _QUEUE_ITEM_BYTES + len(message)
            elif not self.has_ended:
                self._add_running(len(message))
            self.feed(message)
            # One frame can contain many compressed requests of the largest size.
            if self._queued_bytes > max_unread:
                break
        self._count_unread()
        if self._has_all_requests:
            return
        if self._channel.unread_bytes > max_unread:
            raise GrpcError(Status.RESOURCE_EXHAUSTED, "too many unfinished requests on this connection, send fewer at a time")
        if not is_last:
            self._update_window()
        elif buffer:
            raise GrpcError(Status.INTERNAL, "the request ends in the middle of a message")
        else:
            self.end_requests()

    def _take_message(self, buffer: bytearray, limit: int) -> bytes | None:
        if len(buffer) < _PREFIX_BYTES:
            return None
        is_compressed, size = MESSAGE_PREFIX.unpack_from(buffer)
        if size > limit:
            raise GrpcError(Status.RESOURCE_EXHAUSTED, f"grpc: received message larger than max ({size} vs. {limit})")
        if is_compressed and not self._uses_gzip:
            raise GrpcError(Status.INTERNAL, "grpc: compressed flag set with identity or empty encoding")
        end = _PREFIX_BYTES + size
        self._missing_bytes = max(0, end - len(buffer))
        if self._missing_bytes:
            return None
        message = bytes(buffer[_PREFIX_BYTES:end])
        del buffer[:end]
        try:
            return decompress(message, limit) if is_compressed else message
        except GrpcError:
            # A few bytes of input may have expanded to the limit before the error.
            self._channel.receiver.work += limit // _BYTES_PER_WORK
            raise

    def _request_consumed(self, size: int) -> None:
        if not self.has_ended:
            self._queued_bytes -= _QUEUE_ITEM_BYTES + size
            self._count_unread()
            self._update_window()

    def _update_window(self) -> None:
        if self._queued_bytes or self.has_ended or self._stream.has_request_ended:
            return
        channel = self._channel
        if self._missing_bytes > DEFAULT_WINDOW:
            channel.uploads[self] = None
        if self not in channel.uploads or self in islice(channel.uploads, _MAX_UPLOADS):
            channel.sender.allow_data(self._stream, min(self._missing_bytes + DEFAULT_WINDOW, MAX_31_BITS))
            channel.schedule_flush()

    def _end_upload(self) -> None:
        uploads = self._channel.uploads
        if self in uploads:
            del uploads[self]
            for call in list(islice(uploads, _MAX_UPLOADS - 1, _MAX_UPLOADS)):
                call._update_window()

    def _count_unread(self) -> None:
        size = self._queued_bytes + len(self._partial or b"")
        self._channel.unread_bytes += size - self._counted_bytes
        self._counted_bytes = size

    def _discard_requests(self) -> None:
        self._channel.running_bytes -= self._running_bytes
        self._partial = None
        self._queued_bytes = 0
        self._running_bytes = 0
        self._count_unread()
        self._end_upload()

    # --- Responses ----------------------------------------------------------------------------------------------------

    @property
    def is_writable(self) -> bool:
        return self._stream.unsent_bytes < _WRITABLE_BYTES

    def respond(self, message: bytes) -> None:
        if len(message) > _SMALL_RESPONSE_BYTES:
            self._fail_if_congested()
        Call.respond(self, message)

    def send(self, message: bytes) -> None:
        if self._stream.unsent:
            self._fail_if_congested()
        Call.send(self, message)

    def _fail_if_congested(self) -> None:
        if self._channel.sender.unsent_bytes > self._channel.options.max_unsent_bytes:
            self._finish(Status.RESOURCE_EXHAUSTED, "too many unread responses on this connection, request fewer at a time")

    def _write_message(self, message: bytes) -> None:
        sender = self._channel.sender
        stream = self._stream
        if not self._has_sent_headers:
            self._has_sent_headers = True
            sender.send_headers(stream, RESPONSE_HEADERS)
        prefix = _pack_prefix(False, len(message))
        if len(message) < _WRITABLE_BYTES:
            sender.send_data(stream, prefix + message)
        else:
            # Copying a large message in one step would block the event loop.
            sender.send_data(stream, prefix)
            sender.send_data(stream, message)
        self._channel.schedule_flush()

    def _write_response(self, message: bytes) -> None:
        channel = self._channel
        if self._has_sent_headers or len(message) >= _WRITABLE_BYTES:
            Call._write_response(self, message)
        else:
            channel.sender.send_response(self._stream, RESPONSE_HEADERS, _pack_prefix(False, len(message)) + message, OK_TRAILERS)
            channel.schedule_flush()

    def _write_status(self, status: Status, text: str) -> None:
        trailers = encode_trailers(status, text)
        self._channel.sender.send_trailers(self._stream, trailers if self._has_sent_headers else RESPONSE_HEADERS + trailers)
        self._channel.schedule_flush()
