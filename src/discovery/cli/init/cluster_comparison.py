"""Comparison of the files that `init` has written with the running cluster that uses them.

The cluster decides which gossip key and which tokens are valid. If the cluster reveals the valid value, the comparison adopts it.
It describes all other differences to the operator, with the next step. It only reads, and its texts contain no secret.
"""

import contextlib
import socket
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from discovery.acl.identities import INITIAL_POLICIES
from discovery.api_client.client import Client, RequestError, StatusError
from discovery.base.error_kinds import ErrorKind
from discovery.base.identifiers import get_host
from discovery.cli.flags import program_name
from discovery.cli.init.cluster_files import RECORD_FILE, is_ip
from discovery.cli.init.cluster_tokens import HostToken

_PERMISSIONS: Final = {
    "management": ("acl:write", "operator:write", "keyring:write"),
    "agent": ("node:write", "service:read"),
    "dns": ("node:read", "service:read"),
    "metrics": ("agent:read", "node:read", "service:read"),
}
"""Permissions that each shared token must have, for resources of any name."""


class Comparison:
    """Comparison with a running cluster.

    It collects the secrets that are valid there, and the differences to report. Its methods raise `RequestError`.
    """

    def __init__(self, gossip_key: str, tokens: Mapping[str, str]) -> None:
        self.gossip_key = gossip_key
        self.tokens = dict(tokens)
        self.differences: list[str] = []
        self.not_compared: list[str] = []
        """Reasons why the comparison is incomplete."""

    def compare_ca(self, client: Client, ca_file: str) -> None:
        """Check that a host which trusts only the CA in `ca_file` accepts the server's certificate.

        This is the first request, so it also shows whether any server responds.
        """
        tls = client.endpoint.tls
        assert tls is not None
        try:
            client.with_token("").get("/v1/status/leader")
        except RequestError as error:
            if ": tls: " in error.problem:
                self.differences.append(
                    f"The servers and {Path(tls.cert).parent} do not accept each other's certificates. One has expired, or they"
                    " have different CAs. See docs/operations/rotate-credentials.md."
                )
            raise
        endpoint = client.endpoint.move_to((client.endpoint.servers or [client.endpoint.authority])[0])
        try:
            client._replace(endpoint=endpoint._replace(tls=tls._replace(ca_file=ca_file), token="")).get("/v1/status/leader")
        except RequestError as error:
            if ": tls: " not in error.problem:
                raise
            self.differences.append(
                f"The certificate of {endpoint.host} is not from the CA in {ca_file}, so new hosts cannot join."
                " Finish the CA rotation (docs/operations/rotate-credentials.md), or restore that file and its key."
            )

    def compare_tokens(self, client: Client, copies: Mapping[str, Sequence[str]]) -> None:
        """Check that the cluster knows each token that all hosts share, and that the token has the permissions it needs.

        `copies` has the secrets that other files contain for each token name. If the cluster does not know a token's secret,
        adopt the first of its copies that has the needed permissions.
        """
        for name, secret in list(self.tokens.items()):
            missing = _find_missing_permissions(client, name, secret)
            if missing is None:
                others = (one for one in copies.get(name, ()) if one not in ("", secret))
                self._replace_token(name, next((one for one in others if _find_missing_permissions(client, name, one) == []), ""))
            elif missing:
                effect = ", so Prometheus gets 403" if name == "metrics" else ""
                self.differences.append(
                    f"The token {name} does not have {', '.join(missing)}{effect}. {_advise_on_permissions(name)}"
                )

    def _replace_token(self, name: str, secret: str) -> None:
        problem = f"The cluster does not know the token {name} of {RECORD_FILE}."
        if secret:
            self.tokens[name] = secret
            self.differences.append(f"{problem} It was replaced with the valid one from another file in this directory.")
        elif name in INITIAL_POLICIES:
            self.differences.append(f"{problem} To create a new one, run: {program_name()} init -replace-token={name}")
        else:
            self.differences.append(f"{problem} Put a valid one there, and run the command again with -overwrite.")

    def compare_host_tokens(self, client: Client, tokens: Sequence[HostToken]) -> None:
        """Check that the cluster knows the tokens that belong to a single host or datacenter."""
        for token in tokens:
            if client.with_token(token.secret).get("/v1/acl/token/self", accept=(200, 403)).status == 403:
                self.differences.append(
                    f'The cluster does not know the token "{token.description}". If you revoked it, delete its secrets.hcl.'
                    f" Otherwise run: {program_name()} init -create-tokens"
                )

    def compare_gossip_key(self, client: Client) -> None:
        """Adopt the cluster's primary gossip key if it differs from ours. If the agents use several primary keys, report that."""
        pools = client.with_token(self.tokens["management"]).get("/v1/operator/keyring", {"local-only": "true"}).json()
        keys = {key for pool in pools for key in pool.get("PrimaryKeys") or pool["Keys"]}
        if len(keys) != 1:
            self.differences.append(
                f"The agents use {len(keys)} gossip keys instead of one. Run `{program_name()} keyring rotate` first."
            )
        elif self.gossip_key not in keys:
            (self.gossip_key,) = keys
            self.differences.append(f"The gossip key in {RECORD_FILE} differs from the cluster's. The cluster's key replaces it.")

    def compare_servers(self, client: Client, hosts: Sequence[str]) -> None:
        """Report the servers of the cluster that are not in `hosts`, and the `hosts` that are not servers of the cluster."""
        reply = client.with_token(self.tokens["management"]).get("/v1/operator/raft/configuration", {"stale": True}).json()
        names = {host: list_server_names(host) for host in hosts}
        found = set[str]()
        for server in reply["Servers"]:
            address = get_host(server["Address"])
            matching = {host for host in hosts if names[host] & {address, server["Node"]}}
            found |= matching
            if not matching:
                self.differences.append(
                    f"The server {server['Node']} ({address}) has no directory here. List it too, unless you are replacing it."
                )
        self.differences += [f"{host} is not a server of the cluster yet. Start it." for host in hosts if host not in found]


def _find_missing_permissions(client: Client, name: str, secret: str) -> list[str] | None:
    """Return the permissions that a token does not have, or None if the cluster does not know it."""
    permissions = _PERMISSIONS.get(name, ())
    query = [dict(zip(("Resource", "Access"), right.split(":"), strict=True)) for right in permissions]
    try:
        results = client.with_token(secret).post("/v1/internal/acl/authorize", query).json()
    except StatusError as error:
        if error.kind is ErrorKind.TOKEN_UNKNOWN:
            return None
        raise
    return [right for right, result in zip(permissions, results, strict=True) if not result["Allow"]]


def _advise_on_permissions(name: str) -> str:
    if name not in INITIAL_POLICIES:
        return f"Put a token with the global-management policy in {RECORD_FILE}."
    policy, _, rules = INITIAL_POLICIES[name]
    line = " ".join(line for line in rules.splitlines() if not line.startswith("#"))
    return f"It needs this policy:\n{program_name()} acl policy update -name={policy} -rules='{line}'"


def list_server_names(host: str) -> set[str]:
    """Return the addresses and the node name by which the cluster may know the server of a directory."""
    return {host} if is_ip(host) else {host.partition(".")[0], *_resolve(host)}


def _resolve(host: str) -> Iterator[str]:
    """Yield the addresses of a DNS name. If it has none, the caller can still recognize the server by its node name."""
    with contextlib.suppress(socket.gaierror):
        yield from (str(entry[4][0]) for entry in socket.getaddrinfo(host, None))
