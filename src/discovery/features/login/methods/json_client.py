"""HTTPS client for the JSON documents of identity providers. It is imported by the first login only."""

import re
import ssl
from typing import Any, Final

import aiohttp
import msgspec

from discovery.api_client.tls_context import create_client_context
from discovery.base.errors import DiscoveryError

_TIMEOUT: Final = aiohttp.ClientTimeout(total=10)
_MAX_BYTES: Final = 1 << 20
_SYSTEM_CONTEXT: Final = create_client_context()
_ERROR_CODE: Final = re.compile(rb'"error"\s*:\s*"((?:invalid|unauthorized|unsupported|access)_[a-z_]{1,20})"')
"""Error of OAuth. The rest of such a response may quote the request with its secrets."""


class ProviderFailed(DiscoveryError):
    """Failed request to an identity provider. The login must be rejected."""

    status = 403

    def __init__(self, url: str, reason: str) -> None:
        super().__init__(f"{url}: {reason}")


class ProviderUnavailable(ProviderFailed):
    """Request that the provider has not answered, or cannot execute right now."""


async def request_json(
    url: str, ca_pem: str = "", authorization: str = "", body: object = None, *, form: str | None = None
) -> dict[str, Any]:
    """Return the JSON object at `url`, or the response to `body` or to an encoded `form`. Raises `ProviderFailed`.

    Without `ca_pem`, the CAs of the system are trusted. Redirects are rejected, because they could lead the credentials to a
    different host.
    """
    try:
        context = create_client_context(ca_pem=ca_pem) if ca_pem else _SYSTEM_CONTEXT
        headers = {"Authorization": authorization} if authorization else {}
        if form is not None:
            headers["Content-Type"] = "application/x-www-form-urlencoded"
        method = "GET" if body is None and form is None else "POST"
        async with (
            aiohttp.ClientSession(timeout=_TIMEOUT, headers=headers) as session,
            session.request(method, url, json=body, data=form, ssl=context, allow_redirects=False) as response,
        ):
            data = await response.content.read(_MAX_BYTES + 1)
            while not response.content.at_eof() and len(data) <= _MAX_BYTES:
                data += await response.content.read(_MAX_BYTES)
    except (aiohttp.ClientError, ssl.SSLError, TimeoutError, ValueError) as error:
        raise ProviderUnavailable(url, str(error) or type(error).__name__) from None
    if response.status not in (200, 201):
        failure = ProviderUnavailable if response.status >= 500 or response.status == 429 else ProviderFailed
        code = _ERROR_CODE.search(data[:1024])
        raise failure(url, f"unexpected status {response.status}{f' ({code[1].decode()})' if code else ''}")
    if len(data) > _MAX_BYTES:
        raise ProviderFailed(url, f"the response is longer than {_MAX_BYTES} bytes")
    try:
        return msgspec.json.decode(data, type=dict[str, Any])
    except msgspec.MsgspecError as error:
        raise ProviderFailed(url, f"the response is not a JSON object: {error}") from None
