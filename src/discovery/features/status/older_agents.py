"""Exclusive names and splits that do not work everywhere, because some agents run Consul or an older release."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from discovery.api_client.client import Client, Params
from discovery.api_client.wording import format_names
from discovery.model.capabilities import EXCLUSIVE_NAMES, SPLITS
from discovery.model.selection.exclusive import EXCLUSIVE_KEY, TRUE_TEXTS
from discovery.model.server_members import ALIVE, CAPABILITIES_TAG, GROUPED_CAPABILITIES, STATUS_NAMES


def describe_older_agents(client: Client, splits: Sequence[str], list_exclusive: Callable[[], Sequence[str]]) -> Iterator[str]:
    """Yield a sentence for each feature that is in use although an agent does not have it. Raises `RequestError`."""
    # Both capabilities came with one release.
    names = [EXCLUSIVE_NAMES.name, *(group for group, members in GROUPED_CAPABILITIES.items() if SPLITS.name in members)]
    is_older = f'"{CAPABILITIES_TAG}" not in Tags or Tags.{CAPABILITIES_TAG} not matches "(^| )({"|".join(names)})( |$)"'
    client = client._replace(empty_results=None)
    members = client.get("/v1/agent/members", {"filter": is_older}).json()
    if datacenter := client.scope.get("dc"):
        # The clients of other datacenters are unknown here.
        servers = client.get("/v1/agent/members", {"filter": is_older, "wan": True}, accept=(200, 500))
        members += [each for each in servers.json() if each["Tags"].get("dc") == datacenter] if servers.status == 200 else []
    if not (older := sorted({each["Name"] for each in members if _is_relevant(each)})):
        return
    reason = f"because of Consul or an older release on {format_names(older)}. Upgrade {'it' if len(older) == 1 else 'them'}."
    if exclusive := list_exclusive():
        yield f"Lookups of the exclusive {format_names(exclusive)} may return several instances, {reason}"
    if splits:
        yield f"SRV and cached lookups of {format_names(splits)} may return only one part of the split, {reason}"


def list_exclusive_names(client: Client) -> list[str]:
    """Return the services that ask for an exclusive name. Servers of every release can tell. Raises `RequestError`."""
    asks = f'"{EXCLUSIVE_KEY}" in ServiceMeta and ServiceMeta.{EXCLUSIVE_KEY} matches "^({"|".join(sorted(TRUE_TEXTS))})$"'
    params: Params = {"filter": f'ServiceKind != "connect-proxy" and {asks}', "stale": True}
    return sorted(client._replace(empty_results=None).get("/v1/catalog/services", params).json())


def _is_relevant(member: dict[str, Any]) -> bool:
    """Return whether a member answers lookups, or is a failed server, which keeps the others from using a new feature."""
    is_server = member["Tags"].get("role") == "consul"
    return member["Status"] == ALIVE or (is_server and STATUS_NAMES.get(member["Status"]) == "failed")
