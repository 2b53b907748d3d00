"""Tokens of `init` that not all hosts share: the agent tokens of named client agents, and the replication tokens.

The servers create the shared tokens from their configuration. The tokens of this module are created over the API, because `init`
may add their hosts after the cluster has started.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from discovery.acl.identities import REPLICATION_POLICY
from discovery.api_client.client import Client, RequestError, StatusError
from discovery.api_client.endpoint import Endpoint, TlsFiles
from discovery.cli.client import CommandAdvisor
from discovery.cli.commands.acl_setup import create_token
from discovery.cli.init.cluster_files import read_setting
from discovery.cli.init.recommended_config import format_https_address

_TIMEOUT_SECONDS: Final = 10.0


class HostToken(NamedTuple):
    """Token that not all hosts share: the agent token of `node`, or the replication token of `datacenter` if `node` is empty."""

    secret: str
    datacenter: str
    node: str = ""

    @property
    def description(self) -> str:
        return f"Agent of node {self.node} in {self.datacenter}" if self.node else f"Replication to {self.datacenter}"


def read_token(folder: str, datacenter: str) -> HostToken | None:
    """Return the agent or replication token that is specific to this directory, or None if it has only shared tokens."""
    path = Path(folder, "secrets.hcl")
    node = read_setting(path, "node_name")
    secret = read_setting(path, "agent" if node else "replication")
    return HostToken(secret, datacenter, node) if secret else None


def create_operator_client(operator: str, servers: Sequence[str], token: str) -> Client:
    """Return a client for the first of `servers` that responds. `operator` is the directory with the certificate."""
    files = TlsFiles(f"{operator}/tls/ca.pem", cert=f"{operator}/tls/agent.pem", key=f"{operator}/tls/agent-key.pem")
    addresses = [format_https_address(host) for host in servers]
    endpoint = Endpoint(tls=files, token=token).move_to(addresses[0])._replace(servers=addresses)
    return Client(endpoint, timeout_seconds=_TIMEOUT_SECONDS, advisor=CommandAdvisor())


def create_missing(tokens: Sequence[HostToken], servers: Sequence[str], operator: str, management: str) -> list[HostToken]:
    """Create those of `tokens` that do not exist yet, and return them. The first of `servers` that responds is used.

    `operator` is the directory with the operator's certificate. Raises `StatusError` if a server rejects, and `RequestError` if
    none responds.
    """
    failure = RequestError("the primary datacenter has no server directory")
    created = []
    for host in servers:
        client = create_operator_client(operator, [host], management)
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
        client.put(f"/v1/acl/token/{token['AccessorID']}", token)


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
