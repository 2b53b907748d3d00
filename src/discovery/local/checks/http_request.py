"""Requests of HTTP checks: the headers and the request after a redirect, by the rules of Consul's HTTP client."""

import re
from functools import cached_property
from typing import Final

import msgspec
from multidict import CIMultiDict

from discovery.base.identifiers import join_host_port
from discovery.model.definitions import CheckSpec
from discovery.validation.check_targets import DEFAULT_PORTS, Url, encode_name, parse_url, require_valid_head

_DEFAULT_HEADERS: Final = {"User-Agent": "Consul Health Check", "Accept": "text/plain, text/*, */*"}
_SECRET_HEADERS: Final = ("Authorization", "Proxy-Authorization", "WWW-Authenticate", "Cookie", "Cookie2")

REDIRECTS: Final = (301, 302, 303, 307, 308)


class Request(msgspec.Struct, frozen=True, dict=True):
    method: str
    url: Url
    headers: CIMultiDict[str]
    """Headers from the check's definition. `all_headers` adds automatic ones, such as `Host` and `Content-Length`."""
    body: bytes
    referer: str = ""

    def all_headers(self) -> CIMultiDict[str]:
        """Return the headers to send."""
        headers = CIMultiDict(Host=encode_name(self.headers.get("Host") or self.url.authority))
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

    @cached_property
    def data(self) -> bytes:
        """Encoded request for a direct connection without a proxy.

        It is cached, because each run of the check sends the same bytes.
        """
        return self.encode(None)

    def encode(self, proxy: Url | None) -> bytes:
        """Encode the request for the target or, if `proxy` is given, for that HTTP proxy. Raises `HttpError` and `ValueError`."""
        headers = self.all_headers()
        target = self.url.target
        if self.method == "CONNECT":
            target = join_host_port(self.url.host, self.url.port)
        elif proxy is not None:
            # The proxy takes the host from the request line.
            target = f"{self.url.scheme}://{headers['Host']}{target}"
        return _encode_head(self.method, target, headers, proxy) + self.body

    def redirect(self, status: int, location: str, first: Url) -> Request:
        """Return the request that follows a redirect. `first` is the configured URL. Raises `HttpError`."""
        old = self.url
        new = parse_url(location, self.url)
        headers = self.headers.copy()
        if new.authority != old.authority or re.match(r"\w+://", location):
            headers.popall("Host", None)
        same_port = new.port == first.port or (first.port, new.port) == (DEFAULT_PORTS["http"], DEFAULT_PORTS["https"])
        if not same_port or not f".{new.host}".lower().endswith(f".{first.host}".lower()):
            for name in _SECRET_HEADERS:
                headers.popall(name, None)
        referer = "" if (old.scheme, new.scheme) == ("https", "http") else f"{old.scheme}://{old.authority}{old.path}{old.query}"
        if status in (307, 308):
            return Request(self.method, new, headers, self.body, referer)
        return Request("HEAD" if self.method == "HEAD" else "GET", new, headers, b"", referer)


def create_request(spec: CheckSpec) -> Request:
    """Return the first request of a check. Raises `HttpError`."""
    require_valid_head(spec.method, spec.header)
    headers: CIMultiDict[str] = CIMultiDict()
    for name, values in (spec.header or {}).items():
        # These describe how the body is sent, which the client decides.
        if name.lower() not in ("content-length", "transfer-encoding", "trailer"):
            headers.extend((name, value.strip(" \t")) for value in values)
    return Request(spec.method or "GET", parse_url(spec.http), headers, spec.body.encode())


def encode_tunnel_request(url: Url, proxy: Url) -> bytes:
    """Return the request that asks `proxy` for a connection to the host of `url` (RFC 9110 section 9.3.6)."""
    address = join_host_port(url.host, url.port)
    return _encode_head("CONNECT", address, CIMultiDict({"Host": address, "User-Agent": _DEFAULT_HEADERS["User-Agent"]}), proxy)


def _encode_head(method: str, target: str, headers: CIMultiDict[str], proxy: Url | None) -> bytes:
    """Encode the request line and the headers. `parse_url` and `require_valid_head` have already rejected line breaks in them."""
    if proxy is not None and proxy.authorization:
        headers["Proxy-Authorization"] = proxy.authorization
    lines = "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
    return f"{method} {target} HTTP/1.1\r\n{lines}\r\n".encode(errors="surrogateescape")
