"""What can remain of a management token after its deletion, as text for the operator."""

from collections.abc import Mapping
from typing import Any, Final

from discovery.acl.identities import GLOBAL_MANAGEMENT
from discovery.cli.client import Client
from discovery.model.server_members import RELEASE_TAG

_OLDER_RELEASES: Final = ("0.2.", "0.3.")
_HAS_LEFT: Final = 3


def has_management_policy(item: Mapping[str, Any]) -> bool:
    """Return whether a token or a role of the HTTP API links the policy that grants everything."""
    return any(policy["ID"] == GLOBAL_MANAGEMENT.id for policy in item.get("Policies") or ())


def describe_remains(client: Client) -> str:
    """Return a note about the ways in which a deleted secret can still work. Raises `RequestError`."""
    text = (
        "Note: remove the deleted secret from all configuration files. In acl.tokens.agent_recovery, it still works at that"
        " agent.\nIn acl.tokens.initial_management, it works again after a rollback to 0.3.0. Older backups still contain it,"
        " so their restore revives it."
    )
    if older := _list_older_servers(client):
        text += (
            "\nWarning: the revocation is not complete, because these servers run Consul or an older release:"
            f" {', '.join(older)}.\nRemove the secret from acl.tokens.initial_management on all servers and restart them. Then"
            " check with `acl token list` that the token has not returned under another accessor."
        )
    return text


def _list_older_servers(client: Client) -> list[str]:
    """Return the servers that do not know revocations. Only servers list those of other datacenters."""
    responses = [client.get("/v1/agent/members", params, accept=(200, 403, 404, 500)) for params in ({}, {"wan": "1"})]
    members = [member for response in responses if response.status == 200 for member in response.json() or ()]
    servers = [(each["Name"], each["Tags"]) for each in members if each["Status"] != _HAS_LEFT]
    return sorted(
        {
            name.removesuffix(f".{tags.get('dc')}")
            for name, tags in servers
            if tags.get("role") == "consul" and (RELEASE_TAG not in tags or tags[RELEASE_TAG].startswith(_OLDER_RELEASES))
        }
    )
