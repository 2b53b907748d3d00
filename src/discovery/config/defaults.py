"""Conversion of merged settings to options: computed defaults and resolved addresses.

Source: Consul documentation (agent configuration: defaults of each key).
"""

import ipaddress
import socket
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from discovery.base.limits import MAX_PORT
from discovery.model.feature import Feature
from discovery.model.settings.sections import Section

from .address_templates.interfaces import InterfaceAddress
from .addresses import UNIX_PREFIX, AddressResolver, is_ip, is_unspecified, strip_brackets
from .decode import Settings
from .error_collector import ErrorCollector
from .features import find_functions
from .options import ListenAddresses, Options, Ports
from .schema import known_keys
from .tls import complete_tls, protect_grpc_port

_IPV4 = 4
_IPV6 = 6
_PRIVATE_NETWORKS: Final = {
    _IPV4: [
        ipaddress.ip_network(text)
        for text in (
            "10.0.0.0/8", "100.64.0.0/10", "127.0.0.0/8", "169.254.0.0/16", "172.16.0.0/12", "192.0.0.0/24", "192.0.2.0/24",
            "192.168.0.0/16",
        )
    ],
    _IPV6: [ipaddress.ip_network(text) for text in ("::1/128", "2001:db8::/32", "fc00::/7", "fe80::/10", "fec0::/10")],
}  # fmt: skip
"""Networks that Consul treats as private when it chooses the address to advertise (observed)."""
_ZERO_IS_DEFAULT: Final = frozenset(
    [
        "default_query_time", "log_rotate_duration", "max_query_time", "raft_snapshot_interval", "raft_snapshot_threshold",
        "raft_trailing_logs", "reconnect_timeout", "reconnect_timeout_wan", "session_ttl_min", "etcd.quota_backend_bytes",
    ]
)  # fmt: skip
_DISABLED: Final = -1
_MAX_SERVERS_WITHOUT_TOLERANCE: Final = 2
"""Largest number of servers that cannot tolerate a failure.

Autopilot never removes a dead server from such a cluster, because the remaining servers are not a majority.
"""
_PLACEHOLDER_ADDRESS: Final = "127.0.0.1"
"""Address that stands in for an invalid one, so that validation can continue. Successfully loaded options never contain it."""
_ADVERTISED_TAGS: Final = (("lan", "advertise_addr"), ("wan", "advertise_addr_wan"))
_FAMILIES: Final = (("ipv4", _IPV4), ("ipv6", _IPV6))
_HOST_KEYS: Final = ("retry_join", "retry_join_wan", "start_join", "start_join_wan")


def apply_defaults(
    features: Sequence[Feature], settings: Settings, errors: ErrorCollector, resolver: AddressResolver, *, dev: bool
) -> Options:
    """Build the options. If this adds anything to `errors`, the result must not be used."""
    raw = _apply_settings(Options(), settings, "")
    server = raw.server
    datacenter = raw.datacenter.lower()
    options = msgspec.structs.replace(
        raw,
        dev_mode=dev,
        datacenter=datacenter,
        primary_datacenter=raw.primary_datacenter.lower() or datacenter,
        node_name=(raw.node_name or socket.gethostname()).strip(),
        node_id=raw.node_id.lower(),
        bootstrap=raw.bootstrap or raw.bootstrap_expect == 1,
        bootstrap_expect=_find_bootstrap_expect(raw, is_dev_server=dev and server),
        leave_on_terminate=raw.leave_on_terminate if "leave_on_terminate" in settings else not server,
        skip_leave_on_interrupt=raw.skip_leave_on_interrupt if "skip_leave_on_interrupt" in settings else server,
        verify_outgoing=raw.verify_outgoing or raw.verify_server_hostname,
        domain=_normalize_domain(raw.domain),
        alt_domain=_normalize_domain(raw.alt_domain) if raw.alt_domain else "",
        ports=_normalize_ports(raw.ports, errors),
        connect=msgspec.structs.replace(raw.connect, enabled=_is_connect_enabled(raw, settings)),
        autopilot=msgspec.structs.replace(raw.autopilot, min_quorum=_find_min_quorum(raw, settings)),
    )
    options = _resolve_addresses(complete_tls(options, settings), errors, resolver)
    for complete in find_functions(features, settings, "complete"):
        options = complete(options, errors)
    return _resolve_hosts(protect_grpc_port(options, settings), resolver)


