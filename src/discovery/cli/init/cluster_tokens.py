"""Tokens of `init` that not all hosts share: the agent tokens of named client agents, and the replication tokens.

The servers create the shared tokens from their configuration. The tokens of this module are created over the API, because `init`
may add their hosts after the cluster has started.
"""

import contextlib
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509

from discovery.acl.identities import REPLICATION_POLICY
from discovery.api_client.acl_objects import edit_object
from discovery.api_client.client import Client, RequestError, StatusError
from discovery.api_client.endpoint import Endpoint, TlsFiles
from discovery.api_client.errors import EndpointError
from discovery.cli.client import CommandAdvisor
from discovery.cli.commands.acl_setup import create_token
from discovery.cli.endpoint import resolve_default_endpoint
from discovery.cli.init.cluster_files import list_hosts, read_setting
from discovery.cli.init.recommended_config import format_https_address
from discovery.syntax.pem import load_certificate

_TIMEOUT_SECONDS: Final = 10.0


class HostToken(NamedTuple):
    """Token that not all hosts share: the agent token of `node`, or the replication token of `datacenter` if `node` is empty."""

    secret: str
    datacenter: str
    node: str = ""

    @property
    def description(self) -> str:
        return f"Agent of node {self.node} in {self.datacenter}" if self.node else f"Replication to {self.datacenter}"


def read_token(directory: str, datacenter: str) -> HostToken | None:
    """Return the agent or replication token that is specific to this directory, or None if it has only shared tokens."""
    path = Path(directory, "secrets.hcl")
    node = read_setting(path, "node_name")
    secret = read_setting(path, "agent" if node else "replication")
    return HostToken(secret, datacenter, node) if secret else None


def create_operator_client(operator: str, servers: Sequence[str], token: str) -> Client:
    """Return a client for the first of `servers` that responds. `operator` is the directory with the certificate.

    If the CLI's address leads to one of `servers`, for example through a bastion host, the client tries that address first.
    """
    files = TlsFiles(f"{operator}/tls/ca.pem", cert=f"{operator}/tls/agent.pem", key=f"{operator}/tls/agent-key.pem")
    addresses = [format_https_address(host) for host in servers]
    endpoint = Endpoint(tls=files).move_to(addresses[0])
    try:
        if tunnel := _find_tunnel(files, servers):
            endpoint = tunnel
            addresses.insert(0, tunnel.authority)
    except (RequestError, EndpointError) as error:
        print(f"Warning: CONSUL_HTTP_ADDR is not used: {error}", file=sys.stderr)
    return Client(endpoint._replace(token=token, servers=addresses), timeout_seconds=_TIMEOUT_SECONDS, advisor=CommandAdvisor())


def _find_tunnel(files: TlsFiles, servers: Sequence[str]) -> Endpoint | None:
    """Return the CLI's first address that leads to one of `servers`, or None if the CLI connects directly or without TLS.

    The agent must have the key of such a server, which a renewal keeps. A valid certificate is not enough to send it the
    management token, because a company's clusters can have the same root CA and the same names. Raises `RequestError` if no
    address qualifies, and `EndpointError`.
    """
    cli = resolve_default_endpoint()
    addresses = cli.servers or [cli.authority]
    if not cli.tls or set(addresses) & set(map(format_https_address, list_hosts("server"))):
        return None
    keys = []
    for host in servers:
        with contextlib.suppress(OSError, ValueError):
            keys.append(load_certificate(Path(host, "tls/agent.pem").read_bytes()).public_key())
    problems = []
    for address in addresses:
        tunnel = Endpoint(tls=files._replace(server_name=cli.tls.server_name)).move_to(address)
        try:
            certificate = Client(tunnel, timeout_seconds=_TIMEOUT_SECONDS).read_certificate()
        except RequestError as error:
            problems.append(str(error))
            continue
        if x509.load_der_x509_certificate(certificate).public_key() in keys:
            return tunnel
        problems.append(f"{tunnel.url} does not lead to {' or '.join(servers)}, so forward it there")
    raise RequestError("; ".join(problems))


def create_missing(tokens: Sequence[HostToken], servers: Sequence[str], operator: str, management: str) -> list[HostToken]:
    """Create those of `tokens` that do not exist yet, and return them. The first of `servers` that responds is used.

    `operator` is the directory with the operator's certificate. Raises `StatusError` if a server rejects, and `RequestError` if
    none responds.
    """
    failure = RequestError("the primary datacenter has no server directory")
    if not servers:
        raise failure
    created = []
    first = create_operator_client(operator, servers, management)
    for address in first.endpoint.servers or ():
        client = first._replace(endpoint=first.endpoint.move_to(address))
        try:
            for token in tokens:
                if create_host_token(client, token):
                    created.append(token)
            if not created:
                _mark_in_use(client)
            return created
        except RequestError as error:
            if isinstance(error, StatusError) and error.status < 500:
                raise
            failure = error
    raise failure


def _mark_in_use(client: Client) -> None:
    """Store the management token once more. Client agents trust a rebuilt cluster only after a change of its ACLs."""
    token = client.get("/v1/acl/token/self").json()
    if token["ModifyIndex"] == token["CreateIndex"]:
        edit_object(client, f"/v1/acl/token/{token['AccessorID']}", token, lambda unchanged: unchanged)


def create_host_token(client: Client, token: HostToken) -> bool:
    """Create a token unless it exists, and return whether it is new. Raises `RequestError`."""
    if client.with_token(token.secret).get("/v1/acl/token/self", accept=(200, 403)).status == 200:
        return False
    fields = {"SecretID": token.secret, "Description": token.description}
    if token.node:
        client.put("/v1/acl/token", {**fields, "NodeIdentities": [{"NodeName": token.node, "Datacenter": token.datacenter}]})
    else:
        create_token(client, *REPLICATION_POLICY, **fields)
    return True
