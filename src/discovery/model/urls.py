"""URLs of etcd's listeners and members."""

from typing import NamedTuple
from urllib.parse import urlsplit

from .identifiers import join_host_port


class Url(NamedTuple):
    has_tls: bool
    host: str
    port: int

    def __str__(self) -> str:
        return f"{'https' if self.has_tls else 'http'}://{join_host_port(self.host, self.port)}"


def parse_url(text: str) -> Url:
    """Parse the URL of a listener or member. `localhost` becomes its IPv4 address. Raises `ValueError`."""
    invalid = ValueError(f'invalid URL "{text}", expected http://HOST:PORT or https://HOST:PORT')
    try:
        parts = urlsplit(text)
        host, port = parts.hostname, parts.port
    except ValueError:
        raise invalid from None
    if parts.scheme not in ("http", "https") or not host or not port or parts.path.strip("/"):
        raise invalid
    return Url(parts.scheme == "https", "127.0.0.1" if host == "localhost" else host, port)
