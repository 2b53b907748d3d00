"""HTTP checks: status 2xx is passing, 429 is a warning, and everything else is critical."""

import asyncio
import ssl as tls
from functools import partial
from typing import Final

from discovery.base.identifiers import join_host_port
from discovery.base.limits import MAX_PORT
from discovery.base.redaction import strip_url
from discovery.model.definitions import CheckSpec
from discovery.validation.check_targets import HttpError, Url

from .http_connection import HttpConnection
from .http_proxy import find_proxy
from .http_request import REDIRECTS, Request, create_request, encode_tunnel_request
from .http_response import Head
from .open_connection import ConnectTimeout, DialError, address_rule, connect
from .result import Result, Tail, critical, passing, warning
from .tls import LoadContext, TlsContexts

_MAX_REQUESTS: Final = 10
_TOO_MANY_REQUESTS: Final = 429


class HttpProbe:
    """Probe that sends an HTTP request. `timeout` is in seconds. The result has the last `limit` bytes of the body."""

    def __init__(self, spec: CheckSpec, timeout: float, limit: int, context: tls.SSLContext | LoadContext | None = None) -> None:
        """Without a `context`, trust the system's CAs."""
        self._spec = spec
        self._timeout = timeout
        self._limit = limit
        self._method = spec.method or "GET"
        self._context = context or partial(TlsContexts().load, spec)
        self._displayed_url = strip_url(spec.http)
        self._first_request: Request | None = None

    async def run(self) -> Result:
        body = Tail(self._limit)
        try:
            head = await self._fetch(body)
        except HttpError as error:
            return critical(f'{self._method.capitalize()} "{self._displayed_url}": {error}')
        status_text = f"{head.status} {head.reason}".rstrip()
        text = f"HTTP {self._method} {self._displayed_url}: {status_text} Output: {body.text}"
        if 200 <= head.status < 300:
            return passing(text)
        return warning(text) if head.status == _TOO_MANY_REQUESTS else critical(text)

    async def _fetch(self, body: Tail) -> Head:
        """Send the request, follow redirects, and return the status and headers of the last response.

        Its body is added to `body`. Raise `HttpError` if no final status arrives.
        """
        request = first = self._first_request = self._first_request or create_request(self._spec)
        clock = asyncio.get_running_loop().time
        deadline = clock() + self._timeout
        for _ in range(_MAX_REQUESTS):
            connection = head = None
            try:
                url = request.url
                if url.port > MAX_PORT:
                    raise HttpError(f"dial tcp: address {url.port}: invalid port")
                # A proxy would resolve the name itself, so the rule could not be applied.
                proxy = find_proxy(url) if address_rule.get() is None else None
                remaining_seconds = deadline - clock()
                context = None
                if "https" in (url.scheme, (proxy or url).scheme):
                    context = self._context if isinstance(self._context, tls.SSLContext) else await self._context()
                    # The target is not to blame for the time that the CA certificates take to load.
                    deadline = clock() + remaining_seconds
                connection = await self._connect(url, proxy, remaining_seconds, context)
                async with asyncio.timeout_at(deadline):
                    head = await self._send(connection, request, proxy, context)
                    if self._spec.disable_redirects or head.status not in REDIRECTS or not head.location:
                        if request.method != "HEAD":
                            await connection.read_body(head, body)
                        return head
            except TimeoutError:
                if head is None:
                    raise HttpError("context deadline exceeded (Client.Timeout exceeded while awaiting headers)") from None
                # The status has decided. As in Consul, the output has the part of the body that was read.
                return head
            except ValueError as error:
                raise HttpError(f"invalid request: {error}") from None
            finally:
                if connection is not None:
                    connection.close(deadline)
            request = request.redirect(head.status, head.location, first.url)
        raise HttpError(f"stopped after {_MAX_REQUESTS} redirects")

    async def _connect(self, url: Url, proxy: Url | None, timeout: float, context: tls.SSLContext | None) -> HttpConnection:
        peer = proxy or url
        address = join_host_port(peer.host, peer.port)
        name = "" if proxy else self._spec.tls_server_name
        try:
            return (await connect(HttpConnection, address, timeout, context if peer.scheme == "https" else None, name))[1]
        except ConnectTimeout:
            raise TimeoutError from None
        except DialError as error:
            raise HttpError(f"proxyconnect tcp: {error}" if proxy else str(error)) from None

    async def _send(
        self, connection: HttpConnection, request: Request, proxy: Url | None, context: tls.SSLContext | None
    ) -> Head:
        url = request.url
        data = request.encode(proxy) if proxy and url.scheme == "http" else request.data
        if proxy and url.scheme == "https":
            assert context is not None
            await connection.open_tunnel(encode_tunnel_request(url, proxy), url, context, self._spec.tls_server_name)
        return await connection.send(data)
