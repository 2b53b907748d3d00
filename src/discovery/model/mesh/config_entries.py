"""What the core reads of config entries. `features/mesh/entries/` defines the whole entries."""

from collections.abc import Callable, Mapping
from typing import Any, Final

ConfigEntry = Mapping[str, Any]
"""Config entry with Consul's field names."""

FindEntry = Callable[[str, str], ConfigEntry | None]
"""Function that returns the config entry of a kind and name."""

SERVICE_DEFAULTS: Final = "service-defaults"
CHAIN_KINDS: Final = ("service-resolver", "service-router", "service-splitter")
PROTOCOL_KINDS: Final = ("service-defaults", "proxy-defaults")
GLOBAL: Final = "global"
HTTP_PROTOCOLS: Final = frozenset({"http", "http2", "grpc"})
_DEFAULT_PROTOCOL: Final = "tcp"
_OLDER_DEFAULTS: Final = frozenset(
    {"Kind", "Name", "Protocol", "MeshGateway", "Expose", "ExternalSNI", "Meta", "CreateIndex", "ModifyIndex"}
)
"""Fields of service-defaults in Consul 1.8."""
SERVICE_INTENTIONS: Final = "service-intentions"
WILDCARD: Final = "*"
FIXED_NAMES: Final = {"proxy-defaults": "global", "mesh": "mesh"}
"""Kinds of config entries of which only one entry can exist, each with the required name of that entry."""
MALFORMED_ERRORS: Final = (AttributeError, KeyError, TypeError, ValueError)
"""Exceptions of code that reads an entry with a value of the wrong type. A backup is loaded without a check of these types."""


def find_protocol(find: FindEntry, service: str) -> str:
    """Return the protocol of a service from its service-defaults, or else from proxy-defaults.

    A service-defaults entry without a protocol means TCP, as in Consul 1.8 to 1.16. But if the entry has a field that Consul 1.8
    does not have, it inherits the protocol from proxy-defaults.
    """
    defaults = find("service-defaults", service)
    if defaults is None or (not defaults.get("Protocol") and not _OLDER_DEFAULTS.issuperset(defaults)):
        proxy_defaults = find("proxy-defaults", GLOBAL) or {}
        defaults = {"Protocol": (proxy_defaults.get("Config") or {}).get("protocol")}
    return str(defaults.get("Protocol") or _DEFAULT_PROTOCOL).lower()


def with_protocol(find: FindEntry, entry: ConfigEntry) -> ConfigEntry:
    """Return a config entry in the form in which it is sent to Consul.

    If a service-defaults entry inherits its protocol from proxy-defaults, the result names that protocol explicitly. Consul up to
    1.16 does not inherit the protocol, and would use TCP instead.
    """
    if entry["Kind"] != "service-defaults" or entry.get("Protocol"):
        return entry
    protocol = find_protocol(find, entry["Name"])
    return entry if protocol == _DEFAULT_PROTOCOL else {**entry, "Protocol": protocol}


def round_weight(weight: float) -> int | float:
    """Round to two decimals. A whole number becomes an int, so that JSON shows it without a fraction, as Go does."""
    rounded = round(weight, 2)
    return int(rounded) if rounded == int(rounded) else rounded
