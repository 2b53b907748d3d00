"""Settings whose defaults differ between Consul's releases. The same file must give the same behaviour after a migration."""

from collections.abc import Mapping
from operator import attrgetter
from typing import Any, Final, NamedTuple

from discovery.config.load import INHERITED_KEYS, LoadedConfig

_GRPC_TLS: Final = "ports.grpc_tls"


class InheritedSettings(NamedTuple):
    """Lines of HCL that the new server needs in addition to its configuration, and the differences that remain."""

    fragments: list[str]
    warnings: list[str]


def inherit_settings(loaded: LoadedConfig, consul_config: Mapping[str, Any]) -> InheritedSettings:
    """Return the values of a Consul server's `DebugConfig` for the keys that `loaded` leaves at a different default."""
    result = InheritedSettings([], [])
    for key, name in INHERITED_KEYS.items():
        ours, theirs = attrgetter(key)(loaded.options), consul_config.get(name)
        # Zero and all negative numbers disable a port.
        if theirs is None or max(ours, 0) == max(theirs, 0):
            continue
        value = str(theirs).lower()
        if key in loaded.locations:
            result.warnings.append(f"{key} is {str(ours).lower()}{loaded.describe_location(key)}, but {value} in Consul.")
        elif key != _GRPC_TLS or (theirs > 0 and loaded.options.tls.grpc.cert_file):
            section, _, field = key.rpartition(".")
            result.fragments.append(f"{section} {{ {field} = {value} }}" if section else f"{field} = {value}")
        elif ours <= 0:
            result.warnings.append(
                f"Consul serves gRPC with TLS on port {value}, which stays closed without tls.grpc.cert_file. "
                "Client agents do not use it."
            )
    return result
