"""Replies of handlers, and their encoding as HTTP responses in the format of Go's `encoding/json` and `net/http`.

msgspec encodes the JSON. This module adds Go's conventions: `<`, `>` and `&` are escaped, map keys are sorted (but not the fields
of records), and `?pretty` indents by four spaces and ends with a newline.
"""

import asyncio
import functools
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from email.utils import formatdate
from http import HTTPStatus
from typing import Any, Final

import msgspec

from discovery.syntax.duration import Duration
from discovery.syntax.timestamp import Timestamp
from discovery.tasks import runtime
from discovery.telemetry import Sample

from .cache_policy import CachePolicy
from .views import present

JSON: Final = b"Content-Type: application/json\r\n"
ERROR_TEXT: Final = b"Content-Type: text/plain; charset=utf-8\r\n"
NO_TYPE: Final = b""

GZIP_ENCODING: Final = b"Content-Encoding: gzip\r\n"
_GZIP_LEVEL: Final = 1
_GZIP_WBITS: Final = 31
_GZIP_HEADER: Final = b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x00\xff"
_MAX_STORED_BYTES: Final = 1024
"""Maximum size of a body that is wrapped in the gzip format without being compressed.

It fits into one packet anyway, and starting a compressor would take longer than the rest of the request.
"""
_LESS, _GREATER, _AMPERSAND = b"<>&"
"""Characters that Go escapes in JSON, as integers: searching bytes for an integer is several times faster than for a byte string.
"""
_LONG_BODY_BYTES: Final = 4 << 20
"""Minimum size of a body that stays in separate parts. Such a body is not joined into one bytes object, and is not cached."""
_MIN_THREAD_BYTES: Final = 256 * 1024
"""Size in bytes from which a body is compressed in a thread."""
_MAX_WARNINGS: Final = 16
_MAX_WARNING_BYTES: Final = 300


class LazyParts:
    """Body of `size` bytes that is encoded while it is sent, because it is too long to be held in memory."""

    def __init__(self, size: int, encode: Callable[[], Iterator[bytes]]) -> None:
        self.size = size
        self._encode = encode

    def __iter__(self) -> Iterator[bytes]:
        return self._encode()


class Reply(msgspec.Struct, gc=False):
    """Result of a handler, before it is encoded as an HTTP response.

    A long body is in `parts`, and `body` is empty then. `content_type`, `headers` and `leader_headers` are complete header lines.
    `leader_headers` state the time since the last contact with the leader, so they are not cached. Only a reply with a
    `cache_policy` may be cached. `index` is the state index of its data, and `sample` is the metric of request times that cache
    hits update.
    """

    status: int = 200
    body: bytes = b""
    content_type: bytes = NO_TYPE
    headers: bytes = b""
    leader_headers: bytes = b""
    cache_policy: CachePolicy | None = None
    index: int = 0
    close: bool = False
    compressible: bool = True
    sample: Sample | None = None
    parts: Sequence[bytes] | LazyParts = ()

    def count_body_bytes(self) -> int:
        return len(self.body) or (self.parts.size if isinstance(self.parts, LazyParts) else sum(map(len, self.parts)))

    def set_body(self, parts: Sequence[bytes] | LazyParts) -> None:
        """Set the body, which consists of `parts`."""
        if isinstance(parts, LazyParts):
            self.body = b""
            self.parts = parts
            self.compressible = False
            return
        is_long = sum(map(len, parts)) >= _LONG_BODY_BYTES
        if is_long:
            self.body = b""
        elif len(parts) == 1:
            self.body = parts[0]
        else:
            self.body = b"".join(parts)
        self.parts = parts if is_long else ()


def _encode_other_type(value: Any) -> Any:
    if isinstance(value, Duration | Timestamp):
        return str(value)
    if isinstance(value, Mapping):
        return dict(value)
    raise TypeError(f"cannot encode {type(value).__name__} as JSON")


_encoder: Final = msgspec.json.Encoder(enc_hook=_encode_other_type, order="deterministic")


def to_json(value: Any, *, pretty: bool = False) -> bytes:
    """Encode `value` as Go would."""
    data = _encoder.encode(present(value))
    if _LESS in data or _GREATER in data or _AMPERSAND in data:
        data = data.replace(b"<", b"\\u003c").replace(b">", b"\\u003e").replace(b"&", b"\\u0026")
    return msgspec.json.format(data, indent=4) + b"\n" if pretty else data