def _is_connect_enabled(raw: Options, settings: Settings) -> bool:
    """Return whether Connect is enabled, which is the default.

    `auto_encrypt.allow_tls` enables it regardless of `connect.enabled`, because it needs the mesh CA.
    """
    return raw.auto_encrypt.allow_tls or raw.connect.enabled or "connect.enabled" not in settings


def _apply_settings[S: Section](section: S, settings: Settings, prefix: str) -> S:
    """Return `section` with the configured values."""
    values: dict[str, Any] = {}
    for name in section.__struct_fields__:
        default = getattr(section, name)
        key = prefix + name
        if isinstance(default, Section):
            values[name] = _apply_settings(default, settings, f"{key}.")
        elif key in settings and not (key in _ZERO_IS_DEFAULT and settings[key].value == 0):
            value = settings[key].value
            values[name] = tuple(value) if isinstance(value, list) else value
    return msgspec.structs.replace(section, **values)


def _find_bootstrap_expect(raw: Options, *, is_dev_server: bool) -> int:
    if raw.read_replica:
        return 0
    return raw.bootstrap_expect or int(raw.bootstrap or is_dev_server)


def _find_min_quorum(raw: Options, settings: Settings) -> int:
    """Return how many voters must remain when autopilot removes dead servers.

    With three or more servers, the default is `bootstrap_expect`. A dead server is then removed only after its replacement has
    become a voter.

    Without this default, removing server A of three would leave B and C as voters. If B failed before A had rejoined, A and C
    would both be healthy, but could not elect a leader.

    The default does not apply with redundancy zones, where standby servers replace dead voters.
    """
    is_default = "autopilot.min_quorum" not in settings
    if is_default and raw.bootstrap_expect > _MAX_SERVERS_WITHOUT_TOLERANCE and not raw.autopilot.redundancy_zone_tag:
        return raw.bootstrap_expect
    return raw.autopilot.min_quorum


def _normalize_domain(domain: str) -> str:
    return domain.lower().rstrip(".") + "."


def _normalize_ports(ports: Ports, errors: ErrorCollector) -> Ports:
    result = {}
    for name in ports.__struct_fields__:
        port = getattr(ports, name)
        if port > MAX_PORT:
            errors.add(f"ports.{name}: invalid port: {port}", f"ports.{name}")
        result[name] = port if 0 < port <= MAX_PORT else _DISABLED
    return Ports(**result)


# --- Addresses ------------------------------------------------------------------------------------------------------


def _resolve_addresses(options: Options, errors: ErrorCollector, resolver: AddressResolver) -> Options:
    bind = _resolve_bind_address(options.bind_addr, errors, resolver)
    own = {key: resolver.resolve_address(key) for key in known_keys() if key.startswith("advertise_addr")}
    own["advertise_addr"] = own["advertise_addr"] or (_detect_address(bind, errors, resolver) if is_unspecified(bind) else bind)
    own["advertise_addr_wan"] = own["advertise_addr_wan"] or own["advertise_addr"]
    client = resolver.resolve_addresses("client_addr", options.client_addr)
    result = msgspec.structs.replace(
        options,
        bind_addr=bind,
        client_addr=client,
        **own,
        serf_lan=resolver.resolve_address("serf_lan") or bind,
        serf_wan=resolver.resolve_address("serf_wan") or bind,
        addresses=ListenAddresses(
            dns=resolver.resolve_addresses("addresses.dns", client) or client,
            http=resolver.resolve_addresses("addresses.http", client, unix=True) or client,
            https=resolver.resolve_addresses("addresses.https", client, unix=True) or client,
            grpc=resolver.resolve_addresses("addresses.grpc", client, unix=True) or client,
            grpc_tls=resolver.resolve_addresses("addresses.grpc_tls", client, unix=True) or client,
            sql=resolver.resolve_addresses("addresses.sql", client) or client,
        ),
    )
    # Without the address of its template, a port must not be open on more addresses than were configured.
    resolver.require_address("bind_addr")
    for key in ("serf_lan", "serf_wan") if is_unspecified(bind) else ():
        resolver.require_address(key)
    if not all(ipaddress.ip_address(address).is_loopback for address in client):
        for name in ListenAddresses.__struct_fields__:
            resolver.require_address(f"addresses.{name}")
    return msgspec.structs.replace(result, tagged_addresses=_build_tagged_addresses(result, errors))


