"""Connections from a child process to the agent's HTTP API, on behalf of a client.

The child creates a socket pair, and sends one end and the client's address over an inherited socket. No other process can
connect, because there is no listener. Limits, `allow_write_http_from` and the audit log see the client's address.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from typing import Final

_MAX_ADDRESS_BYTES: Final = 256


def create_pair() -> tuple[socket.socket, socket.socket]:
    """Return the socket for `accept_connections` in the agent, and the one for `connect` in the child."""
    return socket.socketpair(type=socket.SOCK_DGRAM)


def connect(inherited: socket.socket, client_address: str) -> socket.socket:
    """Return a new connection to the HTTP API. Any thread may call this. Raises `OSError`."""
    own_end, agent_end = socket.socketpair()
    with agent_end:
        try:
            pass_connection(inherited, agent_end, client_address)
        except OSError:
            own_end.close()
            raise
    return own_end


def pass_connection(sender: socket.socket, connection: socket.socket, client_address: str) -> None:
    """Send a connection to the process that calls `accept_connections`. Raises `OSError`."""
    socket.send_fds(sender, [client_address.encode()], [connection.fileno()])


async def accept_connections(receiver: socket.socket, serve: Callable[[socket.socket, str], Awaitable[None]]) -> None:
    """Call `serve` with each connection and its client's address."""
    loop = asyncio.get_running_loop()
    has_arrived = asyncio.Event()
    receiver.setblocking(False)
    loop.add_reader(receiver, has_arrived.set)
    try:
        while True:
            try:
                address, descriptors, _, _ = socket.recv_fds(receiver, _MAX_ADDRESS_BYTES, 1)
            except BlockingIOError:
                has_arrived.clear()
                await has_arrived.wait()
                continue
            # If the agent has too many open files, there is no descriptor, and the child sees a closed connection.
            for descriptor in descriptors:
                connection = socket.socket(fileno=descriptor)
                connection.set_inheritable(False)
                await serve(connection, address.decode())
    finally:
        loop.remove_reader(receiver)
