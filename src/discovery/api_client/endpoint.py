"""Address and credentials of an agent."""

import socket
from collections.abc import Callable
from typing import NamedTuple
from urllib.parse import urlsplit

from .errors import EndpointError


class TlsFiles(NamedTuple):
    """Paths of the files for TLS, each empty if it is not set. Without a CA, the system's trusted certificates apply."""

    ca_file: str = ""
    ca_path: str = ""
    cert: str = ""
    key: str = ""
    server_name: str = ""
    verify: bool = True


class Endpoint(NamedTuple):
    """Address and credentials of an agent: either `host` and `port`, or `socket_path`. `tls` is None for plain HTTP."""

    host: str = ""
    port: int = 0
    socket_path: str = ""
    authority: str = ""
    """Host and port as the user wrote them."""
    tls: TlsFiles | None = None
    token: str = ""
    user: str | None = None
    """`name:password` for basic authentication."""
    connect: Callable[[], socket.socket] | None = None
    """Function that opens each connection, in place of `host` and `port`. The agent's child processes use it."""
    token_source: str | None = None
    """Name of the setting that `token` comes from, for error messages. It is empty if the user gave no token.

    It is None if the application chose the credentials itself.
    """
    servers: list[str] | None = None
    """`host:port` of this endpoint and of the servers to try if it fails. The client moves the one that responds to the front."""

    @property
    def url(self) -> str:
        return f"{'https' if self.tls else 'http'}://{self.authority}"

    def move_to(self, authority: str) -> Endpoint:
        """Return the endpoint of another agent, with the same credentials. Raises `EndpointError`."""
        host, port = _split_host_port(authority, 443 if self.tls else 80)
        return self._replace(host=host, port=port, authority=authority, servers=None)


def _split_host_port(authority: str, default: int) -> tuple[str, int]:
    try:
        parts = urlsplit(f"//{authority}")
        host = parts.hostname or ""
        port = parts.port
        host.encode("idna")
    except ValueError as error:
        raise EndpointError(f"invalid address {authority!r}: {error}") from None
    if not host or parts.path or not host.isprintable() or " " in host:
        raise EndpointError(f"invalid address {authority!r}: host and port are expected")
    return host, default if port is None else port
