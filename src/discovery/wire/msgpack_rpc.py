"""Messages of Go's `net/rpc` in MessagePack. A message is a header object, and a body object directly after it:

    request: {"Seq": n, "ServiceMethod": "Service.Method"} body
    reply:   {"Error": "", "Seq": n, "ServiceMethod": "Service.Method"} body

Messages have no length prefix. The parser finds the end of an object by skipping it, and only complete objects are decoded. A
length inside the data therefore cannot cause an allocation before as many bytes have arrived, and the size of a message is
limited.
"""

from collections.abc import Callable
from typing import Final

import msgpack
import msgspec

from . import go_msgpack

FORMAT: Final = 1
"""Version of the message format.

Version 1 is Consul's format, so only requests of later versions have the field `Format` in their header.
"""

_MAX_REQUEST_HEADER_BYTES: Final = 1024
_SHORT_BYTES: Final = 16 << 10
"""Size of the data up to which a scanner's buffer stays small enough to be kept."""

_LONG_BODY_BYTES: Final = 1 << 20

SCANNER_BYTES: Final = 40 << 10
"""Memory that a parser occupies in addition to the received data while a message is incomplete."""

EMPTY_BODY: Final = b"\x80"
"""Body of a reply with an error."""


class RequestHeader(msgspec.Struct, frozen=True, omit_defaults=True):
    """Header of a request. The client chooses `seq`. `service_method` has the form `Service.Method`.

    Servers with etcd's API send `cluster_id` to each other. Consul neither sends nor reads it.
    """

    seq: int = msgspec.field(name="Seq")
    service_method: str = msgspec.field(name="ServiceMethod")
    format: int = msgspec.field(name="Format", default=1)
    cluster_id: str = msgspec.field(name="ClusterID", default="")


class ReplyHeader(msgspec.Struct, frozen=True, omit_defaults=True):
    """Header of a reply. `seq` and `service_method` are those of the request, and `error` is empty if it succeeded.

    `status` is the HTTP status of an error (`is_client_status`), and `kind` the name of its `ErrorKind`. Consul neither sends
    nor reads them.
    """

    error: str = msgspec.field(name="Error")
    seq: int = msgspec.field(name="Seq")
    service_method: str = msgspec.field(name="ServiceMethod")
    status: int = msgspec.field(name="Status", default=0)
    kind: str = msgspec.field(name="Kind", default="")


class Message(msgspec.Struct, frozen=True, gc=False):
    """Request or reply, with both parts encoded."""

    header: bytes
    body: bytes | memoryview
    """Encoded body. A long body is a `memoryview`, because copying it would take long."""


class MalformedStream(ValueError):
    """Stream with invalid MessagePack, or with a message over the limit. The rest of it cannot be parsed."""


_decode_request_header: Final[Callable[[bytes], RequestHeader]] = go_msgpack.make_decoder(RequestHeader)
_decode_reply_header: Final[Callable[[bytes], ReplyHeader]] = go_msgpack.make_decoder(ReplyHeader)


_spare_scanners: Final[list[msgpack.Unpacker]] = []
"""Scanners without data. Creating one takes longer than scanning a usual message."""


def encode_request(seq: int, service_method: str, body: bytes, cluster_id: str = "") -> bytes:
    return go_msgpack.encode_unsorted(RequestHeader(seq, str(service_method), cluster_id=cluster_id)) + body


def encode_reply(seq: int, service_method: str, *body: bytes) -> bytes:
    """Encode the reply to a successful call. The body may consist of several chunks."""
    return b"".join((go_msgpack.encode_unsorted(ReplyHeader("", seq, service_method)), *body))


def encode_error_reply(seq: int, service_method: str, text: str, status: int = 0, kind: str = "") -> bytes:
    """Encode the reply to a failed call. Go's clients expect an empty body after the header."""
    return go_msgpack.encode(ReplyHeader(text, seq, service_method, status, kind)) + EMPTY_BODY


def read_request_header(data: bytes) -> RequestHeader:
    """Decode the header of a request. Raises `go_msgpack.DecodeError`."""
    if len(data) > _MAX_REQUEST_HEADER_BYTES:
        raise go_msgpack.DecodeError(f"request header has {len(data)} bytes, the limit is {_MAX_REQUEST_HEADER_BYTES}")
    header = _decode_request_header(data)
    if header.seq < 0:
        raise go_msgpack.DecodeError(f"the sequence number of a request is negative: {header.seq}")
    return header


def read_reply_header(data: bytes) -> ReplyHeader:
    """Decode the header of a reply. Raises `go_msgpack.DecodeError`."""
    return _decode_reply_header(data)


