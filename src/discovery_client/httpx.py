"""Transports that let httpx call names such as `web.service.consul`. Only this module needs httpx."""

import os
from collections.abc import Callable
from typing import Any, Final

import httpx

from .resolver import Attempts, Resolver, get_default_resolver
from .services import NoInstance

_NOT_SENT: Final = (httpx.ConnectError, httpx.ConnectTimeout)
_CLOSED: Final = (httpx.ReadError, httpx.WriteError, httpx.RemoteProtocolError)


class _Pools[T]:
    """Connection pools by process and TLS name.

    httpx reuses a connection to an address whichever name it has verified, and also in a forked process.
    """

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._pools: dict[tuple[int, str], T] = {}

    def get(self, request: httpx.Request) -> T:
        key = (os.getpid(), request.extensions.get("sni_hostname", ""))
        return self._pools.get(key) or self._pools.setdefault(key, self._create())

    def list_own(self) -> list[T]:
        return [pool for (process_id, _), pool in self._pools.copy().items() if process_id == os.getpid()]


class Transport(httpx.BaseTransport):
    """Transport for `httpx.Client`. `options` are those of `httpx.HTTPTransport`, such as `verify`.

    Without an instance, a request raises `httpx.ConnectError`, whose cause is `NoInstance`.
    """

    def __init__(self, resolver: Resolver | None = None, **options: Any) -> None:
        self._resolver = resolver or get_default_resolver()
        self._pools = _Pools(lambda: httpx.HTTPTransport(**options))

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request. Raises `httpx.TransportError`."""
        attempts = self._resolver.begin(request.method, request.url.host, request.url.port)
        if attempts is None:
            return self._pools.get(request).handle_request(request)
        attempts.ready.result()
        while True:
            attempt = _address_to_instance(request, attempts)
            try:
                return self._pools.get(attempt).handle_request(attempt)
            except httpx.TransportError as error:
                if not _record_failure(request, attempts, error):
                    raise

    def close(self) -> None:
        for pool in self._pools.list_own():
            pool.close()


class AsyncTransport(httpx.AsyncBaseTransport):
    """Transport for `httpx.AsyncClient` on asyncio, otherwise like `Transport`."""

    def __init__(self, resolver: Resolver | None = None, **options: Any) -> None:
        self._resolver = resolver or get_default_resolver()
        self._pools = _Pools(lambda: httpx.AsyncHTTPTransport(**options))

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request. Raises `httpx.TransportError`."""
        attempts = self._resolver.begin(request.method, request.url.host, request.url.port)
        if attempts is None:
            return await self._pools.get(request).handle_async_request(request)
        await attempts.wait()
        while True:
            attempt = _address_to_instance(request, attempts)
            try:
                return await self._pools.get(attempt).handle_async_request(attempt)
            except httpx.TransportError as error:
                if not _record_failure(request, attempts, error):
                    raise

    async def aclose(self) -> None:
        for pool in self._pools.list_own():
            await pool.aclose()


def _address_to_instance(request: httpx.Request, attempts: Attempts) -> httpx.Request:
    """Return a copy of the request for the next instance. Cookies and redirects use the original."""
    try:
        host, port = attempts.choose()
    except NoInstance as error:
        raise httpx.ConnectError(str(error), request=request) from error
    tls = {"sni_hostname": attempts.host} if request.url.scheme == "https" else {}
    url = request.url.copy_with(host=host, port=port or None)
    return httpx.Request(
        request.method, url, headers=request.headers, stream=request.stream, extensions={**tls, **request.extensions}
    )


def _record_failure(request: httpx.Request, attempts: Attempts, error: httpx.TransportError) -> bool:
    """Return whether to try again. A body from a file or an iterator cannot be sent twice."""
    if isinstance(error, _NOT_SENT):
        return attempts.record_failure(was_sent=False)
    return isinstance(error, _CLOSED) and isinstance(request.stream, httpx.ByteStream) and attempts.record_failure(was_sent=True)
