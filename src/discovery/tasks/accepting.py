"""Accepting of TCP connections on the ports that a whole fleet connects to at once.

uvloop's servers accept one connection in each iteration of the event loop. A saturated agent has few iterations, so most peers
would time out in the kernel's queue, and all of them would try again.
"""

import asyncio
import itertools
import logging
import socket
import ssl
from collections.abc import Callable
from typing import Final

from .supervision import start_task

_log = logging.getLogger(__name__)

_ACCEPTED_AT_ONCE: Final = 64
"""Maximum number of connections that one event loop iteration accepts."""
_RETRY_SECONDS: Final = 0.1


async def accept_connections(listening: socket.socket, admit: Callable[[socket.socket, tuple[str, int]], object]) -> None:
    """Pass each new connection and the address of its peer to `admit`, until cancelled."""
    for count in itertools.count(1):
        if count % _ACCEPTED_AT_ONCE == 0:
            await asyncio.sleep(0)
        try:
            sock, address = await _accept(listening)
        except OSError as error:
            _log.warning("cannot accept connections, will retry; check the limit for open files: %s", error)
            await asyncio.sleep(_RETRY_SECONDS)
            continue
        admit(sock, address)


async def _accept(listening: socket.socket) -> tuple[socket.socket, tuple[str, int]]:
    """Accept the next connection, without waiting if one is pending. Raises `OSError`.

    uvloop's `sock_accept` alone would always wait for the next event loop iteration.
    """
    try:
        return listening.accept()
    except BlockingIOError:
        return await asyncio.get_running_loop().sock_accept(listening)


async def attach[P: asyncio.BaseProtocol](
    create: Callable[[], P], sock: socket.socket, context: ssl.SSLContext | None = None
) -> P:
    """Create the protocol and the transport of a socket, and return the protocol.

    If the caller is cancelled, the creation still runs to its end, and the transport is then aborted. A uvloop transport whose
    creation is interrupted would never call `connection_lost`, so the connection's timers and buffers would leak.
    """
    # With TLS, uvloop returns its own protocol instead of this one.
    connection = create()
    loop = asyncio.get_running_loop()
    attaching = start_task(loop.connect_accepted_socket(lambda: connection, sock, ssl=context), expected=(OSError,))
    try:
        await asyncio.shield(attaching)
    except asyncio.CancelledError:
        attaching.add_done_callback(_abort)
        raise
    return connection


def _abort[P](attaching: asyncio.Future[tuple[asyncio.Transport, P]]) -> None:
    if not attaching.cancelled() and attaching.exception() is None:
        attaching.result()[0].abort()
