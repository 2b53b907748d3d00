"""Search for failed agents in all datacenters."""

from discovery.model.records import SERF_CHECK_ID

from .client import Client, RequestError
from .member_fields import get_status


def find_failed_members(client: Client) -> list[str]:
    """Return the names of the failed agents. Raises `RequestError` if a datacenter cannot be read."""
    members = client.get("/v1/agent/members").json()
    if not members:
        raise RequestError('no member is visible, the token needs node_prefix "" { policy = "read" }')
    failed = [member["Name"] for member in members if get_status(member) == "failed"]
    for datacenter in client.get("/v1/catalog/datacenters").json():
        if datacenter != members[0]["Tags"].get("dc"):
            checks = client.get("/v1/health/state/critical", {"dc": datacenter}).json()
            failed += [f"{check['Node']} in {datacenter}" for check in checks if check["CheckID"] == SERF_CHECK_ID]
    return sorted(failed)
