"""Parsing of the responses to HTTP checks.

Only the headers that a check uses are parsed, so that an invalid value in another header cannot make the check fail.
"""

import re
import zlib
from collections.abc import Iterator
from functools import partial
from types import SimpleNamespace
from typing import Final, NamedTuple

from httptools import HttpParserError, HttpResponseParser

from discovery.validation.check_targets import HttpError

MAX_HEAD_BYTES: Final = 10 << 20
"""Maximum total size of a response's status lines and headers. Consul has the same limit."""
_MAX_REASON_BYTES: Final = 1024
_STATUS_LINE: Final = re.compile(rb"HTTP/([0-9]\.[0-9]) +([0-9]{3})(?: (.*))?")
_CONTROL: Final = re.compile(rb"[\x00-\x1f\x7f]")
_LENGTH: Final = re.compile(rb"\+?0*[0-9]{1,18}")
_USED_HEADERS: Final = (b"content-length", b"transfer-encoding", b"content-encoding", b"location")
_CHUNKED_HEAD: Final = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n"
"""Artificial response headers that prepare the httptools parser for a single chunked body."""
_GZIP_FORMAT: Final = 16 + zlib.MAX_WBITS
_MAX_INFLATED_BYTES: Final = 256 * 1024
"""Maximum number of bytes that one step of decompression produces. Compressed data can grow a thousandfold."""


class Head(NamedTuple):
    """Parts of the head of a response that a check uses."""

    status: int
    reason: str
    location: str
    length: int | None
    """Length of the body. None if it is in chunks, or ends with the connection."""
    is_chunked: bool
    is_gzip: bool


class HeadReader:
    """Reader of the head of one response. It skips informational responses, and rejects the heads that Consul rejects."""

    def __init__(self) -> None:
        self._received = 0
        self._pending = bytearray()
        self._status: re.Match[bytes] | None = None
        self._headers: dict[bytes, list[bytes]] = {}
        self._name: bytes | None = None

    def feed(self, data: bytes) -> tuple[Head, bytes] | None:
        """Return the head and the start of the body, or None if the head is incomplete. Raises `HttpError`."""
        start = 0
        while (end := data.find(b"\n", start)) >= 0:
            line = bytes(self._pending + data[start:end]).removesuffix(b"\r")
            start = end + 1
            self._pending.clear()
            if self._status is None:
                self._status = _STATUS_LINE.fullmatch(line)
                if self._status is None and line:
                    raise HttpError(f"malformed HTTP response {_show(line)}")
            elif line:
                self._read_header(line)
            elif self._status[2].startswith(b"1") and self._status[2] != b"101":
                self._status = None
                self._headers = {}
                self._name = None
            else:
                return self._create_head(self._status), data[start:]
        self._pending += data[start:]
        self._received += len(data)
        if self._received > MAX_HEAD_BYTES:
            raise HttpError(f"server response headers exceeded {MAX_HEAD_BYTES} bytes")
        return None

    def _read_header(self, line: bytes) -> None:
        is_continuation = line.startswith((b" ", b"\t"))
        if is_continuation and self._name is not None:
            if self._name in self._headers:
                values = self._headers[self._name]
                values[-1] = values[-1] or line.strip()
            return
        name, colon, value = line.partition(b":")
        if is_continuation or not colon:
            raise HttpError(f"malformed header line {_show(line)}")
        self._name = name.lower()
        if self._name in _USED_HEADERS:
            self._headers.setdefault(self._name, []).append(value.strip())

    def _create_head(self, status: re.Match[bytes]) -> Head:
        version, code, reason = status.groups(b"")
        lengths = set(self._headers.get(b"content-length", ())) - {b""}
        encodings = self._headers.get(b"transfer-encoding") if version >= b"1.1" else None
        if len(lengths) > 1:
            raise HttpError("the response has several Content-Length headers with different values")
        if encodings and (len(encodings) > 1 or encodings[0].lower() != b"chunked"):
            raise HttpError(f"unsupported transfer encoding {_show(b', '.join(encodings))}")
        length = None
        if code in (b"204", b"304"):
            length = 0
        elif lengths and not encodings:
            digits = lengths.pop()[:100]
            if not _LENGTH.fullmatch(digits):
                raise HttpError(f"bad Content-Length {_show(digits)}")
            length = int(digits)
        location = self._headers.get(b"location", [b""])[0]
        return Head(
            status=int(code),
            reason=_CONTROL.sub(b" ", reason[:_MAX_REASON_BYTES]).decode(errors="replace"),
            location=_CONTROL.sub(b" ", location).decode(errors="surrogateescape").strip(" "),
            length=0 if code == b"101" else length,
            is_chunked=bool(encodings),
            is_gzip=self._headers.get(b"content-encoding", [b""])[0].lower() == b"gzip",
        )


class BodyReader:
    """Decoder of one response's body.

    Invalid data ends the body without an error: as in Consul, only the status decides the check.
    """

    def __init__(self, head: Head) -> None:
        self.is_complete = head.length == 0
        self._missing = head.length
        self._chunks = _Chunks() if head.is_chunked else None
        self._gzip = zlib.decompressobj(_GZIP_FORMAT) if head.is_gzip else None

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Decode `data`, and yield the result in parts that each take little time to produce. A part may be empty."""
        if self._missing is not None:
            data = data[: self._missing]
            self._missing -= len(data)
            self.is_complete = self._missing == 0
        elif self._chunks is not None:
            data, self.is_complete = self._chunks.decode(data)
        if self._gzip is None:
            yield data
            return
        part = b""
        # After a full part, zlib may have more output although it has consumed all input.
        while data or len(part) == _MAX_INFLATED_BYTES:
            if self._gzip.eof:
                # Several compressed members may follow each other (RFC 1952 section 2.2).
                self._gzip = zlib.decompressobj(_GZIP_FORMAT)
            try:
                part = self._gzip.decompress(data, _MAX_INFLATED_BYTES)
            except zlib.error:
                self.is_complete = True
                return
            data = self._gzip.unused_data if self._gzip.eof else self._gzip.unconsumed_tail
            yield part


class _Chunks:
    """Decoder of chunks (RFC 9112 section 7.1). Trailers are ignored."""

    def __init__(self) -> None:
        self._parts: list[bytes] = []
        self._ends: list[None] = []
        # A parser stores its callbacks, so methods of this object would form a reference cycle.
        callbacks = SimpleNamespace(on_body=self._parts.append, on_message_complete=partial(self._ends.append, None))
        self._parser = HttpResponseParser(callbacks)
        self._parser.set_dangerous_leniencies(
            lenient_headers=True, lenient_optional_cr_before_lf=True, lenient_spaces_after_chunk_size=True
        )
        self._parser.feed_data(_CHUNKED_HEAD)

    def decode(self, data: bytes) -> tuple[bytes, bool]:
        """Return the content of the chunks in `data`, and whether the body has ended."""
        self._parts.clear()
        try:
            self._parser.feed_data(data)
        except HttpParserError:
            return b"".join(self._parts), True
        return b"".join(self._parts), bool(self._ends)


def _show(text: bytes) -> str:
    return repr(text[:100])[1:]
