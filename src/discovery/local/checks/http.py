"""HTTP checks: status 2xx is passing, 429 is a warning, and everything else is critical."""

from __future__ import annotations

import asyncio
import ssl as tls
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from multidict import CIMultiDict

from discovery.model.definitions import CheckSpec
from discovery.model.redaction import hide_credentials

from .open_connection import dial_error
from .result import Result, Tail, critical, passing, warning

if TYPE_CHECKING:
    import aiohttp


_HEADERS: Final = {
    "User-Agent": "Consul Health Check",
    "Accept": "text/plain, text/*, */*",
    "Accept-Encoding": "gzip",
    "Connection": "close",
}
_TOO_MANY_REQUESTS: Final = 429
_CHUNK_BYTES: Final = 16 * 1024


class HttpClient:
    """Client session that all HTTP checks share. The first request creates it."""

    def __init__(self) -> None:
        self._session: aiohttp.ClientSession | None = None

    def session(self) -> aiohttp.ClientSession:
        import aiohttp

        if self._session is None:
            # No limit is needed: the runs of a check do not overlap, so there are never more connections than checks.
            connector = aiohttp.TCPConnector(limit=0, force_close=True)
            self._session = aiohttp.ClientSession(connector=connector, cookie_jar=aiohttp.DummyCookieJar())
        return self._session

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()


class HttpProbe:
    """Probe that sends an HTTP request. `timeout` is in seconds. The result has the last `limit` bytes of the body."""

    def __init__(
        self, spec: CheckSpec, client: HttpClient, timeout: float, limit: int, context: tls.SSLContext | None = None
    ) -> None:
        self._spec = spec
        self._client = client
        self._timeout = timeout
        self._limit = limit
        self._method = spec.method or "GET"
        self._headers = _request_headers(spec)
        self._context = context
        self._displayed_url = hide_credentials(spec.http)

    async def run(self) -> Result:
        import aiohttp

        scheme = urlsplit(self._spec.http).scheme
        if scheme not in ("http", "https"):
            return self._failed(f'unsupported protocol scheme "{scheme}"')
        try:
            async with asyncio.timeout(self._timeout):
                return await self._request()
        except TimeoutError:
            return self._failed("context deadline exceeded (Client.Timeout exceeded while awaiting headers)")
        except (aiohttp.ClientError, tls.CertificateError, OSError, ValueError) as error:
            _drop_tracebacks(error)
            return self._failed(_error_text(error))

    async def _request(self) -> Result:
        import aiohttp

        body = Tail(self._limit)
        async with self._client.session().request(
            self._method,
            self._spec.http,
            headers=self._headers,
            data=self._spec.body or None,
            allow_redirects=not self._spec.disable_redirects,
            ssl=self._context if self._context is not None else True,
            server_hostname=self._spec.tls_server_name or None,
            timeout=aiohttp.ClientTimeout(total=None),
        ) as response:
            async for chunk in response.content.iter_chunked(_CHUNK_BYTES):
                body.add(chunk)
        return self._evaluate(response.status, response.reason or "", body.text)

    def _evaluate(self, status: int, reason: str, body: str) -> Result:
        text = f"HTTP {self._method} {self._displayed_url}: {status} {reason} Output: {body}"
        if 200 <= status < 300:
            return passing(text)
        return warning(text) if status == _TOO_MANY_REQUESTS else critical(text)

    def _failed(self, reason: str) -> Result:
        return critical(f'{self._method.capitalize()} "{self._displayed_url}": {reason}')


def _request_headers(spec: CheckSpec) -> CIMultiDict[str]:
    given = CIMultiDict((name, value) for name, values in (spec.header or {}).items() for value in values)
    defaults = CIMultiDict((name, value) for name, value in _HEADERS.items() if name not in given)
    defaults.extend(given)
    return defaults


def _drop_tracebacks(error: BaseException | None) -> None:
    """Break the reference cycles of an error and its causes: aiohttp stores them in variables of the frames that raise them."""
    while error is not None:
        error.__traceback__, error = None, error.__cause__


def _error_text(error: Exception) -> str:
    import aiohttp

    if isinstance(error, aiohttp.ClientConnectorDNSError):
        return f"dial tcp: lookup {error.host}: no such host"
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        return f"x509: {error.certificate_error}"
    if isinstance(error, aiohttp.ClientConnectorSSLError):
        return f"tls: {error.os_error}"
    if isinstance(error, aiohttp.ClientConnectorError):
        return dial_error(f"{error.host}:{error.port}", error.os_error)
    if isinstance(error, aiohttp.ServerDisconnectedError):
        return "EOF"
    if isinstance(error, aiohttp.TooManyRedirects):
        return "stopped after 10 redirects"
    return str(error) or type(error).__name__
