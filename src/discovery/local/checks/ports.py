"""Checks of TCP and UDP ports."""

import asyncio
import socket
import ssl as tls
from contextlib import suppress
from ipaddress import ip_address

from discovery.tasks.resolver import get_family

from .open_connection import ConnectReset, DialError, Target, choose_failure, connect, dial_error, error_text, resolve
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
            transport, _ = await connect(asyncio.Protocol, self._address, self._timeout, self._context, self._server_name)
            transport.close()
        except DialError as error:
            # The target has accepted the connection. Whether its reset arrives before `connect` returns is a matter of timing.
            if self._context or not isinstance(error, ConnectReset):
                return critical(str(error))
        return passing(f"{'TCP+TLS' if self._context else 'TCP'} connect {self._address}: Success")


class UdpProbe:
    """Probe that fails only if the port is closed, because a UDP service may ignore an unknown packet."""

    def __init__(self, address: str, timeout: float) -> None:
        self._address = address
        self._timeout = timeout

    async def run(self) -> Result:
        try:
            targets = await resolve(self._address, self._timeout, "udp")
        except DialError as error:
            return critical(str(error))
        failures: dict[Target, OSError] = {}
        deadline = asyncio.get_running_loop().time() + self._timeout
        for target in targets:
            try:
                has_replied = await _send_packet(target, deadline)
                # A dead host is silent too, so silence does not outweigh a closed port.
                is_refused = any(isinstance(each, ConnectionRefusedError) for each in failures.values())
                if has_replied or not is_refused or ip_address(target[0]).is_loopback:
                    return passing(f"UDP connect {self._address}: Success")
            except OSError as error:
                # The traceback refers to this frame, which would be a reference cycle.
                failures[target] = error.with_traceback(None)
        failure = failures[choose_failure(failures)]
        if isinstance(failure, ConnectionRefusedError):
            return critical(f"read udp {self._address}: read: {error_text(failure)}")
        return critical(dial_error(self._address, failure, "udp"))


async def _send_packet(target: Target, deadline: float) -> bool:
    """Send an empty packet, and return whether a response arrives before `deadline`. Raises `OSError` if the port is closed."""
    loop = asyncio.get_running_loop()
    with socket.socket(get_family(target[0]), socket.SOCK_DGRAM) as sock:
        sock.setblocking(False)
        await loop.sock_connect(sock, target)
        sock.send(b"")
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                await loop.sock_recv(sock, 1)
                return True
    return False
