"""Handshakes at the TLS ports for HTTP and gRPC, in virtual time."""

import asyncio
import socket
import ssl
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from discovery.transport.listeners.tls_listener import TlsListener
from tests.framework.certificates import Ca
from tests.framework.virtual.event_loop import VirtualTimeLoop

CLIENTS = 40
RESUMED = 16
"""Largest number of tasks that the scheduler resumes in one iteration."""


async def count_handshakes_by_iteration(context: ssl.SSLContext) -> list[int]:
    """Connect the clients, and then let all of them send their first message at once."""
    counts, current, outgoing = list[int](), list[object](), ssl.MemoryBIO()

    def end_iteration() -> None:
        counts.append(len(current))
        current.clear()

    def count(*_: object) -> None:
        if not current:
            asyncio.get_running_loop().call_soon(end_iteration)
        current.append(None)

    context.sni_callback = count
    with suppress(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="server").do_handshake()
    hello, listening = outgoing.read(), socket.create_server(("127.0.0.1", 0))
    with ExitStack() as stack:
        stack.enter_context(closing(TlsListener(listening, asyncio.Protocol, lambda: context, 5, "test")))
        clients = [stack.enter_context(socket.create_connection(listening.getsockname())) for _ in range(CLIENTS)]
        await asyncio.sleep(1)
        for client in clients:
            client.sendall(hello)
        await asyncio.sleep(10)
    return counts


def test_handshakes_that_arrive_together_are_spread_over_iterations(tmp_path: Path) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*Ca(tmp_path).issue("server"))
    with closing(VirtualTimeLoop(0)) as loop:
        counts = loop.run(count_handshakes_by_iteration(context))
    assert sum(counts) == CLIENTS
    assert max(counts) <= RESUMED
