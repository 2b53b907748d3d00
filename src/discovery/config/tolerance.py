"""Invalid settings that Consul tolerates at its start. Our agent warns about them, and uses their defaults.

A key belongs here only if no protection depends on it.
"""

import socket
from typing import Final

import msgspec

from discovery.model.identifiers import join_host_port

from .addresses import is_ip, split_recursor
from .options import Options

_SERVER_KEYS: Final = ("connect.ca_", "gossip_wan.")
_HARMLESS_KEYS: Final = (
    "retry_interval", "retry_interval_wan", "retry_max", "retry_max_wan", "dns_config.recursor_timeout",
    "telemetry.statsd_address", "telemetry.statsite_address", "telemetry.dogstatsd_addr",
    "limits.rpc_rate", "limits.rpc_max_burst", "limits.rpc_handshake_timeout", "limits.https_handshake_timeout",
)  # fmt: skip
_DEFAULT_IF_EMPTY: Final = ("tls_min_version", "acl.down_policy")


def can_ignore(key: str, value: object, options: Options) -> bool:
    """Return whether an agent with `options` may start without this invalid setting."""
    return (
        key in _HARMLESS_KEYS
        or (key.endswith(_DEFAULT_IF_EMPTY) and value == "")
        or (key.startswith(_SERVER_KEYS) and not options.server)
        or (key in ("auto_encrypt.ip_san", "auto_encrypt.dns_san") and not options.auto_encrypt.tls)
    )


def resolve_recursors(options: Options, warnings: list[str]) -> Options:
    """Replace host names in `recursors` by an address, preferably of IPv4. Omit unknown names, and add to `warnings`."""
    recursors = []
    for recursor in options.recursors:
        host, port = split_recursor(recursor)
        if is_ip(host):
            recursors.append(recursor)
            continue
        try:
            address = str(min(socket.getaddrinfo(host, None), key=lambda found: found[0] != socket.AF_INET)[4][0])
        except (OSError, ValueError) as error:
            warnings.append(f"recursors: {host} is not used, because it can't be resolved: {error}. Reload to try again")
        else:
            recursors.append(join_host_port(address, int(port[1:] or 53)))
    return msgspec.structs.replace(options, recursors=tuple(recursors))
