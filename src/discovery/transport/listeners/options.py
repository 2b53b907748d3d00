"""Address and protection of a listener."""

import ssl
from collections.abc import Callable

import msgspec


class Listener(msgspec.Struct, frozen=True, kw_only=True):
    """Address of a listener: `host` and `port` (0: any free port), or the path of a Unix socket. `tls_context` enables TLS."""

    host: str = ""
    port: int = 0
    unix_path: str = ""
    unix_user: str = ""
    """Name or number of the owner of the socket file. Empty: the user of the process."""
    unix_group: str = ""
    """Name or number of the group of the socket file. Empty: the group of the process."""
    unix_mode: int | None = None
    tls_context: Callable[[], ssl.SSLContext | None] | None = None
    """Function that returns the TLS context for the next connection.

    It returns None if there is no certificate, and the connection then fails.
    """
    handshake_timeout: float = 5.0
    """Time in seconds that a client has for the TLS handshake."""
