"""Requests of HTTP checks: the URL, the headers and the request after a redirect, by the rules of Consul's HTTP client.

The URL parsers of Python and aiohttp decode, normalize or refuse parts that the target must receive as they were configured.
"""

import base64
import re
from typing import Final
from urllib.parse import quote, unquote, unquote_to_bytes

import msgspec
from multidict import CIMultiDict

from discovery.model.definitions import CheckSpec

from .open_connection import is_valid_host

_PORTS: Final = {"http": 80, "https": 443}
_REFERENCE: Final = re.compile(r"(?:([A-Za-z][A-Za-z0-9+.-]*):)?(?://([^/?#]*))?([^?#]*)(\?[^#]*)?")
"""Scheme, authority, path and query (RFC 3986 appendix B)."""
_HOST_AND_PORT: Final = re.compile(r"(?:\[([^\[\]]+)\]|([^\[\]:]*))(?::([0-9]{0,10}))?")
_TOKEN: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+")
_CONTROL: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
_INVALID_ESCAPE: Final = re.compile(r"%(?![0-9A-Fa-f]{2})")
_UNSENDABLE: Final = re.compile(r"[ \udc80-\udcff]")
"""Space, which would end the target in the request line, and the bytes of a `Location` that are not UTF-8."""
_PATH_CHARACTERS: Final = "/%!$&'()*+,;=:@[]"
_DEFAULT_HEADERS: Final = {"User-Agent": "Consul Health Check", "Accept": "text/plain, text/*, */*"}
_SECRET_HEADERS: Final = ("Authorization", "Proxy-Authorization", "WWW-Authenticate", "Cookie", "Cookie2")

REDIRECTS: Final = (301, 302, 303, 307, 308)


class HttpError(Exception):
    """Request that cannot be sent, or that got no valid response. The message is for the output, and has no password."""


class Url(msgspec.Struct, frozen=True):
    scheme: str
    userinfo: str | None
    authority: str
    """Host and port for the `Host` header."""
    host: str
    """ASCII name or IP address to connect to."""
    port: int
    path: str
    query: str
    """Query with its question mark, or empty."""

    @property
    def target(self) -> str:
        return (self.path or "/") + self.query

    @property
    def authorization(self) -> str | None:
        """Value for basic authentication (RFC 7617), or None if the URL has no user."""
        if self.userinfo is None:
            return None
        user, _, password = self.userinfo.encode(errors="surrogateescape").partition(b":")
        return "Basic " + base64.b64encode(unquote_to_bytes(user) + b":" + unquote_to_bytes(password)).decode()


def parse_url(text: str, base: Url | None = None) -> Url:
    """Parse an HTTP URL, or a reference that is relative to `base` (RFC 3986 section 5.2). Raises `HttpError`."""
    if _CONTROL.search(text) or "\t" in text:
        raise HttpError("invalid control character in URL")
    parts = _REFERENCE.match(text)
    assert parts is not None, "each part of the pattern is optional"
    scheme, authority, path, query = parts.groups()
    if _INVALID_ESCAPE.search(path):
        raise HttpError("invalid URL escape: write a percent sign as %25")
    path = quote(path, _PATH_CHARACTERS, errors="surrogateescape")
    query = _UNSENDABLE.sub(lambda found: quote(found[0], errors="surrogateescape"), query or "")
    if base is not None:
        if scheme is None and authority is None:
            if not path:
                path, query = base.path, query or base.query
            elif not path.startswith("/"):
                path = f"{base.path.rpartition('/')[0]}/{path}"
            return msgspec.structs.replace(base, path=_remove_dot_segments(path), query=query)
        scheme, path = scheme or base.scheme, _remove_dot_segments(path)
    scheme = (scheme or "").lower()
    if scheme not in _PORTS:
        raise HttpError(f'unsupported protocol scheme "{scheme}"')
    userinfo, at, authority = (authority or "").rpartition("@")
    if not authority:
        raise HttpError("http: no Host in request URL")
    authority, host, port = _parse_authority(authority)
    return Url(scheme, userinfo if at else None, authority, host, int(port or _PORTS[scheme]), path, query)


