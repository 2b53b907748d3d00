"""Requests of HTTP checks: the headers and the request after a redirect, by the rules of Consul's HTTP client."""

import re
from typing import Final

import msgspec
from multidict import CIMultiDict

from discovery.model.check_targets import DEFAULT_PORTS, Url, encode_name, parse_url, require_valid_head
from discovery.model.definitions import CheckSpec

_DEFAULT_HEADERS: Final = {"User-Agent": "Consul Health Check", "Accept": "text/plain, text/*, */*"}
_SECRET_HEADERS: Final = ("Authorization", "Proxy-Authorization", "WWW-Authenticate", "Cookie", "Cookie2")

REDIRECTS: Final = (301, 302, 303, 307, 308)


class Request(msgspec.Struct, frozen=True):
    method: str
    url: Url
    headers: CIMultiDict[str]
    """Configured headers. `all_headers` adds the others."""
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

    def redirect(self, status: int, location: str, first: Url) -> "Request":
        """Return the request that follows a redirect. `first` is the configured URL. Raises `HttpError`."""
        old, new, headers = self.url, parse_url(location, self.url), self.headers.copy()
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
