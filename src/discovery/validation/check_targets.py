"""Parsing of the URLs and addresses of checks. The code that runs checks and the code that warns about them both use it.

The URL parsers of Python and aiohttp are not used, because they decode, normalize or reject parts that the target must receive
exactly as configured.
"""

import base64
import re
from collections.abc import Mapping, Sequence
from typing import Final
from urllib.parse import quote, unquote, unquote_to_bytes

import msgspec

from discovery.base.limits import MAX_PORT

DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_REFERENCE: Final = re.compile(r"(?:([A-Za-z][A-Za-z0-9+.-]*):)?(?://([^/?#]*))?([^?#]*)(\?[^#]*)?")
"""Scheme, authority, path and query (RFC 3986 appendix B)."""
_HOST_AND_PORT: Final = re.compile(r"(?:\[([^\[\]]+)\]|([^\[\]:]*))(?::([0-9]{0,10}))?")
_TOKEN: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+")
_CONTROL: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
_INVALID_ESCAPE: Final = re.compile(r"%(?![0-9A-Fa-f]{2})")
_UNSENDABLE: Final = re.compile(r"[ \udc80-\udcff]")
"""Characters that must be escaped in a query: the space, and bytes of a `Location` header that are not UTF-8.

A space would end the target in the request line.
"""
_PATH_CHARACTERS: Final = "/%!$&'()*+,;=:@[]"
ADDRESS: Final = re.compile(r"(?:\[([^\[\]]*)\]|([^\[\]:]*)):([^\[\]:]*)")
_HOST: Final = re.compile(rb"[\w.:-]+(?:%[\w.-]+)?")
"""Pattern for a host name, or an IP address with an optional zone.

It excludes spaces and null bytes, because the system's resolver would silently ignore the text after them.
"""


class HttpError(Exception):
    """HTTP request of a check that cannot be sent, or got no valid response.

    The message becomes check output, and has no password.
    """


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
                path = base.path
                query = query or base.query
            elif not path.startswith("/"):
                path = f"{base.path.rpartition('/')[0]}/{path}"
            return msgspec.structs.replace(base, path=_remove_dot_segments(path), query=query)
        scheme = scheme or base.scheme
        path = _remove_dot_segments(path)
    scheme = (scheme or "").lower()
    if scheme not in DEFAULT_PORTS:
        raise HttpError(f'unsupported protocol scheme "{scheme}"')
    userinfo, at, authority = (authority or "").rpartition("@")
    if not authority:
        raise HttpError("http: no Host in request URL")
    authority, host, port = _parse_authority(authority)
    return Url(scheme, userinfo if at else None, authority, host, int(port or DEFAULT_PORTS[scheme]), path, query)


def _parse_authority(authority: str) -> tuple[str, str, str]:
    """Return the value of the `Host` header, the host to connect to, and the port, which may be empty."""
    parts = _HOST_AND_PORT.fullmatch(authority)
    if parts is None:
        raise HttpError("invalid host or port in URL: expected host, host:port or [address]:port")
    address, name, port = parts.groups("")
    if address:
        host = address.replace("%25", "%")
        shown = f"[{address.partition('%')[0]}]" if ":" in address else address
    else:
        host = shown = encode_name(unquote(name))
    if host and not is_valid_host(host):
        raise HttpError(f"invalid host name {host!r}")
    # As in TCP checks, a port without a host is one of this machine.
    return f"{shown}:{port}" if port else shown, host or "localhost", port


def encode_name(name: str) -> str:
    """Return a host name in ASCII. Raises `HttpError`."""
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


def is_valid_host(host: str) -> bool:
    """Return whether `host` can be looked up: it has no empty or overlong label, and no character that names cannot have."""
    try:
        return _HOST.fullmatch(host.encode("idna")) is not None
    except UnicodeError:
        return False


def require_valid_head(method: str, headers: Mapping[str, Sequence[str]] | None) -> None:
    """Raise `HttpError` if a request cannot have this method or these headers. An empty method is GET."""
    if method and not _TOKEN.fullmatch(method):
        raise HttpError(f"invalid method {method!r}")
    for name, values in (headers or {}).items():
        if not _TOKEN.fullmatch(name):
            raise HttpError(f"invalid header field name {name!r}")
        if any(_CONTROL.search(value) for value in values):
            raise HttpError(f"invalid control character in the value of the header {name!r}")


def explain_request(url: str, method: str, headers: Mapping[str, Sequence[str]] | None) -> str:
    """Return the reason why an HTTP check cannot send this request, or an empty text if it can."""
    if not url.lower().startswith(("http://", "https://")):
        return "the URL must begin with http:// or https://"
    try:
        require_valid_head(method, headers)
        return _explain_port(str(parse_url(url).port))
    except HttpError as error:
        return str(error)


def explain_address(address: str) -> str:
    """Return the reason why `address` is not a usable `host:port`, or an empty text if it is.

    The port may be a service name, such as `ssh`.
    """
    parts = ADDRESS.fullmatch(address)
    if parts is None or not re.fullmatch(r"[+-]?[0-9A-Za-z][\w-]*", parts[3]):
        return "expected host:port or [IPv6 address]:port, without a scheme"
    if (host := parts[1] or parts[2]) and not is_valid_host(host):
        return "the host is neither a valid name nor an IP address"
    return _explain_port(parts[3]) if re.fullmatch(r"[+-]?[0-9]+", parts[3]) else ""


def _explain_port(number: str) -> str:
    digits = number.lstrip("+").lstrip("0")
    is_valid = digits.isdecimal() and len(digits) <= len(str(MAX_PORT)) and int(digits) <= MAX_PORT
    return "" if is_valid else f"the port must be from 1 to {MAX_PORT}"
