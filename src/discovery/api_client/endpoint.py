"""Address and credentials of an agent."""

import re
import socket
from collections.abc import Callable
from typing import Final, NamedTuple

from discovery.base.identifiers import parse_ip, split_host_port

from .errors import EndpointError

_HOST: Final = re.compile(r"[^\s@?#\[\]]+")
_PASSWORD: Final = re.compile(r"^([^/:]*:)[^/]*@")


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
    """Host and port as the user wrote them, and the path below which a reverse proxy serves the API."""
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
    resolve_tls: Callable[[], TlsFiles] = TlsFiles
    """Function that returns the settings for a redirect from HTTP to HTTPS."""

    @property
    def scheme(self) -> str:
        return "https" if self.tls else "http"

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self.authority}"

    def move_to(self, authority: str) -> Endpoint:
        """Return the endpoint of another agent, with the same credentials. Raises `EndpointError`."""
        # Credentials in the address are never sent, and messages show `authority`.
        authority = _PASSWORD.sub(r"\1***@", authority)
        address = authority.partition("/")[0].rpartition("@")[2].removesuffix(":")
        # As in Go, the last group of an IPv6 address without brackets is the port. That is what `$HOST_IP:8500` gives.
        has_bare_ipv6 = address.count(":") > 1 and "[" not in address
        default_port = 443 if self.tls else 80
        try:
            host, port = split_host_port(address, None if has_bare_ipv6 else default_port)
            host.encode("idna")
            if ":" in host:
                parse_ip(host)
        except ValueError:
            host = ""
        if not (_HOST.fullmatch(host) and host.isprintable()):
            advice = ", as in [fd00::1]:8500" if has_bare_ipv6 else ""
            raise EndpointError(f"invalid address {authority.rpartition('@')[2]!r}: host and port are expected{advice}")
        return self._replace(host=host, port=port, authority=authority, servers=None)