def find_object_end(data: bytes | bytearray) -> int | None:
    """Return the position after the first object, or None if it is not complete. Raises `MalformedStream`."""
    scanner = msgpack.Unpacker(raw=True, strict_map_key=False, max_buffer_size=max(len(data), 1))
    try:
        scanner.feed(data)
        scanner.skip()
    except msgpack.OutOfData:
        return None
    except (ValueError, msgpack.UnpackException) as error:
        raise MalformedStream(f"invalid message: {str(error) or type(error).__name__}") from error
    return int(scanner.tell())


class MessageParser:
    """Splits a stream into messages. `max_message` limits the size of header and body together, in bytes."""

    def __init__(self, max_message: int) -> None:
        self._max_message = max_message
        self._pending = bytearray()
        """Received data of an incomplete message."""
        self._consumed = 0
        """Position of `_pending` in the stream."""
        self._header_end: int | None = None
        """Position in the stream after the header of an incomplete message, or None if the header is incomplete too."""
        self._scanner: msgpack.Unpacker | None = None
        """Unpacker that finds the end of an incomplete object.

        It is None between objects, because it occupies `SCANNER_BYTES` of memory.
        """
        self._scanner_start = 0
        """Position in the stream that corresponds to the scanner's position 0."""
        self.partial_bytes = 0
        """Size of the received part of an incomplete message."""

    @property
    def partial_header(self) -> bytes:
        """Header of an incomplete message, or nothing if the header is incomplete too."""
        return b"" if self._header_end is None else bytes(self._pending[: self._header_end - self._consumed])

    @property
    def occupied_bytes(self) -> int:
        """Memory that an incomplete message needs. The scanner has a copy of the text or binary value that is incomplete."""
        if self._scanner is None or not self._pending:
            return len(self._pending)
        received = self._consumed + len(self._pending) - self._scanner_start
        # The scanner doubles its buffer whenever that is full.
        return SCANNER_BYTES + len(self._pending) + 2 * (received - int(self._scanner.tell()))

    def clear(self) -> None:
        """Free the memory of an incomplete message. The parser cannot be used afterwards."""
        self._pending = bytearray()
        self.partial_bytes = 0
        self._scanner = None

    def feed(self, data: bytes) -> list[Message]:
        """Process the next data, and return the messages that it completes. Raises `MalformedStream`."""
        start = self._consumed
        ends = self._find_object_ends(data, start + self.partial_bytes + len(data))
        if not self._pending and len(ends) == 2 and ends[1] - start == len(data) <= _SHORT_BYTES:
            self._consumed = ends[1]
            return [Message(data[: ends[0] - start], data[ends[0] - start :])]
        source: bytes | bytearray = data
        if self._pending:
            self._pending += data
            source = self._pending
        messages, consumed = self._split(source, ends)
        self._consumed += consumed
        if source is self._pending and messages and isinstance(messages[-1].body, memoryview):
            self._pending = bytearray()
        elif source is self._pending:
            del self._pending[:consumed]
        elif consumed < len(data):
            self._pending += memoryview(data)[consumed:]
        self.partial_bytes = len(self._pending)
        if self.partial_bytes > self._max_message:
            raise MalformedStream(f"message exceeds {self._max_message} bytes")
        return messages

    def _split(self, source: bytes | bytearray, ends: list[int]) -> tuple[list[Message], int]:
        """Return the complete messages in `source`, in which new objects end at `ends`, and their total size."""
        messages: list[Message] = []
        start = self._consumed
        with memoryview(source) as view:
            for end in ends:
                if self._header_end is None:
                    self._header_end = end
                    continue
                header_start = start - self._consumed
                body_start = self._header_end - self._consumed
                body = view[body_start : end - self._consumed]
                keeps_source = len(body) >= _LONG_BODY_BYTES and end - self._consumed == len(source)
                messages.append(Message(bytes(view[header_start:body_start]), body if keeps_source else bytes(body)))
                self._header_end = None
                start = end
        return messages, start - self._consumed

    def _find_object_ends(self, data: bytes, stream_end: int) -> list[int]:
        """Return the positions in the stream after each object that the new data completes. The data ends at `stream_end`."""
        ends: list[int] = []
        scanner = self._scanner
        is_fresh = scanner is None
        if scanner is None:
            try:
                scanner = _spare_scanners.pop()
            except IndexError:
                # `feed` limits the size.
                scanner = msgpack.Unpacker(raw=True, strict_map_key=False, read_size=256, max_buffer_size=0)
            self._scanner_start = stream_end - len(data) - scanner.tell()
        self._scanner = scanner
        try:
            scanner.feed(data)
            while not ends or ends[-1] < stream_end:
                scanner.skip()
                ends.append(self._scanner_start + scanner.tell())
        except msgpack.OutOfData:
            return ends
        except (ValueError, msgpack.UnpackException) as error:
            raise MalformedStream(f"invalid message: {str(error) or type(error).__name__}") from error
        self._scanner = None
        if is_fresh and len(data) <= _SHORT_BYTES:
            _spare_scanners.append(scanner)
        return ends
