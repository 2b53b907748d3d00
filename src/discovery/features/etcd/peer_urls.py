"""Resolution of the peer URLs of members."""

import asyncio
import socket
from collections.abc import Sequence
from typing import Final

from discovery.base.identifiers import join_host_port
from discovery.features.etcd.state import errors
from discovery.features.etcd.state.errors import EtcdError
from discovery.features.etcd.urls import parse_url

_MAX_PEER_URLS: Final = 16
_MAX_URL_LENGTH: Final = 512


async def resolve(peer_urls: Sequence[str]) -> tuple[str, ...]:
    """Return all addresses of the URLs as `host:port`, sorted. Raises `EtcdError` if the URLs are invalid."""
    if not 0 < len(peer_urls) <= _MAX_PEER_URLS or max(map(len, peer_urls)) > _MAX_URL_LENGTH:
        raise EtcdError(errors.INVALID_MEMBER_URLS)
    try:
        found = {join_host_port(host, url.port) for url in map(parse_url, peer_urls) for host in await _look_up(url.host)}
    except ValueError:
        raise EtcdError(errors.INVALID_MEMBER_URLS) from None
    return tuple(sorted(found))


async def _look_up(host: str) -> list[str]:
    """Return the IP addresses of a host, or its name if it has none yet."""
    try:
        return [str(found[4][0]) for found in await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)]
    except socket.gaierror:
        return [host]
