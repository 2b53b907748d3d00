"""Open listeners of one interface."""

import asyncio
import errno
import grp
import os
import pwd
import socket
import stat
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from discovery.tasks import ThreadPool

from .options import Listener
from .tls_listener import NamedService, TlsListener

_UNLINK_SECONDS: Final = 1.0
_BACKLOG: Final = 1024
_KEEPALIVE: Final = {"TCP_KEEPIDLE": 30, "TCP_KEEPINTVL": 15, "TCP_KEEPCNT": 8}
"""Options that close a quiet connection 150 s after its host has disappeared.

By default, Linux needs over two hours, during which the proxies of a lost machine would count in `limits.xds_max_streams`.
"""

ProtocolFactory = Callable[[], asyncio.BaseProtocol]


def bind_socket_file(listener: Listener) -> socket.socket:
    """Bind a socket file with the owner and mode of `listener`. It replaces a file from an earlier run.

    Raises `OSError`. The socket does not listen yet, so that no client can connect before the file is protected.
    """
    path = listener.unix_path
    with suppress(FileNotFoundError):
        if stat.S_ISSOCK(os.stat(path).st_mode):
            os.unlink(path)
    bound = socket.socket(socket.AF_UNIX)
    try:
        bound.bind(path)
    except OSError:
        bound.close()
        raise
    try:
        _set_owner(path, listener.unix_user, listener.unix_group)
        if listener.unix_mode is not None:
            os.chmod(path, listener.unix_mode)
    except OSError:
        bound.close()
        os.unlink(path)
        raise
    return bound


def _set_owner(path: str, user: str, group: str) -> None:
    """Set the owner of a file. Raises `OSError` if the user or group is unknown or may not be set."""
    if not user and not group:
        return
    try:
        owner = _parse_id(user, lambda name: pwd.getpwnam(name).pw_uid)
        owning_group = _parse_id(group, lambda name: grp.getgrnam(name).gr_gid)
    except KeyError as error:
        raise OSError(errno.EINVAL, f"unix_sockets: {error.args[0]}") from None
    os.chown(path, owner, owning_group)


def _parse_id(text: str, look_up: Callable[[str], int]) -> int:
    """Return the ID of a user or group given by name or number. For an empty text, return -1, which changes nothing."""
    if not text:
        return -1
    return int(text) if text.isdecimal() else look_up(text)


class ListenerSet:
    """Open listeners of one interface. `tls_name`, such as `HTTPS`, is the name of its TLS listeners in the log."""

    def __init__(self, tls_name: str, named: NamedService | None = None) -> None:
        self._named = named
        self._tls_name = tls_name
        self._open: list[asyncio.Server | TlsListener] = []
        self._socket_files: list[str] = []
        self._file_thread = ThreadPool("socket-files", 1)

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """IP address and port of each TCP listener."""
        names = [sock.getsockname() for listener in self._open for sock in listener.sockets]
        return [(name[0], name[1]) for name in names if isinstance(name, tuple)]

    async def open(self, listeners: Sequence[Listener], factory: ProtocolFactory) -> None:
        """Open `listeners`, and add them to this set. If one fails, close the whole set and raise the `OSError`."""
        try:
            for listener in listeners:
                self._open.append(opened := await self._listen(listener, factory))
                for sock in () if listener.unix_path else opened.sockets:
                    # Accepted connections inherit this. Nothing else would end the quiet watch of a host that has disappeared.
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                    for name, value in _KEEPALIVE.items():
                        if hasattr(socket, name):
                            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        except OSError:
            await self.close()
            raise

    async def close(self) -> None:
        """Stop listening, and remove the socket files. Established connections stay open."""
        while self._open:
            self._open.pop().close()
        while self._socket_files:
            # If the disk hangs, the file stays, and the next start replaces it.
            with suppress(FileNotFoundError, TimeoutError):
                await asyncio.wait_for(self._file_thread.run(os.unlink, self._socket_files.pop()), _UNLINK_SECONDS)

    async def _listen(self, listener: Listener, factory: ProtocolFactory) -> asyncio.Server | TlsListener:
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
            # Deleting the socket file could block the event loop.
            return await loop.create_unix_server(factory, sock=bound, backlog=_BACKLOG, cleanup_socket=False)
        bound.listen(_BACKLOG)
        return TlsListener(bound, factory, listener.tls_context, listener.handshake_timeout, self._tls_name, self._named)
