"""Invalid settings that Consul tolerates at its start. Our agent warns about them, and mostly uses their defaults.

A key belongs here only if no protection depends on it.
"""

import socket
from collections.abc import Mapping
from typing import Final

import msgspec

from discovery.base.identifiers import join_host_port, split_host_port
from discovery.model.settings.value_types import ValueType

from .addresses import UNIX_PREFIX, is_ip
from .decode import Settings
from .options import Options
from .schema import known_keys

_HARMLESS_KEYS: Final = (
    "retry_interval", "retry_interval_wan", "retry_max", "retry_max_wan", "dns_config.recursor_timeout",
    "telemetry.statsd_address", "telemetry.statsite_address", "telemetry.dogstatsd_addr",
    "limits.rpc_rate", "limits.rpc_max_burst", "limits.rpc_handshake_timeout", "limits.https_handshake_timeout",
    "raft_snapshot_threshold", "raft_trailing_logs", "read_replica",
)  # fmt: skip
_DEFAULT_IF_EMPTY: Final = (
    "tls_min_version", "acl.down_policy", "dns_config.recursor_strategy", "limits.request_limits.mode", "ui_content_path",
)  # fmt: skip
_OWN_SECTIONS: Final = ("backup.", "callers.", "etcd.", "history.", "ranges.", "sql.")
"""Sections that Consul does not have, so that no working file has an invalid value in them."""


def tolerate(settings: Settings, errors: Mapping[str, str], options: Options, warnings: list[str]) -> Settings:
    """Return `settings` with the invalid ones removed or corrected, where the agent may start in that way.

    `errors` has the error of each invalid key. Each change adds to `warnings`.
    """
    result = dict(settings)
    for key, text in errors.items():
        value = settings[key].value
        if _can_ignore(key, value, options):
            del result[key]
            warnings.append(f"{key} has no effect: {text}")
        elif known_keys()[key].value_type is ValueType.DURATION and isinstance(value, float) and value < 0:
            # The default would be wrong here: it would, for example, cache tokens for longer than Consul does.
            if not key.startswith(_OWN_SECTIONS):
                result[key] = msgspec.structs.replace(settings[key], value=0.0)
                warnings.append(f"{key} counts as 0s: {text}")
        elif key == "auto_encrypt.ip_san":
            addresses = [address for address in options.auto_encrypt.ip_san if is_ip(address) and not address.startswith("[")]
            result[key] = msgspec.structs.replace(settings[key], value=addresses)
            warnings.append(f"{text}. It is left out")
    return result


def _can_ignore(key: str, value: object, options: Options) -> bool:
    """Return whether an agent with `options` may start without this invalid setting."""
    listeners = (*options.addresses.http, *options.addresses.https, *options.addresses.grpc, *options.addresses.grpc_tls)
    return (
        key in _HARMLESS_KEYS
        or key.startswith(("gossip_lan.", "gossip_wan."))
        or (key.endswith(_DEFAULT_IF_EMPTY) and value == "")
        or (key.startswith("connect.ca_") and not options.server)
        or (key in ("auto_encrypt.ip_san", "auto_encrypt.dns_san") and not options.auto_encrypt.tls)
        or (key == "unix_sockets.mode" and not any(address.startswith(UNIX_PREFIX) for address in listeners))
        or (key.startswith("limits.request_limits.") and value == 0 and options.limits.request_limits.mode != "enforcing")
    )


def resolve_recursors(options: Options, warnings: list[str]) -> Options:
    """Replace host names in `recursors` by an address, preferably of IPv4. Omit unknown names, and add to `warnings`."""
    recursors = []
    for recursor in options.recursors:
        host, port = split_host_port(recursor, 53)
        if is_ip(host):
            recursors.append(recursor)
            continue
        try:
            address = str(min(socket.getaddrinfo(host, None), key=lambda found: found[0] != socket.AF_INET)[4][0])
        except (OSError, ValueError) as error:
            warnings.append(f"recursors: {host} is not used, because it can't be resolved: {error}. Reload to try again")
        else:
            recursors.append(join_host_port(address, port))
    return msgspec.structs.replace(options, recursors=tuple(recursors))
