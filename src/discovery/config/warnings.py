"""Warnings about valid configurations, one line each.

Source: Consul's observed warnings.
"""

import ipaddress
import re
from collections.abc import Iterator, Sequence
from operator import attrgetter
from pathlib import Path
from typing import Final

import msgspec

from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.feature import Feature
from discovery.syntax.duration import decode_duration
from discovery.validation.check_fields import find_check_warnings, find_service_check_warnings
from discovery.validation.dns_names import find_service_dns_warnings
from discovery.validation.unsupported_fields import find_definition_gaps

from .addresses import UNIX_PREFIX
from .cloud_join import JOIN_KEYS, check_cloud_join, is_cloud_join
from .decode import Settings
from .features import find_functions
from .options import LAN_KEYRING, Options
from .schema import DEPRECATED_KEYS, Effect, known_keys
from .security_warnings import find_security_warnings

_DNS_LABEL: Final = re.compile(r"[A-Za-z0-9-]+")
_MAX_DNS_LABEL_LENGTH: Final = 63
_DEPLOYMENT_TABLE: Final = "See https://www.consul.io/docs/internals/consensus.html#deployment-table"
_REMOVED_KEY: Final = "acl_enforce_version_8"

EXPECTED_SERVERS_NOTICE: Final = "bootstrap_expect > 0:"
"""First words of the warning about `bootstrap_expect`. As in Consul, it is printed even if the configuration is correct."""


def find_warnings(features: Sequence[Feature], options: Options, settings: Settings) -> Iterator[str]:
    """Yield the warnings about the complete configuration."""
    if options.ports.dns > 0 or not options.derived.allows_any_node_name:
        yield from _check_node_name(options.node_name)
    yield from _check_server_count(options, settings)
    if options.auto_encrypt.allow_tls and not options.tls.internal_rpc.cert_file:
        yield "auto_encrypt.allow_tls has no effect without cert_file and key_file: clients cannot get a certificate. Set both."
    for find in find_functions(features, settings, "find_warnings"):
        yield from find(options, settings)
    yield from _check_client_interfaces(options)
    yield from _check_server_address(options)
    yield from _check_addresses(options, settings)
    yield from check_gossip_encryption(options)
    yield from _check_server_names(options, settings)
    yield from find_security_warnings(options, settings)
    yield from _check_prefix_filter(options.telemetry.prefix_filter)
    yield from _find_options_without_effect(options, settings)
    for number, definition in enumerate(options.services):
        service = _convert_if_valid(definition, ServiceSpec)
        names = find_service_dns_warnings(service) if service else ()
        for text in (
            *names,
            *find_definition_gaps(definition),
            *_check_checks_of_service(definition, options.check_output_max_size),
        ):
            yield f"service {definition.get('ID') or definition.get('Name')}: {text} ({settings['services'].items[number]})"
    for number, definition in enumerate(options.checks):
        if check := _convert_if_valid(definition, CheckSpec):
            for text in find_check_warnings(check, options.check_output_max_size):
                yield f"{text} ({settings['checks'].items[number]})"


def _check_checks_of_service(definition: object, output_limit: int) -> Iterator[str]:
    if service := _convert_if_valid(definition, ServiceSpec):
        yield from find_service_check_warnings(service, output_limit)
        if service.connect and (sidecar := service.connect.sidecar_service):
            yield from _check_checks_of_service({**sidecar, "ID": f"{service.id or service.name}-sidecar-proxy"}, output_limit)


def _convert_if_valid[Spec: (CheckSpec, ServiceSpec)](definition: object, kind: type[Spec]) -> Spec | None:
    """Return a definition as a record, or None if it has an error, which `daemon/preflight.py` reports."""
    try:
        return msgspec.convert(definition, kind, dec_hook=decode_duration)
    except msgspec.ValidationError:
        return None


def find_deprecation_warnings(settings: Settings) -> Iterator[str]:
    """Yield warnings about deprecated keys. `settings` must still contain them."""
    for key, setting in settings.items():
        if key in DEPRECATED_KEYS:
            yield f"The '{key}' field is deprecated. Use the '{DEPRECATED_KEYS[key]}' field instead. ({setting.location})"
    if _REMOVED_KEY in settings:
        yield f'config key "{_REMOVED_KEY}" is deprecated and should be removed ({settings[_REMOVED_KEY].location})'


