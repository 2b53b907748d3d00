"""Use of aiohttp for checks: it sends a request unchanged and only once, and receives the reduced head of the response."""

import asyncio
import functools
import ipaddress
import os
import socket
import ssl as tls
from typing import Final

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from aiohttp.client_proto import ResponseHandler
from yarl import URL

from discovery.model.check_targets import HttpError, Url, parse_url
from discovery.model.definitions import CheckSpec
from discovery.model.identifiers import join_host_port
from discovery.model.limits import MAX_PORT

from .http_request import REDIRECTS, Request, create_request
from .http_response import MAX_HEAD_BYTES, HeadReader
from .open_connection import DialError, address_rule, dial_error, resolve, split_address
from .result import Tail

_MAX_REQUESTS: Final = 10
_MAX_BODY_BYTES: Final = 16 << 20
"""Size at which reading stops, so that an endless body does not occupy the agent until the timeout."""
_Address = ipaddress.IPv4Address | ipaddress.IPv6Address


def find_proxy(url: Url) -> Url | None:
    """Return the proxy for `url`, or None for a direct connection. Raises `HttpError` if the variable is invalid.

    `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY` decide, by the rules of Go's `httpproxy`.
    """
    variable = f"{url.scheme.upper()}_PROXY"
    proxy = _read_variable(variable)
    if not proxy:
        return None
    host = url.host.lower().removesuffix(".")
    address = _parse_address(host)
    if f".{host}".endswith(".localhost") or (address is not None and (address.is_loopback or address.is_unspecified)):
        return None
    if any(_is_excluded(entry.strip(), host, address, url.port) for entry in _read_variable("NO_PROXY").lower().split(",")):
        return None
    try:
        return parse_url(proxy if "://" in proxy else f"http://{proxy}")
    except HttpError as error:
        raise HttpError(f"invalid proxy address in {variable}: {error}") from None


def _read_variable(name: str) -> str:
    return os.environ.get(name) or os.environ.get(name.lower(), "")


def _parse_address(host: str) -> _Address | None:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return None
    return (address.ipv4_mapped or address) if isinstance(address, ipaddress.IPv6Address) else address


def _is_excluded(entry: str, host: str, address: _Address | None, port: int) -> bool:
    """Return whether an entry of `NO_PROXY` matches: `*`, a network, an address, `domain`, or `.domain` for subdomains only."""
    if entry == "*":
        return True
    try:
        entry, entry_port = split_address(entry)
    except DialError:
        entry_port = port
    if not entry or entry_port != port:
        return False
    if address is not None:
        try:
            return address in ipaddress.ip_network(entry, strict=False)
        except ValueError:
            return False
    entry = entry.removeprefix("*").removesuffix(".") if entry.startswith("*.") else entry.removesuffix(".")
    return host.endswith(entry) if entry.startswith(".") else f".{host}".endswith(f".{entry}")


class _Protocol(ResponseHandler):
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop)
        self._head: HeadReader | None = HeadReader()

    def data_received(self, data: bytes) -> None:
        if self.exception() is not None:
            return
        if self._head is not None:
            try:
                parts = self._head.feed(data)
            except HttpError as error:
                self.set_exception(HttpError(str(error)))
                return
            if parts is None:
                return
            # The head goes first and alone: aiohttp drops it if the same data has an error in the body.
            self._head, (head, data) = None, parts
            super().data_received(head)
        super().data_received(data)


class _Resolver(AbstractResolver):
    """Resolver of the other types of checks."""

    async def resolve(self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET) -> list[ResolveResult]:
        return [
            ResolveResult(
                hostname=host, host=ip, port=port, family=socket.AF_INET6 if ":" in ip else socket.AF_INET, proto=0, flags=0
            )
            for ip, _ in await resolve(join_host_port(host, port), socket.SOCK_STREAM)
        ]

    async def close(self) -> None:
        """Do nothing: there are no resources."""


class _Connector(aiohttp.TCPConnector):
    def __init__(self) -> None:
        # No limit is needed: the runs of a check do not overlap, so there are never more connections than checks.
        super().__init__(limit=0, force_close=True, resolver=_Resolver(), use_dns_cache=False)
        # aiohttp has no public way to make its parser more tolerant.
        protocol: type[ResponseHandler] = _Protocol
        self._factory = functools.partial(protocol, loop=self._loop)


def create_session() -> aiohttp.ClientSession:
    return aiohttp.ClientSession(
        connector=_Connector(),
        cookie_jar=aiohttp.DummyCookieJar(),
        timeout=aiohttp.ClientTimeout(total=None),
        skip_auto_headers=["Content-Type"],
        max_field_size=MAX_HEAD_BYTES,
    )