def _parse_authority(authority: str) -> tuple[str, str, str]:
    """Return the value of the `Host` header, the host to connect to, and the port, which may be empty."""
    parts = _HOST_AND_PORT.fullmatch(authority)
    if parts is None:
        raise HttpError("invalid host or port in URL: expected host, host:port or [address]:port")
    address, name, port = parts.groups("")
    if address:
        host, shown = address.replace("%25", "%"), f"[{address.partition('%')[0]}]" if ":" in address else address
    else:
        host = shown = _encode_name(unquote(name))
    if host and not is_valid_host(host):
        raise HttpError(f"invalid host name {host!r}")
    # As in TCP checks, a port without a host is one of this machine.
    return f"{shown}:{port}" if port else shown, host or "localhost", port


def _encode_name(name: str) -> str:
    try:
        return name if name.isascii() else name.encode("idna").decode()
    except UnicodeError:
        raise HttpError(f"invalid host name {name!r}") from None


def _remove_dot_segments(path: str) -> str:
    kept: list[str] = []
    segments = path.split("/")[1:]
    for segment in segments:
        if segment == "..":
            del kept[-1:]
        elif segment != ".":
            kept.append(segment)
    if segments and segments[-1] in (".", ".."):
        kept.append("")
    return "".join(f"/{segment}" for segment in kept)


class Request(msgspec.Struct, frozen=True):
    method: str
    url: Url
    headers: CIMultiDict[str]
    """Configured headers. `all_headers` adds the others."""
    body: bytes
    referer: str = ""

    def all_headers(self) -> CIMultiDict[str]:
        """Return the headers to send."""
        headers = CIMultiDict(Host=_encode_name(self.headers.get("Host") or self.url.authority))
        headers.extend((name, value) for name, value in self.headers.items() if name.lower() != "host")
        for name, value in (*_DEFAULT_HEADERS.items(), ("Authorization", self.url.authorization), ("Referer", self.referer)):
            if value and not headers.get(name):
                headers[name] = value
        if self.body or self.method in ("POST", "PUT", "PATCH"):
            headers["Content-Length"] = str(len(self.body))
        if self.method != "HEAD" and "Range" not in headers:
            headers.setdefault("Accept-Encoding", "gzip")
        headers.setdefault("Connection", "close")
        return headers

    def redirect(self, status: int, location: str, first: Url) -> "Request":
        """Return the request that follows a redirect. `first` is the configured URL. Raises `HttpError`."""
        old, new, headers = self.url, parse_url(location, self.url), self.headers.copy()
        if new.authority != old.authority or re.match(r"\w+://", location):
            headers.popall("Host", None)
        same_port = new.port == first.port or (first.port, new.port) == (_PORTS["http"], _PORTS["https"])
        if not same_port or not f".{new.host}".lower().endswith(f".{first.host}".lower()):
            for name in _SECRET_HEADERS:
                headers.popall(name, None)
        referer = "" if (old.scheme, new.scheme) == ("https", "http") else f"{old.scheme}://{old.authority}{old.path}{old.query}"
        if status in (307, 308):
            return Request(self.method, new, headers, self.body, referer)
        return Request("HEAD" if self.method == "HEAD" else "GET", new, headers, b"", referer)


def create_request(spec: CheckSpec) -> Request:
    """Return the first request of a check. Raises `HttpError`."""
    method = spec.method or "GET"
    if not _TOKEN.fullmatch(method):
        raise HttpError(f"invalid method {method!r}")
    headers: CIMultiDict[str] = CIMultiDict()
    for name, values in (spec.header or {}).items():
        if not _TOKEN.fullmatch(name):
            raise HttpError(f"invalid header field name {name!r}")
        if any(_CONTROL.search(value) for value in values):
            raise HttpError(f"invalid control character in the value of the header {name!r}")
        # These describe how the body is sent, which the client decides.
        if name.lower() not in ("content-length", "transfer-encoding", "trailer"):
            headers.extend((name, value.strip(" \t")) for value in values)
    return Request(method, parse_url(spec.http), headers, spec.body.encode())
