"""Connections to the servers of a peer. They trust only that peer's roots, and present no certificate."""

import asyncio
import socket
import ssl
from collections.abc import Sequence
from typing import Final

from discovery.base.identifiers import split_host_port
from discovery.tls_contexts import create_context, load_cas
from discovery.transport.dialer import configure_socket
from discovery.transport.grpc.client import ClientCall
from discovery.transport.network_errors import describe_network_error
from discovery.transport.tls_handshake import AlertingContext, connect_tls
from discovery.wire.grpc import GrpcError, Status

DIAL_SECONDS: Final = 5.0
"""Maximum time for the connection to one address, including the TLS handshake."""


class DialError(GrpcError):
    """Failure to connect to one server of a peer.

    `needs_new_token` means that the stored name and roots do not verify the server. Only a new token replaces them.
    """

    def __init__(self, reason: str, *, needs_new_token: bool = False) -> None:
        super().__init__(Status.UNAVAILABLE, reason)
        self.needs_new_token = needs_new_token


async def dial(address: str, server_name: str, roots: Sequence[str]) -> ClientCall:
    """Connect to a `host:port` that proves `server_name` with one of the PEM `roots`, for one call. Raises `DialError`."""
    context = _create_context(server_name, roots)
    try:
        async with asyncio.timeout(DIAL_SECONDS):
            return await _connect(address, server_name, context)
    except TimeoutError:
        raise DialError(f"no response within {DIAL_SECONDS:g} s") from None
    except ssl.SSLCertVerificationError as error:
        raise DialError(f"its certificate is not that of the peer ({error.verify_message})", needs_new_token=True) from None
    except (OSError, ValueError, OverflowError) as error:
        raise DialError(describe_network_error(error) or "the server has closed the connection") from None


def _create_context(server_name: str, roots: Sequence[str]) -> ssl.SSLContext:
    # With an empty name, the event loop would accept the certificate of any service of the peer.
    if not server_name:
        raise DialError("the peering has no server name", needs_new_token=True)
    context = create_context(AlertingContext)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.hostname_checks_common_name = False
    # Consul's servers select no protocol, so the result is not checked.
    context.set_alpn_protocols(["h2"])
    try:
        load_cas(context, "\n".join(roots))
    except ssl.SSLError, ValueError:
        raise DialError("the peer's roots are not certificates in PEM", needs_new_token=True) from None
    return context


async def _connect(address: str, server_name: str, context: ssl.SSLContext) -> ClientCall:
    """Connect to the first IP address of the host that accepts a connection. Raises `OSError`."""
    loop = asyncio.get_running_loop()
    targets = list(await loop.getaddrinfo(*split_host_port(address), type=socket.SOCK_STREAM))
    while True:
        family, kind, protocol, _, target = targets.pop(0)
        sock = socket.socket(family, kind, protocol)
        try:
            configure_socket(sock)
            await loop.sock_connect(sock, target)
            await connect_tls(sock, call := ClientCall(server_name), context, server_name)
        except BaseException as error:
            sock.close()
            if not (targets and isinstance(error, OSError)):
                raise
        else:
            return call
