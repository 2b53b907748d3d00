"""URLs of etcd's listeners and members."""

from typing import NamedTuple
from urllib.parse import urlsplit

from discovery.base.identifiers import join_host_port


class Url(NamedTuple):
    has_tls: bool
    host: str
    port: int

    def __str__(self) -> str:
        return f"{'https' if self.has_tls else 'http'}://{join_host_port(self.host, self.port)}"


class SocketUrl(NamedTuple):
    has_tls: bool
    path: str


def uses_tls(text: str) -> bool:
    return text.lower().startswith(("https:", "unixs:"))


def parse_socket_url(text: str) -> SocketUrl | None:
    """Parse `unix://PATH` or `unixs://PATH`, and return None for other texts. As in etcd, `unix://a:1` is the file `a:1`."""
    scheme, _, path = text.partition("://")
    return SocketUrl(uses_tls(text), path) if scheme in ("unix", "unixs") and path else None


def parse_url(text: str, *, allows_any_port: bool = False) -> Url:
    """Parse the URL of a listener or member. `localhost` becomes its IPv4 address. Raises `ValueError`.

    `allows_any_port`: whether the port may be 0.
    """
    invalid = ValueError(f'invalid URL "{text}", expected http://HOST:PORT or https://HOST:PORT')
    try:
        parts = urlsplit(text)
        host = parts.hostname
        port = parts.port
    except ValueError:
        raise invalid from None
    if (
        parts.scheme not in ("http", "https")
        or not host
        or port is None
        or not (port or allows_any_port)
        or parts.path.strip("/")
    ):
        raise invalid
    return Url(parts.scheme == "https", "127.0.0.1" if host == "localhost" else host, port)