def header(name: str, value: str) -> bytes:
    """Return a header line. Control characters, which a value cannot contain, become spaces."""
    clean = "".join(c if c.isprintable() else " " for c in value)
    return f"{name}: {clean}\r\n".encode()


def warning_headers(warnings: Iterable[str]) -> bytes:
    """Return a header line in ASCII for each warning. Their size is limited, because reverse proxies reject long heads."""
    texts = list(warnings)
    if len(texts) > _MAX_WARNINGS:
        texts[_MAX_WARNINGS - 1 :] = [f"{len(texts) - _MAX_WARNINGS + 1} more warnings are not shown"]
    escaped = (text[:_MAX_WARNING_BYTES].encode("unicode_escape")[:_MAX_WARNING_BYTES] for text in texts)
    return b"".join(b"X-Discovery-Warning: %s\r\n" % each for each in escaped)


@functools.lru_cache(maxsize=64)
def _status_line(status: int) -> bytes:
    try:
        phrase = HTTPStatus(status).phrase
    except ValueError:
        phrase = "Unknown"
    return f"HTTP/1.1 {status} {phrase}\r\n".encode()


@functools.lru_cache(maxsize=2)
def encode_date_header(unix_seconds: int) -> bytes:
    return f"Date: {formatdate(unix_seconds, usegmt=True)}\r\n".encode()


def date_header() -> bytes:
    """Return the `Date` header for the current time."""
    return encode_date_header(int(runtime.time()))


def accepts_gzip(accept_encoding: str) -> bool:
    """Return whether the `Accept-Encoding` header lists `gzip` with a weight other than zero."""
    for coding in accept_encoding.split(",") if "gzip" in accept_encoding else ():
        name, _, weight = coding.replace(" ", "").partition(";q=")
        if name == "gzip":
            return weight.strip("0.") != "" or not weight
    return False


def gzip(body: bytes) -> bytes:
    """Return `body` in the gzip format. A short one is stored without compression (RFC 1951, section 3.2.4, and RFC 1952)."""
    size = len(body)
    if size > _MAX_STORED_BYTES:
        return zlib.compress(body, _GZIP_LEVEL, _GZIP_WBITS)
    return _GZIP_HEADER + struct.pack("<?HH", True, size, size ^ 0xFFFF) + body + struct.pack("<II", zlib.crc32(body), size)


def is_compressed_in_thread(reply: Reply) -> bool:
    """Return whether the body must be compressed by `compress_in_thread`, because it is long."""
    return reply.compressible and (len(reply.body) >= _MIN_THREAD_BYTES or bool(reply.parts))


async def compress_in_thread(reply: Reply) -> None:
    reply.set_body(await asyncio.to_thread(_gzip_parts, reply.parts or (reply.body,)))
    reply.headers += GZIP_ENCODING
    reply.compressible = False


def _gzip_parts(parts: Iterable[bytes]) -> list[bytes]:
    """Compress a body that consists of `parts` with gzip. Other threads can run between the parts."""
    compressor = zlib.compressobj(_GZIP_LEVEL, zlib.DEFLATED, _GZIP_WBITS)
    return [*(compressor.compress(part) for part in parts), compressor.flush()]


def encode_response(
    reply: Reply, common_headers: bytes, connection_header: bytes, *, compress: bool, with_body: bool = True
) -> tuple[bytes, bytes]:
    """Encode `reply` as an HTTP response in two parts: the status line, and everything else.

    The caller inserts the headers that change with time (`Date`, contact to the leader) between them, so that both can be cached,
    and sends `reply.parts` afterwards. `connection_header` is empty if the response needs none.
    """
    body = reply.body
    headers = reply.headers
    if compress and body:
        body = gzip(body)
        headers += GZIP_ENCODING
    size = len(body) or reply.count_body_bytes()
    length = b"Content-Length: %d\r\n\r\n" % size
    parts = (reply.content_type, common_headers, headers, connection_header, length, body if with_body else b"")
    return _status_line(reply.status), b"".join(parts)
