"""Parser for HTTP requests, on httptools.

httptools wraps llhttp, the parser of Node.js, which aiohttp uses as well. It rejects what two parsers could understand
differently: control characters, line folding, contradictory lengths. This module adds the limits and the rules about single
headers.

The lines of the headers are often the same in many requests. They are parsed once and cached.
"""

import functools
import re
from collections.abc import Iterator
from ipaddress import IPv6Address
from itertools import islice
from types import SimpleNamespace
from typing import Final

from httptools import HttpParserError, HttpParserInvalidMethodError, HttpParserUpgrade, HttpRequestParser
from multidict import CIMultiDict, CIMultiDictProxy

from discovery.http.response.reply import accepts_gzip
from discovery.syntax.go_text import clean_text

from .browsers import may_be_browser
from .http_request import Headers, HttpRequest
from .long_reports import cut_note, may_have_long_note

MAX_LINE_BYTES: Final = 64 * 1024
"""Maximum size of the request line and of each header. Keys and filters may be long."""
MAX_HEAD_BYTES: Final = 4 * MAX_LINE_BYTES
_START_BYTES: Final = 16
"""Number of bytes at the start of a request that suffice to tell that the client does not speak HTTP."""
_MAX_HEADERS: Final = 128
_CACHED_HEADERS_BYTES: Final = 2048
"""Maximum size of a request's header lines for which the parsed result is cached."""
_FIELD_BYTES: Final = 50
_END_OF_HEAD: Final = b"\r\n\r\n"
_NOT_ASCII: Final = re.compile(rb"[\x80-\xff]")
_HOST: Final = re.compile(r"[A-Za-z0-9._~!$&'()*+,;=%:\[\]-]*")
"""Characters of a host and its port (RFC 9112, section 3.2). As in Go, their order is not checked."""
_URL_START: Final = re.compile(
    r"[A-Za-z]+://(?:[^/?\[\]]*@)?(?:\[(?P<ipv6>[^/?\]]+)\]|[^/?@:\[\]]+)(?::(?P<port>\d{0,5}))?(?:[/?]|$)"
)
"""Scheme, user, host and port of a URL. What `urlsplit` accepts here depends on the patch release of Python."""
_MAX_ENDS: Final = 2048
"""Maximum number of places (empty lines) that one call of `ChunkedBody.decode` tests for the end of a chunked body."""
_SINGLE_HEADERS: Final = frozenset({"content-length", "transfer-encoding", "host", "origin"})
"""Headers that must not be repeated: they decide where a request ends, or which web page may send it.

Of any other repeated header the first value counts, as in Go. Terraform's provider sends `Content-Type` twice.
"""
_NEUTRAL_HEADERS: Final = frozenset(
    {
        "host", "user-agent", "accept", "accept-encoding", "accept-language", "connection", "content-type", "content-length",
        "x-consul-token", "authorization",
    }
)  # fmt: skip
"""Request headers that need not be copied into a response's cache key.

Of these, `Accept-Encoding` adds only "gzip" to the key, and a token adds only its permissions.
"""


class MalformedRequest(Exception):
    """Request that is not valid HTTP, or exceeds a limit.

    The text describes the kind of fault. It contains no data of the request, which may include tokens, so it can be logged.
    """

    def __init__(self, text: str, status: int = 400) -> None:
        super().__init__(text)
        self.status = status


