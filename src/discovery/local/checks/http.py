"""HTTP checks: status 2xx is passing, 429 is a warning, and everything else is critical."""

from __future__ import annotations

import ssl as tls
from typing import TYPE_CHECKING, Final

from discovery.model.check_targets import HttpError
from discovery.model.definitions import CheckSpec
from discovery.model.redaction import hide_credentials
from discovery.tasks import load_module

from .result import Result, Tail, critical, passing, warning

if TYPE_CHECKING:
    import aiohttp


SESSION_MODULE: Final = f"{__package__}.http_session"
"""Module that the first request imports. It is slow to import, because it needs aiohttp."""
_TOO_MANY_REQUESTS: Final = 429


class HttpClient:
    """Client session that all HTTP checks share. The first request creates it."""

    def __init__(self) -> None:
        self._session: aiohttp.ClientSession | None = None

    async def fetch(self, spec: CheckSpec, context: tls.SSLContext | None, timeout: float, body: Tail) -> tuple[int, str]:
        """Send the request of `spec`, and return the status and its text. `timeout` is in seconds. Raises `HttpError`."""
        module = await load_module(SESSION_MODULE)
        if self._session is None:
            self._session = module.create_session()
        response: tuple[int, str] = await module.fetch(self._session, spec, context, timeout, body)
        return response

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
        self._context = context
        self._displayed_url = hide_credentials(spec.http)

    async def run(self) -> Result:
        body = Tail(self._limit)
        try:
            status, reason = await self._client.fetch(self._spec, self._context, self._timeout, body)
        except HttpError as error:
            return critical(f'{self._method.capitalize()} "{self._displayed_url}": {error}')
        status_text = f"{status} {reason}".rstrip()
        text = f"HTTP {self._method} {self._displayed_url}: {status_text} Output: {body.text}"
        if 200 <= status < 300:
            return passing(text)
        return warning(text) if status == _TOO_MANY_REQUESTS else critical(text)
