"""HTTPS client for the JSON documents of identity providers. It is imported by the first login only."""

import ssl
from typing import Any, Final

import aiohttp
import msgspec

from discovery.model.errors import DiscoveryError

_TIMEOUT: Final = aiohttp.ClientTimeout(total=10)
_MAX_BYTES: Final = 1 << 20


class ProviderFailed(DiscoveryError):
    """Failed request to an identity provider. The login must be refused."""

    status = 403

    def __init__(self, url: str, reason: str) -> None:
        super().__init__(f"{url}: {reason}")


async def request_json(url: str, ca_pem: str = "", token: str = "", body: object = None) -> dict[str, Any]:
    """Return the JSON object at `url`, or the response to `body`. Without `ca_pem`, the CAs of the system are trusted.

    Redirects are refused, because they could lead the credentials to a different host.
    """
    try:
        context = ssl.create_default_context(cadata=ca_pem) if ca_pem else True
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        async with (
            aiohttp.ClientSession(timeout=_TIMEOUT, headers=headers) as session,
            session.request("GET" if body is None else "POST", url, json=body, ssl=context, allow_redirects=False) as response,
        ):
            if response.status not in (200, 201):
                raise ProviderFailed(url, f"unexpected status {response.status}")
            data = await response.content.read(_MAX_BYTES + 1)
            while not response.content.at_eof() and len(data) <= _MAX_BYTES:
                data += await response.content.read(_MAX_BYTES)
    except (aiohttp.ClientError, ssl.SSLError, TimeoutError, ValueError) as error:
        raise ProviderFailed(url, str(error) or type(error).__name__) from None
    if len(data) > _MAX_BYTES:
        raise ProviderFailed(url, f"the response is longer than {_MAX_BYTES} bytes")
    try:
        return msgspec.json.decode(data, type=dict[str, Any])
    except msgspec.MsgspecError as error:
        raise ProviderFailed(url, f"the response is not a JSON object: {error}") from None