class RequestParser:
    """Parser for the heads of requests. All connections can share it, because each call parses one complete head."""

    def __init__(self) -> None:
        self._target = bytearray()
        # A parser stores its callbacks, so methods of this object would form a reference cycle.
        self._callbacks = SimpleNamespace(on_url=self._target.extend)
        self._parser = HttpRequestParser(self._callbacks)

    def parse(self, head: bytes, remote: str) -> HttpRequest:
        """Parse `head`, which ends before the empty line. Raises `MalformedRequest`."""
        if len(head) > MAX_LINE_BYTES and len(head := cut_note(head)) > MAX_HEAD_BYTES:
            raise MalformedRequest(f"head longer than {MAX_HEAD_BYTES} bytes", 431)
        line, _, lines = head.partition(b"\r\n")
        if len(line) > MAX_LINE_BYTES:
            raise MalformedRequest("request line too long", 414)
        if b"\n" in line:
            # llhttp would take the rest for a header of an HTTP/0.9 request.
            raise MalformedRequest("line feed in the request line")
        if not line.isascii():
            line = _escape(line)
        self._target.clear()
        try:
            self._parser.feed_data(line + _END_OF_HEAD)
            method = self._parser.get_method().decode()
        except (HttpParserError, HttpParserUpgrade) as error:
            self._parser = HttpRequestParser(self._callbacks)
            raise _describe(error) from None
        is_http_1_0 = not line.endswith(b" HTTP/1.1")
        if is_http_1_0:
            self._parser = HttpRequestParser(self._callbacks)
            if not line.endswith(b" HTTP/1.0"):
                raise MalformedRequest("unsupported protocol version")
        target = self._target.decode()
        if target[0] != "/" and not _is_complete_url(target) and (method, target) != ("OPTIONS", "*"):
            raise MalformedRequest("request target is neither a path nor a complete URL")
        parse = _parse_headers if len(lines) <= _CACHED_HEADERS_BYTES and lines.isascii() else _parse_headers.__wrapped__
        headers = parse(lines, is_http_1_0)
        return HttpRequest(method, target, headers.fields, headers, remote)

    @staticmethod
    def check_start(data: bytes) -> None:
        """Raise `MalformedRequest` if an incomplete head is too long, or is not HTTP, as from a TLS client on a plain port.

        A head whose lines end without a carriage return would never be complete, although its client waits for the response.
        """
        if b"\n\n" in data or b"\n\r\n" in data:
            raise MalformedRequest("line ends without a carriage return")
        if len(data) > MAX_HEAD_BYTES and not may_have_long_note(data):
            raise MalformedRequest(f"head longer than {MAX_HEAD_BYTES} bytes", 431)
        try:
            HttpRequestParser(None).feed_data(_escape(data[:_START_BYTES]))
        except HttpParserError as error:
            raise _describe(error) from None


def _escape(line: bytes) -> bytes:
    """Escape the bytes outside of ASCII for llhttp. Go accepts them in the target, and curl sends them in the query string."""
    return _NOT_ASCII.sub(lambda byte: b"%%%02X" % ord(byte[0]), line)


def _is_complete_url(target: str) -> bool:
    """Return whether `target` has a host, and a valid port or none (RFC 9112, section 3.2.2).

    llhttp checks only the characters of a target. It accepts `http://a:x/`, and any text after `*`.
    """
    url = _URL_START.match(target)
    if url is None or int(url["port"] or 0) > 65535:
        return False
    try:
        IPv6Address(url["ipv6"] or "::")
    except ValueError:
        return False
    return True


def _describe(error: HttpParserError | HttpParserUpgrade) -> MalformedRequest:
    """Convert an error of httptools to `MalformedRequest`. Its text is safe to log, because llhttp never quotes the request."""
    if isinstance(error, HttpParserUpgrade):
        return MalformedRequest("method CONNECT not allowed", 405)
    if isinstance(error, HttpParserInvalidMethodError):
        return MalformedRequest("invalid method")
    return MalformedRequest(str(error))


class _HeaderCollector:
    """Receiver of the headers that httptools finds."""

    def __init__(self) -> None:
        self.parser = HttpRequestParser(self)
        self.headers: list[tuple[str, str]] = []
        self.keep_alive = False

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers.append((name.decode(), value.rstrip(b" \t").decode("utf-8", "surrogateescape")))

    def on_headers_complete(self) -> None:
        self.keep_alive = self.parser.should_keep_alive()


@functools.lru_cache(maxsize=1024)
def _parse_headers(lines: bytes, is_http_1_0: bool) -> Headers:
    """Parse the header lines of a request. Raises `MalformedRequest`."""
    collector = _HeaderCollector()
    try:
        collector.parser.feed_data(b"GET / HTTP/1.%d\r\n%b%b" % (not is_http_1_0, lines, _END_OF_HEAD if lines else b"\r\n"))
    except HttpParserUpgrade:
        pass  # The server may ignore the request to change the protocol (RFC 9110, section 7.8).
    except HttpParserError as error:
        raise _describe(error) from None
    finally:
        # The parser refers to the methods of the collector.
        del collector.parser
    headers = CIMultiDict(collector.headers)
    _check_headers(headers, is_http_1_0)
    content_length = int(headers.get("Content-Length", 0))
    is_chunked = "Transfer-Encoding" in headers
    expects_continue = headers.get("Expect", "").lower() == "100-continue"
    is_cacheable = collector.keep_alive and not (is_http_1_0 or content_length or is_chunked or "Expect" in headers)
    # The response cache ignores `Host`, and would bypass the check of a browser's requests.
    is_browser = may_be_browser(headers)
    return Headers(
        fields=CIMultiDictProxy(headers),
        is_http_1_0=is_http_1_0,
        keep_alive=collector.keep_alive,
        content_length=content_length,
        is_chunked=is_chunked,
        expects_continue=expects_continue,
        accepts_gzip=accepts_gzip(headers.get("Accept-Encoding", "")),
        is_from_browser="Origin" in headers or "Sec-Fetch-Site" in headers,
        may_be_browser=is_browser,
        token=clean_text(_find_token(headers)),
        namespace=headers.get("X-Consul-Namespace", ""),
        response_variant=_response_variant(headers) if is_cacheable and not is_browser else None,
        size=len(lines) + _FIELD_BYTES * len(headers),
    )


