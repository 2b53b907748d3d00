"""Connections to the servers of a peer. They trust only that peer's roots, and present no certificate."""

import asyncio
import socket
import ssl
from collections.abc import Sequence
from typing import Final

from discovery.transport.dialer import configure_socket
from discovery.transport.grpc.client import ClientCall
from discovery.transport.network_errors import describe_network_error
from discovery.transport.tls_handshake import AlertingContext, connect_tls
from discovery.wire.grpc import GrpcError, Status

DIAL_SECONDS: Final = 5.0
"""Maximum time for the connection to one address, including the TLS handshake."""
_MAX_REPORTED_ADDRESSES: Final = 5


class UnverifiedServer(GrpcError):
    """Failure of `dial` because the stored name and roots do not verify a server. Only a new token replaces them."""


async def dial(addresses: Sequence[str], server_name: str, roots: Sequence[str]) -> ClientCall:
    """Return a connection for one call, to the first `host:port` that proves `server_name` with one of the PEM `roots`.

    Raises `GrpcError` with the status `UNAVAILABLE`, whose text has the reasons for the first addresses.
    """
    context = _create_context(server_name, roots)
    reasons = []
    failure = GrpcError
    for address in addresses:
        try:
            async with asyncio.timeout(DIAL_SECONDS):
                return await _connect(address, server_name, context)
        except TimeoutError:
            reasons.append(f"{address}: no response within {DIAL_SECONDS:g} s")
        except ssl.SSLCertVerificationError as error:
            reasons.append(f"{address}: its certificate is not that of the peer ({error.verify_message})")
            failure = UnverifiedServer
        except (OSError, ValueError, OverflowError) as error:
            reasons.append(f"{address}: {describe_network_error(error) or 'the server has closed the connection'}")
    details = "; ".join(reasons[:_MAX_REPORTED_ADDRESSES]) or "it has no addresses"
    raise failure(Status.UNAVAILABLE, f"no server of the peer accepts a connection: {details}")


def _create_context(server_name: str, roots: Sequence[str]) -> ssl.SSLContext:
    # With an empty name, the event loop would accept the certificate of any service of the peer.
    if not server_name:
        raise UnverifiedServer(Status.UNAVAILABLE, "the peering has no server name")
    context = AlertingContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.hostname_checks_common_name = False
    # The root of a mesh can be an intermediate of another authority.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    # Consul's servers select no protocol, so the result is not checked.
    context.set_alpn_protocols(["h2"])
    try:
        context.load_verify_locations(cadata="\n".join(roots))
    except (ssl.SSLError, ValueError, TypeError):
        raise UnverifiedServer(Status.UNAVAILABLE, "the peer's roots are not certificates in PEM") from None
    return context


async def _connect(address: str, server_name: str, context: ssl.SSLContext) -> ClientCall:
    """Connect to the first IP address of the host that accepts a connection. Raises `OSError`."""
    loop = asyncio.get_running_loop()
    host, _, port = address.rpartition(":")
    targets = list(await loop.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_STREAM))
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
