"""HTTPS client for the JSON documents of identity providers. It is imported by the first login only."""

import asyncio
import re
import ssl
from typing import Any, Final
from urllib.parse import urljoin

import aiohttp
import msgspec

from discovery.api_client.tls_context import create_client_context
from discovery.base.backoff import read_retry_after
from discovery.base.errors import DiscoveryError
from discovery.local.checks.http_proxy import find_proxy
from discovery.validation.check_targets import HttpError, parse_url

_TIMEOUT_SECONDS: Final = 10.0
_MAX_REQUESTS: Final = 10
"""Limit for one document, with redirects and repetitions."""
_MAX_THROTTLED_SECONDS: Final = 3
"""Longest time for which a login waits at the provider's request."""
_REDIRECTS: Final = (301, 302, 303, 307, 308)
_MAX_BYTES: Final = 1 << 20
_SYSTEM_CONTEXT: Final = create_client_context()
_ERROR_CODE: Final = re.compile(rb'"error"\s*:\s*"((?:invalid|unauthorized|unsupported|access)_[a-z_]{1,20})"')
"""Error of OAuth. The rest of such a response may quote the request with its secrets."""


class ProviderFailed(DiscoveryError):
    """Failed request to an identity provider. `provider_status` is the status of its response, or 0."""

    def __init__(self, url: str, reason: str, provider_status: int = 0) -> None:
        super().__init__(f"{url}: {reason}")
        self.url = url
        self.reason = reason
        self.provider_status = provider_status


class ProviderUnavailable(ProviderFailed):
    """Request that the provider has not answered, or cannot execute right now."""


async def request_json(
    url: str, ca_pem: str = "", authorization: str = "", body: object = None, *, form: str | None = None
) -> dict[str, Any]:
    """Return the JSON object at `url`, or the response to `body` or to an encoded `form`. Raises `ProviderFailed`.

    Without `ca_pem`, the CAs of the system are trusted. As in Consul, the environment names the proxy. Only a request without
    credentials follows redirects, because they could lead to a different host.
    """
    headers = {"Authorization": authorization} if authorization else {}
    if form is not None:
        headers["Content-Type"] = "application/x-www-form-urlencoded"
    method = "GET" if body is None and form is None else "POST"
    target = url
    waited = 0
    try:
        context = create_client_context(ca_pem=ca_pem) if ca_pem else _SYSTEM_CONTEXT
        async with asyncio.timeout(_TIMEOUT_SECONDS), aiohttp.ClientSession(headers=headers) as session:
            for _ in range(_MAX_REQUESTS):
                async with session.request(
                    method, target, json=body, data=form, ssl=context, proxy=_find_proxy(target), allow_redirects=False
                ) as response:
                    data = await response.content.read(_MAX_BYTES + 1)
                    while not response.content.at_eof() and len(data) <= _MAX_BYTES:
                        data += await response.content.read(_MAX_BYTES)
                pause = read_retry_after(response.status, response.headers)
                if pause is not None and (waited := waited + pause) <= _MAX_THROTTLED_SECONDS:
                    await asyncio.sleep(pause)
                elif response.status in _REDIRECTS and "Location" in response.headers and method == "GET" and not authorization:
                    target = urljoin(target, response.headers["Location"])
                    if parse_url(target).scheme not in ("https", response.url.scheme):
                        raise ProviderFailed(url, "the redirect is not encrypted, expected a URL with https")
                else:
                    break
    except aiohttp.ClientResponseError as error:
        # The error's own text has the URL of the proxy, which may contain a password.
        raise ProviderUnavailable(url, f"unusable response of the provider or the proxy (status {error.status})") from None
    except (aiohttp.ClientError, ssl.SSLError, TimeoutError, ValueError, HttpError) as error:
        raise ProviderUnavailable(url, str(error) or type(error).__name__) from None
    if response.status not in (200, 201):
        failure = ProviderUnavailable if response.status >= 500 or response.status == 429 else ProviderFailed
        code = _ERROR_CODE.search(data[:1024])
        raise failure(url, f"unexpected status {response.status}{f' ({code[1].decode()})' if code else ''}", response.status)
    if len(data) > _MAX_BYTES:
        raise ProviderFailed(url, f"the response is longer than {_MAX_BYTES} bytes")
    try:
        return msgspec.json.decode(data, type=dict[str, Any])
    except msgspec.MsgspecError as error:
        raise ProviderFailed(url, f"the response is not a JSON object: {error}") from None


def _find_proxy(url: str) -> str | None:
    if (proxy := find_proxy(parse_url(url))) is None:
        return None
    return f"{proxy.scheme}://{f'{proxy.userinfo}@' if proxy.userinfo else ''}{proxy.authority}"
