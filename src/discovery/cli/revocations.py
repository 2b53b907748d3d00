"""Notes for the operator about the places where a deleted token may still work."""

import time
from collections.abc import Sequence
from typing import Final

from discovery.acl.identities import GLOBAL_MANAGEMENT
from discovery.api_client.client import Client, RequestError, StatusError
from discovery.api_client.members import read_members
from discovery.base.error_kinds import ErrorKind
from discovery.base.release import RELEASE_TAG
from discovery.model.acl import AclRole, AclToken

_COPY_WAIT_SECONDS: Final = 5.0
_POLL_SECONDS: Final = 0.2


def has_management_policy(item: AclToken | AclRole) -> bool:
    """Return whether a token or a role links the policy that grants everything."""
    return any(policy.id == GLOBAL_MANAGEMENT.id for policy in item.policies or ())


def describe_remains(client: Client) -> str:
    """Return a note about the ways in which a deleted secret can still work. Raises `RequestError`."""
    text = (
        "Note: remove the deleted secret from all configuration files. In acl.tokens.agent_recovery, it still works at that"
        " agent.\nOlder backups still contain it, so their restore into a new cluster revives it."
    )
    if servers := list_consul_servers(client):
        text += (
            "\nWarning: the revocation is not complete, because these servers run Consul:"
            f" {', '.join(servers)}.\nRemove the secret from acl.tokens.initial_management on all servers and restart them. Then"
            " check with `acl token list` that the token has not returned under another accessor."
        )
    return text


def describe_copies(client: Client, accessors: Sequence[str]) -> str:
    """Return a warning about the datacenters that may still have these deleted global tokens, or an empty text."""
    client = client._replace(stale=False, timeout_seconds=2 * _COPY_WAIT_SECONDS)
    try:
        datacenters = client.get("/v1/catalog/datacenters").json()
    except RequestError as error:
        return f"Warning: other datacenters may still have a copy, and cannot be listed: {error}"
    deadline = time.monotonic() + _COPY_WAIT_SECONDS
    # An unconfirmed deletion in the only datacenter would be a false alarm.
    asked = datacenters if len(datacenters) > 1 else []
    if behind := sorted(
        name for name in asked if not all(_wait_for_deletion(client, name, each, deadline) for each in accessors)
    ):
        return (
            f"Warning: these datacenters have not confirmed the deletion: {', '.join(behind)}. A deleted token can work there"
            " until they reach the primary datacenter, and stays valid if they are promoted before that. Check them with"
            " `operator replication status`."
        )
    return ""


def _wait_for_deletion(client: Client, datacenter: str, accessor: str, deadline: float) -> bool:
    """Wait until `deadline` for a datacenter to confirm that it no longer has a token, and return whether it did.

    A datacenter with ACLs disabled counts as confirming, because it has deleted its copies of tokens.
    """
    while True:
        try:
            client.get(f"/v1/acl/token/{accessor}", {"dc": datacenter})
        except RequestError as error:
            return isinstance(error, StatusError) and error.kind in (ErrorKind.ACL_OBJECT_MISSING, ErrorKind.ACL_DISABLED)
        if time.monotonic() >= deadline:
            return False
        time.sleep(_POLL_SECONDS)


def list_consul_servers(client: Client) -> list[str]:
    """Return the servers that run Consul.

    Servers of other datacenters are included only if the queried agent is itself a server.
    """
    members = [each for wan in (False, True) for each in read_members(client, wan=wan, empty_on=(403, 404, 500))]
    servers = [each for each in members if each.type == "server" and each.status != "left" and RELEASE_TAG not in each.tags]
    return sorted({each.name.removesuffix(f".{each.tags.get('dc')}") for each in servers})