def _check_node_name(name: str) -> Iterator[str]:
    if not _DNS_LABEL.fullmatch(name):
        yield (
            f'Node name "{name}" will not be discoverable via DNS due to invalid characters. Valid characters include all '
            "alpha-numerics and dashes."
        )
    elif len(name) > _MAX_DNS_LABEL_LENGTH:
        yield (
            f'Node name "{name}" will not be discoverable via DNS due to it being too long. Valid lengths are between 1 and '
            f"{_MAX_DNS_LABEL_LENGTH} bytes."
        )


def _check_server_count(options: Options, settings: Settings) -> Iterator[str]:
    # etcd's settings set this key under another name. Their users know nothing of Consul's bootstrap modes.
    if not options.server or options.dev_mode or ("bootstrap_expect" in settings and settings["bootstrap_expect"].alias):
        return
    expect = options.bootstrap_expect
    if options.read_replica and "bootstrap_expect" in settings:
        yield "bootstrap_expect has no effect on a read replica, and the other servers do not count this one."
    if "bootstrap_expect" in settings and expect == 1:
        yield "BootstrapExpect is set to 1; this is the same as Bootstrap mode."
    if options.bootstrap:
        yield "bootstrap = true: do not enable unless necessary"
    if expect == 2:
        yield f"bootstrap_expect = 2: A cluster with 2 servers will provide no failure tolerance. {_DEPLOYMENT_TABLE}"
    elif expect > 2 and expect % 2 == 0:
        yield (
            "bootstrap_expect is even number: A cluster with an even number of servers does not achieve optimum fault "
            f"tolerance. {_DEPLOYMENT_TABLE}"
        )
    if expect > 1:
        yield f"{EXPECTED_SERVERS_NOTICE} expecting {expect} servers"


def _check_client_interfaces(options: Options) -> Iterator[str]:
    if not options.client_addr:
        yield "client_addr is empty, client services (DNS, HTTP, HTTPS, GRPC) will not be listening for connections"
    is_protected = options.acl.is_denying_by_default()
    if options.enable_script_checks and not is_protected and not options.http_config.allow_write_http_from:
        yield (
            "using enable-script-checks without ACLs and without allow_write_http_from is DANGEROUS, use "
            "enable-local-script-checks instead: all clients of the HTTP API can run commands on this machine"
        )


def _check_server_address(options: Options) -> Iterator[str]:
    """Warn if a server advertises an address on which gossip listens, but the server port does not.

    The agent does not open the server port on that address by itself, because that could expose the port to an untrusted network.
    """
    if not options.server or ipaddress.ip_address(options.bind_addr).is_unspecified:
        return
    pools = [("advertise_addr", options.advertise_addr, options.serf_lan, "other agents")]
    if options.ports.serf_wan > 0 and options.advertise_addr_wan != options.advertise_addr:
        pools.append(("advertise_addr_wan", options.advertise_addr_wan, options.serf_wan, "other datacenters"))
    for key, advertised, listening, callers in pools:
        # An address on which gossip does not listen is that of a router, which may forward each port to another address.
        if advertised != options.bind_addr and (listening == advertised or ipaddress.ip_address(listening).is_unspecified):
            yield (
                f"{key} is {advertised}, but the server port {options.ports.server} listens only on bind_addr "
                f"{options.bind_addr}: requests from {callers} fail unless that port is forwarded. "
                'Set bind_addr = "0.0.0.0" together with advertise_addr'
            )


def _check_addresses(options: Options, settings: Settings) -> Iterator[str]:
    tagged = settings["tagged_addresses"].value if "tagged_addresses" in settings else None
    for tag, address in tagged.items() if isinstance(tagged, dict) else ():
        if options.tagged_addresses[tag] != address:
            key = f"advertise_addr_{tag}".replace("_lan", "")
            yield f"tagged_addresses.{tag} has no effect: the agent advertises {options.tagged_addresses[tag]}. Set {key} instead"
    for name in ("https", "grpc", "grpc_tls"):
        # Many configurations have an IP address for each interface, whether it is used or not.
        if getattr(options.ports, name) <= 0 and any(each.startswith(UNIX_PREFIX) for each in getattr(options.addresses, name)):
            yield f"addresses.{name} has no effect while ports.{name} is disabled. Set any port to open the socket"
    for key in ("retry_join_wan", "start_join_wan"):
        if getattr(options, key) and not options.server:
            yield f"{key} has no effect on a client agent: only servers join the WAN pool"
        elif getattr(options, key) and options.ports.serf_wan <= 0:
            yield f"{key} has no effect while ports.serf_wan is disabled"


