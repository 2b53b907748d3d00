"""Names for the status and type of a member in `/v1/agent/members`."""

from typing import Any, Final

_STATUSES: Final = ("none", "alive", "leaving", "left", "failed")
_TYPES: Final = {"consul": "server", "node": "client"}


def get_status(member: dict[str, Any]) -> str:
    """Return the name for the status of a member of `/v1/agent/members`."""
    number: int = member["Status"]
    return _STATUSES[number] if number < len(_STATUSES) else _STATUSES[0]


def get_type(member: dict[str, Any]) -> str:
    """Return `server`, `client` or `unknown`."""
    return _TYPES.get(member["Tags"].get("role", ""), "unknown")