def _resolve_bind_address(configured: str, errors: ErrorCollector, resolver: AddressResolver) -> str:
    words = resolver.resolve_words("bind_addr", configured)
    if len(words) > 1:
        errors.add("bind_addr cannot contain multiple addresses. Use 'addresses.{dns,http,https}' instead.", "bind_addr")
    elif words and words[0].startswith(UNIX_PREFIX):
        errors.add("bind_addr cannot be a unix socket", "bind_addr")
    elif words and is_ip(words[0]):
        return strip_brackets(words[0])
    elif words:
        errors.add(f"bind_addr cannot be empty: invalid ip address: {words[0]}", "bind_addr")
    elif "{{" not in configured:
        # The resolver reports a template without a result.
        errors.add("bind_addr cannot be empty", "bind_addr")
    return _PLACEHOLDER_ADDRESS


def _detect_address(bind: str, errors: ErrorCollector, resolver: AddressResolver) -> str:
    """Return the address to advertise if the agent binds to all interfaces.

    This is the only private IPv4 or public IPv6 address of the machine. The loopback interface counts only if there is no
    other.
    """
    version = ipaddress.ip_address(bind).version
    kind = "private IPv4" if version == _IPV4 else "public IPv6"
    try:
        found = _find_candidates(resolver.interfaces(), version)
    except OSError as error:
        errors.add(f"Error detecting {kind} address: {error.strerror}", "bind_addr")
        return _PLACEHOLDER_ADDRESS
    if len(found) == 1:
        return found[0]
    if found:
        errors.add(
            f"Multiple {kind} addresses found. Please configure one with 'bind' and/or 'advertise'. Found: {', '.join(found)}",
            "bind_addr",
        )
    else:
        others = [str(each.address) for each in resolver.interfaces() if each.up and not each.loopback]
        errors.add(
            f"No {kind} address found. Set bind_addr to the address at which other agents reach this machine. "
            f"Found: {', '.join(others) or 'none'}",
            "bind_addr",
        )
    return _PLACEHOLDER_ADDRESS


def _find_candidates(interfaces: list[InterfaceAddress], version: int) -> list[str]:
    active = [interface for interface in interfaces if interface.up]
    external = [interface for interface in active if not interface.loopback] or active
    addresses = [interface.address for interface in external if interface.address.version == version]
    want_private = version == _IPV4
    return [
        str(address) for address in addresses if any(address in network for network in _PRIVATE_NETWORKS[version]) == want_private
    ]


def _build_tagged_addresses(options: Options, errors: ErrorCollector) -> dict[str, str]:
    """Return the configured `tagged_addresses` plus the advertised addresses, tagged `lan`, `wan`, `lan_ipv4` and so on."""
    tagged = dict(options.tagged_addresses)
    for tag, key in _ADVERTISED_TAGS:
        address = getattr(options, key)
        tagged[tag] = address
        for family, version in _FAMILIES:
            own = _read_address_of_family(options, f"{key}_{family}", version, errors)
            if own or ipaddress.ip_address(address).version == version:
                tagged[f"{tag}_{family}"] = own or address
    return tagged


def _read_address_of_family(options: Options, key: str, version: int, errors: ErrorCollector) -> str:
    address: str = getattr(options, key)
    if address and ipaddress.ip_address(address).version != version:
        errors.add(f"{key} must be an ipv{version} address", key)
    return address


def _resolve_hosts(options: Options, resolver: AddressResolver) -> Options:
    hosts = {key: resolver.resolve_hosts(key) for key in _HOST_KEYS}
    recursors = [word for text in resolver.resolve_hosts("recursors") for word in text.split()]
    return msgspec.structs.replace(options, recursors=tuple(dict.fromkeys(recursors)), **hosts)