def _check_server_names(options: Options, settings: Settings) -> Iterator[str]:
    # Only etcd's file sets this key under another name. Its certificates name hosts, and all of them belong to servers.
    if "verify_raft_hostname" in settings and settings["verify_raft_hostname"].alias:
        return
    rpc = options.tls.internal_rpc
    if rpc.verify_incoming and not rpc.verify_server_hostname:
        yield (
            "verify_incoming is set without verify_server_hostname: with any certificate from the CA, a host can act as a "
            "server and read or change all data. Set verify_server_hostname = true on all agents"
        )


def _check_prefix_filter(rules: tuple[str, ...]) -> Iterator[str]:
    for rule in rules:
        if not rule:
            yield "Cannot have empty filter rule in prefix_filter"
        elif rule[0] not in "+-":
            yield f"Filter rule must begin with either '+' or '-': \"{rule}\""


def _find_options_without_effect(options: Options, settings: Settings) -> Iterator[str]:
    for key, setting in settings.items():
        known = known_keys()[key]
        if known.effect is Effect.ENTERPRISE:
            yield f'"{key}" is a Consul Enterprise configuration and will have no effect ({setting.location})'
        elif known.effect in (Effect.NONE, Effect.REFUSED) and setting.value != known.default:
            yield f"{key} has no effect yet ({setting.location})"
    yield from _find_unused_settings(options, settings)
    if options.session_ttl_min != known_keys()["session_ttl_min"].default and not options.server:
        yield "session_ttl_min has no effect on a client agent. Set it on the servers, which check the TTL of sessions"
    if "performance.raft_multiplier" in settings and options.performance.raft_multiplier != 1 and options.dev_mode:
        yield "performance.raft_multiplier has no effect with -dev, which always uses 1"
    if not options.verify_raft_hostname:
        rpc = options.tls.internal_rpc
        if rpc.verify_server_hostname:
            yield "verify_raft_hostname = false has no effect: verify_server_hostname requires the names of servers"
        elif not rpc.verify_incoming:
            yield "verify_raft_hostname = false has no effect without verify_incoming or verify_incoming_rpc"
    for key in JOIN_KEYS:
        for host in getattr(options, key):
            if is_cloud_join(host):
                yield from (f"{key}: {warning}" for warning in check_cloud_join(host))


def _find_unused_settings(options: Options, settings: Settings) -> Iterator[str]:
    """Yield a warning for each key that differs from its default but has no effect.

    That happens if it needs another key that is not set, or applies only to servers or only to client agents.
    """
    dns = options.dns_config
    limits = options.limits
    telemetry = options.telemetry
    # Prefix of the keys, whether they are used, and the end of the warning.
    conditions = (
        ("dns_config.cache_max_age", dns.use_cache, "without dns_config.use_cache"),
        ("dns_config.serve_stale_ttl", dns.serve_stale_for > 0, "without dns_config.serve_stale_for"),
        ("limits.rpc_rate", not options.server, "on a server. Use limits.request_limits"),
        ("limits.rpc_max_burst", limits.rpc_rate > 0, "without limits.rpc_rate"),
        ("limits.request_limits.", options.server, "on a client agent. Set it on the servers, or use limits.rpc_rate"),
        ("limits.request_limits.", "limits.request_limits.mode" in settings, "without limits.request_limits.mode"),
        ("limits.xds_max_streams", options.server, "on a client agent. Set it on the servers"),
        ("log_rotate_", bool(options.log_file), "without log_file"),
        ("syslog_facility", options.enable_syslog, "without enable_syslog"),
        ("telemetry.dogstatsd_tags", bool(telemetry.dogstatsd_addr), "without telemetry.dogstatsd_addr"),
    )
    for key in settings:
        reason = next((reason for prefix, is_used, reason in conditions if key.startswith(prefix) and not is_used), "")
        if reason and attrgetter(key)(options) != known_keys()[key].default:
            yield f"{key} has no effect {reason}"


def check_gossip_encryption(options: Options) -> Iterator[str]:
    """Yield a warning if gossip has no key and other machines can reach it."""
    if options.encrypt or ipaddress.ip_address(options.serf_lan).is_loopback:
        return
    if options.derived.exchanges_gossip_keys and options.ports.serf_wan <= 0:
        return
    if not options.disable_keyring_file and not options.dev_mode and (Path(options.data_dir) / LAN_KEYRING).exists():
        return
    yield (
        f"encrypt is not set: every host that reaches port {options.ports.serf_lan} of {options.serf_lan} can read gossip and "
        'remove members. Set the same key on all agents; "discovery keygen" makes one'
    )
