"""Event loop of the agent, its child processes and the built-in proxy."""

import socket
from typing import Any

import uvloop

from discovery.base.limits import MAX_PORT

from .resolver import get_family, resolve_host


class EventLoop(uvloop.Loop):
    """uvloop with the lookups of `resolver.py`, because uvloop's own lookups share two threads.

    Libraries such as aiohttp call `getaddrinfo`, and so does `sock_connect`. `create_connection`, `create_datagram_endpoint` and
    `create_server` bypass it, so pass only sockets or IP addresses to them.
    """

    async def getaddrinfo(
        self,
        host: str | bytes | None,
        port: str | bytes | int | None,
        *,
        family: int = 0,
        type: int = 0,
        proto: int = 0,
        flags: int = 0,
    ) -> list[Any]:
        """Return one entry for each IP address. `port` must be numeric, and `flags` are ignored. Raises as `resolve_host`."""
        digits = port.decode() if isinstance(port, bytes) else str(port or 0)
        if not digits.isdecimal() or len(digits) > len(str(MAX_PORT)) or int(digits) > MAX_PORT:
            raise socket.gaierror(socket.EAI_SERVICE, f"invalid port {digits!r}, expected a number up to {MAX_PORT}")
        found = [
            (get_family(ip), type or socket.SOCK_STREAM, proto, "", _build_socket_address(ip, int(digits)))
            for ip in await resolve_host(host.decode() if isinstance(host, bytes) else host or "")
            if family in (socket.AF_UNSPEC, get_family(ip))
        ]
        if not found:
            raise socket.gaierror(socket.EAI_NONAME, "the host has no address of the requested IP version")
        return found


def _build_socket_address(ip: str, port: int) -> tuple[str, int] | tuple[str, int, int, int]:
    if get_family(ip) == socket.AF_INET:
        return ip, port
    address, _, zone = ip.partition("%")
    return address, port, 0, socket.if_nametoindex(zone) if zone and not zone.isdecimal() else int(zone or 0)
