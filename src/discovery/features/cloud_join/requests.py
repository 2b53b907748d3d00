"""HTTP requests to cloud providers, and decoding of their responses."""

import asyncio
import io
import re
import ssl
import urllib.request
from collections.abc import Mapping
from http import HTTPStatus
from typing import Final, TypeVar
from urllib.parse import SplitResult, urlsplit
from xml.etree import ElementTree

import aiohttp
import msgspec

from discovery.model.errors import RequestFailed

T = TypeVar("T")

_MAX_RESPONSE_BYTES: Final = 64 << 20
_MAX_REASON_LENGTH: Final = 400
_REASON: Final = re.compile(r'<(?:Code|Message)>([^<\n]*)|"(?:__type|[mM]essage)":\s*"((?:\\"|[^"\\])*)')
"""Code and message of an error, in XML or JSON. Only the first line is used: AWS continues with the headers of the request."""
_LOCAL_OR_IP_HOST: Final = re.compile(r"localhost|[\d.]+|.*:.*")


class LookupFailed(RequestFailed):
    """Failure of a lookup. The text never contains credentials."""


def parse_url(url: str) -> SplitResult:
    """Return the parts of an endpoint. Raises `LookupFailed`, without the URL because that may contain a password."""
    try:
        parts = urlsplit(url)
    except ValueError:
        parts = urlsplit("")
    if parts.scheme not in ("http", "https") or not parts.hostname or "@" in parts.netloc:
        raise LookupFailed("invalid endpoint, expected https://host[:port] or http://host[:port]")
    return parts


async def fetch(
    method: str,
    url: str,
    headers: Mapping[str, str],
    body: bytes | None = None,
    *,
    tls: ssl.SSLContext | None = None,
    server_name: str | None = None,
    timeout_seconds: float = 20.0,
) -> bytes:
    """Return the body of a response with status 200. Raises `LookupFailed`.

    Redirects are not followed, so that no other host receives the credentials.
    """
    parts = parse_url(url)
    try:
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(timeout_seconds), proxy=_find_proxy(parts)) as session,
            session.request(
                method, url, headers=headers, data=body, ssl=tls or True, server_hostname=server_name, allow_redirects=False
            ) as response,
        ):
            content = await _read_body(response)
    except (aiohttp.ClientError, OSError, ValueError) as error:
        raise LookupFailed(f"request to {parts.netloc} failed: {str(error) or 'timeout'}") from None
    if response.status != HTTPStatus.OK:
        reason = ": ".join(xml or json for xml, json in _REASON.findall(content[:4096].decode(errors="replace")))
        raise LookupFailed(f"{parts.netloc} returned status {response.status}: {reason[:_MAX_REASON_LENGTH] or response.reason}")
    return content


def _find_proxy(url: SplitResult) -> str | None:
    """Return `HTTPS_PROXY` if it applies. A proxy cannot reach metadata services or the IP address of the own cluster."""
    if url.scheme != "https" or _LOCAL_OR_IP_HOST.fullmatch(url.hostname or "") or urllib.request.proxy_bypass(url.netloc):
        return None
    return urllib.request.getproxies().get("https")


async def _read_body(response: aiohttp.ClientResponse) -> bytes:
    content = bytearray()
    async for chunk in response.content.iter_any():
        content += chunk
        if len(content) > _MAX_RESPONSE_BYTES:
            raise LookupFailed(f"response of {response.url.host} has more than {_MAX_RESPONSE_BYTES} bytes")
    return bytes(content)


def decode_json(content: bytes, shape: type[T], source: str) -> T:
    """Decode a response. Raises `LookupFailed`, whose text names `source`."""
    try:
        return msgspec.json.decode(content, type=shape)
    except msgspec.DecodeError as error:
        raise LookupFailed(f"unexpected response from {source}: {error}") from None


async def decode_xml(content: bytes, source: str) -> ElementTree.Element:
    """Return the root of a response, without namespaces. Raises `LookupFailed`, whose text names `source`."""
    try:
        return await asyncio.to_thread(_parse_xml, content)
    except (ElementTree.ParseError, LookupError, ValueError) as error:
        raise LookupFailed(f"unexpected response from {source}: {error}") from None


def _parse_xml(content: bytes) -> ElementTree.Element:
    # `iterparse` reads in chunks, between which the event loop can run. The root is the last element to end.
    element: ElementTree.Element
    for _event, element in ElementTree.iterparse(io.BytesIO(content)):
        element.tag = element.tag.rpartition("}")[2]
    return element