def create_get_request(target: str) -> HttpRequest:
    """Return a request without headers, for a caller inside this process."""
    head = _parse_headers(b"", True)
    return HttpRequest("GET", target, head.fields, head)


def _check_headers(headers: CIMultiDict[str], is_http_1_0: bool) -> None:
    if len(headers) > _MAX_HEADERS:
        raise MalformedRequest(f"more than {_MAX_HEADERS} headers", 431)
    names = [name.lower() for name, _value in headers.items()]
    for name in _SINGLE_HEADERS.intersection(names):
        if names.count(name) > 1:
            raise MalformedRequest(f"duplicate {name} header")
    if any(len(name) + len(value) > MAX_LINE_BYTES for name, value in headers.items()):
        raise MalformedRequest(f"header longer than {MAX_LINE_BYTES} bytes", 431)
    if "host" not in names and not is_http_1_0:
        raise MalformedRequest("missing required Host header")
    if not _HOST.fullmatch(headers.get("Host", "")):
        raise MalformedRequest("malformed Host header")
    if "transfer-encoding" in names and (is_http_1_0 or headers["Transfer-Encoding"].lower() != "chunked"):
        raise MalformedRequest("unsupported Transfer-Encoding")


def _find_token(headers: CIMultiDict[str]) -> str:
    if token := headers.get("X-Consul-Token", ""):
        return token
    scheme, _, token = headers.get("Authorization", "").partition(" ")
    return token.strip() if scheme == "Bearer" else ""


def _response_variant(headers: CIMultiDict[str]) -> str:
    """Return the headers that may affect the response, as a part of the cache key."""
    accepted = headers.get("Accept-Encoding", "")
    if ";" not in accepted and _NEUTRAL_HEADERS.issuperset(name.lower() for name in headers):
        return "gzip" if "gzip" in accepted else ""
    return "\n".join(f"{name}:{value}" for name, value in headers.items())


# --- Bodies ----------------------------------------------------------------------------------------------------------


class SizedBody:
    """Body whose length is known from `Content-Length`."""

    def __init__(self, size: int) -> None:
        self._missing = size

    @property
    def is_complete(self) -> bool:
        return self._missing == 0

    def decode(self, data: bytes) -> tuple[bytes, int]:
        """Return the part of the body that `data` starts with, and the number of bytes that it occupied."""
        part = data[: self._missing]
        self._missing -= len(part)
        return part, len(part)


class _ChunkCollector:
    """Receiver of the parts of a body that httptools finds."""

    def __init__(self) -> None:
        self.parts: list[bytes] = []
        self.is_complete = False

    def on_body(self, part: bytes) -> None:
        self.parts.append(part)

    def on_message_complete(self) -> None:
        self.is_complete = True


class ChunkedBody:
    """Body in chunks (RFC 9112, section 7.1). Trailers are ignored."""

    def __init__(self) -> None:
        self._chunks = _ChunkCollector()
        self._parser = HttpRequestParser(self._chunks)
        self._parser.feed_data(b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n")

    @property
    def is_complete(self) -> bool:
        return self._chunks.is_complete

    def decode(self, data: bytes) -> tuple[bytes, int]:
        """Return the part of the body that `data` contains, and the number of bytes it occupied. Raises `MalformedRequest`.

        If `data` has thousands of empty lines, decode only its beginning, so that the caller can pause.
        """
        self._chunks.parts.clear()
        view = memoryview(data)
        start = 0
        try:
            for end in islice(_possible_ends(data), _MAX_ENDS):
                self._parser.feed_data(view[start:end])
                start = end
                if self.is_complete:
                    break
        except HttpParserError as error:
            raise _describe(error) from None
        return b"".join(self._chunks.parts), start


def _possible_ends(data: bytes) -> Iterator[int]:
    """Yield each position in `data` at which a chunked body might end, and finally the length of `data`.

    httptools does not tell where a body ends, but a chunked body always ends with an empty line. So the candidates are the
    positions after each empty line, and the first three positions, in case the empty line began in the previous data.
    """
    yield from range(1, min(4, len(data)))
    end = data.find(_END_OF_HEAD) + 4
    while end >= 4:
        yield end
        end = data.find(_END_OF_HEAD, end - 3) + 4
    yield len(data)
