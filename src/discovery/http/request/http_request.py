"""HTTP request, as all handlers receive it."""

from contextlib import ExitStack
from typing import TYPE_CHECKING

import msgspec
from multidict import CIMultiDictProxy

from discovery.model.lookups import Use

if TYPE_CHECKING:
    from aiohttp import StreamReader
    from aiohttp.web import BaseRequest


class Headers(msgspec.Struct, frozen=True, gc=False):
    """Headers of a request, with the values that were parsed from them. Requests with equal headers share one object.

    `content_length` is 0 without a body, and `is_chunked` means that the body's length is unknown. `response_variant` contains
    the headers that may affect the response to a GET request, or is None if the response must not be cached. `is_from_browser`
    means that the request names the origin of a web page, as each write of a browser does. `may_be_browser` also covers its
    reads. `token` and `namespace` are the ACL token and the Consul namespace in the headers.
    """

    fields: CIMultiDictProxy[str]
    is_http_1_0: bool
    keep_alive: bool
    content_length: int
    is_chunked: bool
    expects_continue: bool
    accepts_gzip: bool
    is_from_browser: bool
    may_be_browser: bool
    token: str
    namespace: str
    response_variant: str | None
    size: int = 0
    """Approximate bytes of the parsed headers."""


class HttpRequest(msgspec.Struct):
    """HTTP request. `target` is the path with the query string, or a complete URL.

    `remote` is the IP address of the client, or empty for a Unix socket. `body` is complete, unless `aiohttp` is set: then
    aiohttp receives the body, and it can send a response in parts. `cache_key` is the key under which the response may be cached.
    """

    method: str
    target: str
    headers: CIMultiDictProxy[str]
    head: Headers
    remote: str = ""
    body: bytes = b""
    aiohttp: BaseRequest | None = None
    cache_key: str | None = None
    streams_body: bool = False
    """Whether the handler passes the body on in parts, so that it does not accumulate in memory."""
    endpoint: str = "HTTP"
    """Method and route, such as `GET /v1/kv/`, under which the scheduler records this request's CPU time."""
    certificate_end: str = ""
    """End of the validity of the client's certificate, as OpenSSL writes it. Empty if no certificate was verified."""
    uses: dict[Use, bool] | None = None
    """Services that the request has looked up, for its cached response (`http/lookups.py`)."""
    is_lookup_counted: bool = False
    holds: ExitStack | None = None
    """For a configured watch: keeps the lookup open after the response, until the watch closes it."""

    @property
    def content(self) -> StreamReader:
        """Body that aiohttp receives."""
        assert self.aiohttp is not None
        return self.aiohttp.content
