"""Open listeners of one interface."""

import asyncio
import os
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from discovery.model.limits import ClientQuota

from .options import Listener
from .socket_file import bind_socket_file
from .tls_listener import TlsListener

_BACKLOG: Final = 1024

ProtocolFactory = Callable[[], asyncio.BaseProtocol]


class ListenerSet:
    """Open listeners. `tls_name` names those with TLS in the log, such as `HTTPS`."""

    def __init__(self, tls_name: str) -> None:
        self._tls_name = tls_name
        self._open: list[asyncio.Server | TlsListener] = []
        self._socket_files: list[str] = []

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """IP address and port of each TCP listener."""
        names = [sock.getsockname() for listener in self._open for sock in listener.sockets]
        return [(name[0], name[1]) for name in names if isinstance(name, tuple)]

    async def open(self, listeners: Sequence[Listener], factory: ProtocolFactory, quota: ClientQuota) -> None:
        """Open further listeners. If one fails, close all and raise its `OSError`.

        The protocols count their connections in `quota`. An address may have as many unfinished TLS handshakes in addition.
        """
        try:
            for listener in listeners:
                self._open.append(await self._listen(listener, factory, quota))
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        """Stop listening, and remove the socket files. Established connections stay open."""
        while self._open:
            self._open.pop().close()
        while self._socket_files:
            with suppress(FileNotFoundError):
                os.unlink(self._socket_files.pop())

    async def _listen(self, listener: Listener, factory: ProtocolFactory, quota: ClientQuota) -> asyncio.Server | TlsListener:
        loop = asyncio.get_running_loop()
        if listener.unix_path:
            bound = bind_socket_file(listener)
            self._socket_files.append(listener.unix_path)
        elif listener.tls_context is None:
            return await loop.create_server(factory, listener.host, listener.port, backlog=_BACKLOG)
        else:
            family = socket.AF_INET6 if ":" in listener.host else socket.AF_INET
            bound = socket.create_server((listener.host, listener.port), family=family, backlog=_BACKLOG)
        if listener.tls_context is None:
            return await loop.create_unix_server(factory, sock=bound, backlog=_BACKLOG)
        bound.listen(_BACKLOG)
        return TlsListener(bound, factory, listener.tls_context, listener.handshake_timeout, self._tls_name, quota)
