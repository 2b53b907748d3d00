"""Creation of the sockets for the DNS listeners."""

import socket
from collections.abc import Iterable
from typing import Final

_RECEIVE_BUFFER: Final = 1 << 20
_FREE_PORT_TRIES: Final = 16

Sockets = tuple[socket.socket, socket.socket]
"""UDP socket and listening TCP socket of one address."""


def bind_all(addresses: Iterable[tuple[str, int]], *, reuse_port: bool = False) -> list[Sockets]:
    """Return the sockets for each host and port. Raises `OSError` if one cannot be bound, and then leaves none open.

    With `reuse_port`, other processes of this user may bind the same addresses. Linux then divides the clients among them.
    """
    bound: list[Sockets] = []
    try:
        for host, port in addresses:
            bound.append(bind(host, port, reuse_port=reuse_port))
    except OSError:
        close_all(bound)
        raise
    return bound


def close_all(bound: Iterable[Sockets]) -> None:
    for udp, tcp in bound:
        udp.close()
        tcp.close()


def bind(host: str, port: int, *, reuse_port: bool = False) -> Sockets:
    """Return a UDP and a TCP socket with the same port. Port 0 selects one that is free for both. Raises `OSError`."""
    for _ in range(_FREE_PORT_TRIES if port == 0 else 0):
        try:
            return _bind(host, 0, reuse_port=reuse_port)
        except OSError:
            # The port is free for UDP, but not for TCP.
            continue
    return _bind(host, port, reuse_port=reuse_port)


def _bind(host: str, port: int, *, reuse_port: bool) -> Sockets:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    udp = _socket(family, socket.SOCK_DGRAM, reuse_port=reuse_port)
    try:
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER)
        udp.bind((host, port))
        tcp = _socket(family, socket.SOCK_STREAM, reuse_port=reuse_port)
        try:
            tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            tcp.bind((host, udp.getsockname()[1]))
            tcp.listen()
        except OSError:
            tcp.close()
            raise
    except OSError:
        udp.close()
        raise
    return udp, tcp


def _socket(family: socket.AddressFamily, kind: socket.SocketKind, *, reuse_port: bool) -> socket.socket:
    created = socket.socket(family, kind)
    created.setblocking(False)
    if reuse_port:
        created.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    if family == socket.AF_INET6:
        created.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    return created
