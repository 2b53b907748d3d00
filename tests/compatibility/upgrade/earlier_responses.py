"""Comparison of responses with those that an earlier release has recorded."""

from typing import Any

from . import sample_data

EMPTY_IN_ONE_RELEASE = {
    *("PeerName", "Mode", "Interval", "Timeout", "ExposedPort", "TransparentProxy", "Peer", "SamenessGroup", "Targets"),
    *(
        "DefaultAddr",
        "DefaultPort",
        "Description",
        "Meta",
        "Port",
        "ParsedFromCheck",
        "ServiceSocketPath",
        "ServiceLocality",
        "Config",
    ),
}
"""Fields that one release shows with an empty value and the other omits."""


def select_common_fields(response: Any) -> Any:
    """Return a response without the fields that only one of the releases shows."""
    if isinstance(response, list):
        return list(map(select_common_fields, response))
    if not isinstance(response, dict):
        return response
    added = ("Hash",) if "Kind" in response else ("Datacenter",) if "ContentHash" in response else ()
    # The leader assigns virtual IPs to the mesh services of releases that had none.
    added += tuple(
        field for field in ("TaggedAddresses", "ServiceTaggedAddresses") if "consul-virtual" in (response.get(field) or {})
    )
    return {
        field: select_common_fields(value)
        for field, value in response.items()
        if field not in added and (value or field not in EMPTY_IN_ONE_RELEASE)
    }


def compare(found: Any, expected: Any, path: str) -> None:
    # Release 0.3.0 shows an empty status for API gateways and their routes.
    if path.startswith("config/") and isinstance(expected, dict) and expected.get("Status") == {}:
        found = {**found, "Status": {}}
    sample_data.compare(select_common_fields(found), select_common_fields(expected), path)
