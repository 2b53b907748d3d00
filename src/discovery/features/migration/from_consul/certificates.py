"""Comparison of the new server's certificates with those of Consul's servers, which the other agents work with."""

import socket
import ssl
from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from discovery.base.identifiers import split_host_port
from discovery.daemon.certificates import rpc_options
from discovery.transport.connection_types import RPC, TLS
from discovery.transport.tls import Tls, read_dns_names
from discovery.transport.tls_handshake import UNKNOWN_CA, describe_tls_error
from discovery.wire.msgpack_rpc import encode_request

from .plan import Plan

_TIMEOUT_SECONDS: Final = 5.0


def find_certificate_problems(plan: Plan) -> Iterator[str]:
    """Complete a TLS handshake with each Consul server, and yield why agents like it would not work with the new server."""
    options = rpc_options(plan.options)
    if not options.cert_file or not (options.ca_file or options.ca_path):
        return
    tls = Tls(replace(options, verify_outgoing=True, verify_server_hostname=False))
    assert tls.outgoing is not None
    with_tls = {member.name for member in plan.members if member.tags.get("use_tls") == "1"}
    names = {}
    for server in (server for server in plan.servers if server.node in with_tls):
        try:
            names[server.node] = read_dns_names(_fetch_certificate(server.address, tls.outgoing)) or set()
        except ssl.SSLCertVerificationError as error:
            # Other faults are those of one certificate, which the migration replaces.
            if options.verify_incoming and describe_tls_error(error, verified_by="") == UNKNOWN_CA:
                yield f"The new server does not trust the CA of {server.node}: add that CA to ca_file."
        except (ssl.SSLError, ConnectionResetError, BrokenPipeError) as error:
            reason = describe_tls_error(error, verified_by="").reason if isinstance(error, ssl.SSLError) else "connection closed"
            yield f"{server.node} rejects the new server's TLS connection ({reason}): use a certificate from a CA that it trusts."
    own = read_dns_names(tls.portable.files["cert_file"]) or set()
    # If this server keeps its names, then the others probably do too.
    if plan.replaced and names.get(plan.replaced.node) == own and Tls(options).server_name_setting:
        name = tls.server_name().lower()
        wildcard = name.replace("server", "*", 1)
        exact = sorted(node for node, found in names.items() if wildcard not in found)
        if exact and (others := sorted(node for node, found in names.items() if wildcard in found and name not in found)):
            yield (
                f"The certificates of {', '.join(others)} have only the name {wildcard}, which {', '.join(exact)} would reject: "
                f"give all of Consul's servers a certificate for {name} first."
            )


def _fetch_certificate(address: str, context: ssl.SSLContext) -> str:
    """Return the certificate of a server's RPC port in PEM. Raises `OSError`."""
    with socket.create_connection(split_host_port(address), _TIMEOUT_SECONDS) as plain:
        plain.sendall(bytes([TLS]))
        with context.wrap_socket(plain) as connection:
            # In TLS 1.3, a server rejects a certificate only after the client has completed its handshake.
            connection.sendall(bytes([RPC]) + encode_request(1, "Status.Ping", b"\x80"))
            if not connection.recv(1):
                raise ConnectionResetError("closed by the server")
            return ssl.DER_cert_to_PEM_cert(connection.getpeercert(binary_form=True) or b"")
