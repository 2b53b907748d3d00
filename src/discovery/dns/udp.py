"""UDP listener, which reads datagrams in batches.

If a socket is bound to all addresses, the routing table selects the source address of a response, and clients ignore responses
from an address to which they did not send the query. On such sockets the kernel reports the destination of each query, and the
response is sent from there (`IP_PKTINFO`; RFC 3542 for IPv6).
"""

import asyncio
import socket
import struct
import sys
from collections.abc import Callable
from functools import partial
from typing import Final

from .interfaces import QueryHandler
from .wire import MAX_MESSAGE_BYTES

MAX_BATCH: Final = 64
"""Maximum number of datagrams that are read in one iteration of the event loop."""
_PACKET_INFO: Final = struct.Struct("=i4s4s")
_PACKET_INFO_6: Final = struct.Struct("=16si")
_ANCILLARY_BYTES: Final = socket.CMSG_SPACE(_PACKET_INFO_6.size)

_Address = tuple[str, *tuple[object, ...]]
"""Tuple that identifies a client, and begins with its IP address."""
_WildcardClient = tuple[str, _Address, list[tuple[int, int, bytes]]]


class UdpListener[Client: _Address]:
    """Listener on a bound, non-blocking datagram socket."""

    def __init__(self, udp: socket.socket, handler: QueryHandler) -> None:
        self._socket = udp
        self._handler = handler
        self._receive: Callable[[int], tuple[bytes, Client]] = udp.recvfrom
        self._send: Callable[[bytes, Client], object] = udp.sendto
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(udp, self._on_readable)

    def close(self) -> None:
        self._loop.remove_reader(self._socket)
        self._socket.close()

    def _on_readable(self) -> None:
        handler = self._handler
        now = self._loop.time()
        # Each step runs for the whole batch, because lookups are much slower if they alternate with system calls.
        queries = self._receive_batch()
        responses = [handler.find_cached_response(packet, client[0], now, tcp=False) for packet, client in queries]
        for (packet, client), response in zip(queries, responses, strict=True):
            if response is not None:
                self._send_to(client, response)
            else:
                handler.handle_query(packet, client[0], partial(self._send_to, client), tcp=False)

    def _receive_batch(self) -> list[tuple[bytes, Client]]:
        """Return the waiting packets, each with its client."""
        queries = []
        for _ in range(MAX_BATCH):
            try:
                queries.append(self._receive(MAX_MESSAGE_BYTES + 1))
            except BlockingIOError, InterruptedError:
                break
            except OSError as error:
                # The kernel reports with this error that an earlier response was not delivered.
                self._handler.record_dropped(str(error))
        return queries

    def _send_to(self, client: Client, response: bytes) -> None:
        if not response:
            return
        try:
            self._send(response, client)
        except OSError as error:
            self._handler.record_dropped(f"response of {len(response)} bytes could not be sent: {error}")


class WildcardListener(UdpListener[_WildcardClient]):
    """Listener on a socket that is bound to all addresses. It responds from the address to which the query was sent.

    It represents a client as a tuple: its IP address, its socket address, and the `sendmsg` ancillary data that sets the source
    address of the response.
    """

    def __init__(self, udp: socket.socket, handler: QueryHandler) -> None:
        if udp.family == socket.AF_INET6:
            udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        else:
            udp.setsockopt(socket.IPPROTO_IP, socket.IP_PKTINFO, 1)
        super().__init__(udp, handler)
        self._receive = self._receive_with_destination
        self._send = self._send_from_destination

    def _receive_with_destination(self, size: int) -> tuple[bytes, _WildcardClient]:
        packet, ancillary, _, address = self._socket.recvmsg(size, _ANCILLARY_BYTES)
        return packet, (address[0], address, [_to_source_address(*item) for item in ancillary])

    def _send_from_destination(self, response: bytes, client: _WildcardClient) -> None:
        _, address, ancillary = client
        self._socket.sendmsg([response], ancillary, 0, address)


def _to_source_address(level: int, kind: int, data: bytes) -> tuple[int, int, bytes]:
    """Convert ancillary data with the destination of a query to data that sets the source address of the response."""
    if level == socket.IPPROTO_IP and kind == socket.IP_PKTINFO:
        _, local, _ = _PACKET_INFO.unpack(data)
        return level, kind, _PACKET_INFO.pack(0, local, bytes(4))
    return level, kind, data


Listener = UdpListener[_Address] | WildcardListener


def create_listener(udp: socket.socket, handler: QueryHandler) -> Listener:
    """Start to receive queries on `udp`."""
    is_wildcard = udp.getsockname()[0] in ("0.0.0.0", "::")
    return WildcardListener(udp, handler) if is_wildcard and sys.platform == "linux" else UdpListener[_Address](udp, handler)
