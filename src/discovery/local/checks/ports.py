"""Checks of TCP and UDP ports."""

import asyncio
import socket
import ssl as tls

from .open_connection import DialError, connect, dial_error, error_text, resolve
from .result import Result, critical, passing


class TcpProbe:
    """Probe that passes if a connection can be opened, with TLS if there is a `context`. `timeout` is in seconds."""

    def __init__(self, address: str, timeout: float, context: tls.SSLContext | None = None, server_name: str = "") -> None:
        self._address = address
        self._timeout = timeout
        self._context = context
        self._server_name = server_name

    async def run(self) -> Result:
        try:
            transport = await connect(asyncio.Protocol, self._address, self._timeout, self._context, self._server_name)
        except DialError as error:
            return critical(str(error))
        transport.close()
        return passing(f"TCP connect {self._address}: Success")


class UdpProbe:
    """Probe that fails only if the port is closed, because a UDP service need not respond to an unknown packet."""

    def __init__(self, address: str, timeout: float) -> None:
        self._address = address
        self._timeout = timeout

    async def run(self) -> Result:
        try:
            target = (await resolve(self._address, self._timeout, "udp"))[0]
        except DialError as error:
            return critical(str(error))
        try:
            refusal = await self._send_packet(target)
        except OSError as error:
            return critical(dial_error(self._address, error, "udp"))
        if refusal is not None:
            return critical(f"read udp {self._address}: read: {error_text(refusal)}")
        return passing(f"UDP connect {self._address}: Success")

    async def _send_packet(self, target: tuple[str, int]) -> OSError | None:
        """Send an empty packet. Return the error if the port is closed, or None after a response or the timeout."""
        loop = asyncio.get_running_loop()
        with socket.socket(socket.AF_INET6 if ":" in target[0] else socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            await loop.sock_connect(sock, target)
            sock.send(b"")
            try:
                async with asyncio.timeout(self._timeout):
                    await loop.sock_recv(sock, 1)
            except TimeoutError:
                return None
            except OSError as refusal:
                return refusal
        return None