async def fetch(
    session: aiohttp.ClientSession, spec: CheckSpec, context: tls.SSLContext | None, timeout: float, body: Tail
) -> tuple[int, str]:
    """Send the request of a check, and return the last status and reason. `body` receives as much of the body as can be read.

    `timeout` is the total time in seconds. Raises `HttpError` if there is no status.
    """
    deadline = asyncio.get_running_loop().time() + timeout
    try:
        async with asyncio.timeout_at(deadline):
            response = await _follow_redirects(session, spec, context)
    except TimeoutError:
        raise HttpError("context deadline exceeded (Client.Timeout exceeded while awaiting headers)") from None
    try:
        async with asyncio.timeout_at(deadline):
            while body.total < _MAX_BODY_BYTES and (chunk := await response.content.readany()):
                body.add(chunk)
    except (aiohttp.ClientError, aiohttp.http.HttpProcessingError, OSError) as error:
        # The status has decided. As in Consul, the output has the part of the body that was read.
        _drop_tracebacks(error)
    finally:
        response.close()
    return response.status, response.reason or ""


async def _follow_redirects(
    session: aiohttp.ClientSession, spec: CheckSpec, context: tls.SSLContext | None
) -> aiohttp.ClientResponse:
    request = first = create_request(spec)
    for _ in range(_MAX_REQUESTS):
        response = await _send(session, request, context, spec.tls_server_name)
        location = response.headers.get("Location")
        if spec.disable_redirects or response.status not in REDIRECTS or not location:
            return response
        response.close()
        request = request.redirect(response.status, location, first.url)
    raise HttpError(f"stopped after {_MAX_REQUESTS} redirects")


async def _send(
    session: aiohttp.ClientSession, request: Request, context: tls.SSLContext | None, server_name: str
) -> aiohttp.ClientResponse:
    url, headers, is_restricted = request.url, request.all_headers(), address_rule.get() is not None
    # A proxy would resolve the name itself, so the rule could not be applied.
    proxy = None if is_restricted else find_proxy(url)
    proxy_headers = {"Proxy-Authorization": proxy.authorization} if proxy and proxy.authorization else {}
    address = _convert_url(url)
    if proxy and url.scheme == "http":
        # There is no tunnel, so the proxy reads this request. It takes the host from the request line.
        headers.update(proxy_headers)
        address = URL.build(scheme=url.scheme, authority=headers["Host"], path=url.target, encoded=True)

    async def send_unchanged(prepared: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
        prepared.method, prepared.headers = request.method, headers
        try:
            if is_restricted:
                # aiohttp does not pass a host that looks like an IP address to the resolver.
                await resolve(join_host_port(url.host, url.port), socket.SOCK_STREAM)
            return await send(prepared)
        except (aiohttp.ClientError, DialError, OSError) as error:
            # With its own exceptions, aiohttp would send the request again, and so hide a failure.
            _drop_tracebacks(error)
            raise HttpError(_error_text(error)) from None

    try:
        return await session.request(
            request.method,
            address,
            data=request.body or None,
            allow_redirects=False,
            ssl=context or True,
            server_hostname=server_name or None,
            proxy=_convert_url(proxy) if proxy else None,
            proxy_headers=proxy_headers,
            middlewares=[send_unchanged],
        )
    except ValueError as error:
        raise HttpError(f"invalid request: {error}") from None


def _convert_url(url: Url) -> URL:
    if url.port > MAX_PORT:
        raise HttpError(f"dial tcp: address {url.port}: invalid port")
    # The query is part of the path, because yarl drops an empty one.
    return URL.build(scheme=url.scheme, authority=join_host_port(url.host, url.port), path=url.target, encoded=True)


def _drop_tracebacks(error: BaseException | None) -> None:
    """Break the reference cycles of an error and its causes: aiohttp stores them in variables of the frames that raise them."""
    while error is not None:
        error.__traceback__, error = None, error.__cause__


def _error_text(error: Exception) -> str:
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        return f"x509: {error.certificate_error}"
    if isinstance(error, aiohttp.ClientConnectorSSLError):
        return f"tls: {error.os_error}"
    if isinstance(error, aiohttp.ClientConnectorError):
        prefix = "proxyconnect tcp: " if isinstance(error, aiohttp.ClientProxyConnectionError) else ""
        return prefix + dial_error(join_host_port(error.host, error.port or 0), error.os_error)
    if isinstance(error, aiohttp.ClientHttpProxyError):
        return f"the proxy refused the connection: {error.status} {error.message}"
    if isinstance(error, aiohttp.ServerDisconnectedError):
        return "EOF"
    return str(error) or type(error).__name__
