"""Probe that sends ICMP echo requests (RFC 792, RFC 4443). Its outputs are those of consul-esm."""

import asyncio
import socket
import struct
from typing import Final

from discovery.base.identifiers import join_host_port
from discovery.local.checks.open_connection import DialError, resolve
from discovery.local.checks.result import Result, critical, is_exhaustion, passing, raise_if_exhausted
from discovery.tasks import runtime

_ATTEMPTS: Final = 3
_TIMEOUT_SECONDS: Final = 1.5
_LOOKUP_TIMEOUT_SECONDS: Final = 30.0
_REQUEST_TYPES: Final = {socket.AF_INET: 8, socket.AF_INET6: 128}
_REPLY_TYPES: Final = {socket.AF_INET: 0, socket.AF_INET6: 129}
_HEADER: Final = struct.Struct("!BxH4x")
"""Type and checksum. The random payload identifies a request, because the kernel may replace the identifier."""
_PAYLOAD_BYTES: Final = 16
_MAX_PACKET_BYTES: Final = 1500
_UNREACHABLE: Final = "Node not live or unreachable"


class PingProbe:
    def __init__(self, host: str) -> None:
        """Raise `OSError` if this process cannot send pings, which says nothing about the host."""
        self._host = host
        _open_socket(socket.AF_INET).close()

    async def run(self) -> Result:
        try:
            found = await resolve(join_host_port(self._host, 0), _LOOKUP_TIMEOUT_SECONDS, "icmp")
        except DialError as error:
            return critical(f"{_UNREACHABLE}: {error}")
        for attempt in range(_ATTEMPTS):
            address = found[attempt % len(found)]
            if await _is_reachable(socket.AF_INET6 if ":" in address[0] else socket.AF_INET, address):
                return passing("Node alive or reachable")
        return critical(_UNREACHABLE)


async def _is_reachable(family: socket.AddressFamily, address: tuple[object, ...]) -> bool:
    request = _encode_request(family)
    try:
        with _open_socket(family) as connection:
            connection.setblocking(False)
            connection.connect(address)
            connection.send(request)
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                while True:
                    packet = await asyncio.get_running_loop().sock_recv(connection, _MAX_PACKET_BYTES)
                    # Some kinds of sockets put the IP header before the message.
                    message = packet[-len(request) :]
                    if message[_HEADER.size :] == request[_HEADER.size :] and message[0] == _REPLY_TYPES[family]:
                        return True
    except OSError as error:
        raise_if_exhausted(error, "ping")
        return False


def _open_socket(family: socket.AddressFamily) -> socket.socket:
    """Open an ICMP socket of the kind that needs no privilege, or else a raw one."""
    protocol = socket.IPPROTO_ICMP if family == socket.AF_INET else socket.IPPROTO_ICMPV6
    try:
        return socket.socket(family, socket.SOCK_DGRAM, protocol)
    except OSError as error:
        if is_exhaustion(error):
            raise
        return socket.socket(family, socket.SOCK_RAW, protocol)


def _encode_request(family: socket.AddressFamily) -> bytes:
    """Return an echo request with the checksum of RFC 1071. For IPv6, the kernel replaces the checksum."""
    kind = _REQUEST_TYPES[family]
    payload = runtime.create_secret(_PAYLOAD_BYTES)
    checksum = -int.from_bytes(_HEADER.pack(kind, 0) + payload) % 0xFFFF
    return _HEADER.pack(kind, checksum) + payload
