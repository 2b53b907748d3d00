"""Outgoing TLS handshakes on the event loop that agents use."""

import asyncio
import select
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
import uvloop

from discovery.transport.connection import Connection
from discovery.transport.tls_handshake import connect_tls
from tests.framework.certificates import Ca


@pytest.mark.parametrize("iterations", range(1, 6))
def test_cancelled_handshake_closes_its_connection_without_an_error(tmp_path: Path, iterations: int) -> None:
    """On a busy machine, the server's reply and the timeout of a dial can arrive in the same iteration of the loop."""
    ca, errors = Ca(tmp_path), list[object]()
    (server_context := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(*ca.issue("server", "server"))
    context = ca.create_context()

    def serve(sock: socket.socket) -> None:
        sock.settimeout(30)
        with suppress(ssl.SSLError, ConnectionError), server_context.wrap_socket(sock, server_side=True) as secured:
            assert secured.recv(1) == b""

    async def cancel_handshake(sock: socket.socket) -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, details: errors.append(details))
        task = asyncio.create_task(connect_tls(sock, connection := Connection(), context, "server"))
        for _ in range(iterations):
            await asyncio.sleep(0)
        if iterations == 2:
            # The first message has been sent, and the task has not continued yet.
            assert select.select([sock], [], [], 30)[0]
        if not task.cancel():
            connection.transport.abort()
        await asyncio.wait([task])
        sock.close()
        await asyncio.wrap_future(serving)

    with (
        socket.create_server(("127.0.0.1", 0)) as listening,
        socket.create_connection(listening.getsockname()) as ours,
        listening.accept()[0] as theirs,
        ThreadPoolExecutor(1) as thread,
    ):
        serving = thread.submit(serve, theirs)
        uvloop.run(cancel_handshake(ours))
    assert not errors
