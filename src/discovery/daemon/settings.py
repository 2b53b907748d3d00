"""Translation of the configuration into the settings of each package."""

import re
import ssl
from collections.abc import Callable, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery import __version__
from discovery.acl.settings import AccessOptions, TokenSlots
from discovery.base.identifiers import expand_wildcard
from discovery.base.release import COMPATIBLE_VERSION, RELEASE_TAG
from discovery.config.log_subsystems import find_logger_name
from discovery.config.options import Options
from discovery.dns.options import DnsOptions
from discovery.gossip.timing import LAN, WAN, Timing
from discovery.http.options import HttpOptions
from discovery.http.router import CORE_ROUTES
from discovery.local.checks.tls import TlsContexts as CheckContexts
from discovery.local.diff import NodeIdentity
from discovery.local.settings import Settings as LocalSettings
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.feature import Feature, Schema
from discovery.model.records import AGENT_META_KEY, Locality
from discovery.model.server_members import (
    CAPABILITIES_TAG,
    CONNECT_CA_TAG,
    ENTRY_INTENTIONS_TAG,
    EXTERNAL_CHECKS_TAG,
    GRPC_PORT_TAGS,
    RECONNECT_TIMEOUT_TAG,
    REPORTS_EXTERNAL_CHECKS,
    START_TAG,
)
from discovery.raft.options import Options as RaftOptions
from discovery.syntax.duration import Duration, decode_duration
from discovery.tasks import runtime
from discovery.telemetry import LogOptions
from discovery.transport.listeners.options import Listener

from . import open_files

_UNIX: Final = "unix://"
_MAX_DNS_SOCKETS: Final = 1024

GetTlsContext = Callable[[], ssl.SSLContext | None]


# --- Node ------------------------------------------------------------------------------------------------------------


def node_identity(options: Options, node_id: str) -> NodeIdentity:
    region = options.locality.region
    zone = options.locality.zone
    return NodeIdentity(
        name=options.node_name,
        id=node_id,
        address=options.advertise_addr,
        datacenter=options.datacenter,
        tagged_addresses=dict(options.tagged_addresses),
        meta={**options.node_meta, AGENT_META_KEY: "", "consul-version": COMPATIBLE_VERSION},
        locality=Locality(region, zone) if region or zone else None,
    )


def find_caller_locality(options: Options) -> Locality | None:
    """Return where the callers of this agent run. A server often answers for callers in other zones, so it does not know."""
    zone = options.locality.zone or options.node_meta.get("zone", "")
    return None if options.server else Locality(options.locality.region, zone)


def is_bootstrap_server(options: Options) -> bool:
    """Return whether this server forms a cluster by electing itself (`bootstrap_expect = 1`).

    Return False in development mode, because such a server is not part of a cluster with other servers.
    """
    return options.bootstrap_expect == 1 and not options.dev_mode


def gossip_tags(schema: Schema, options: Options, node_id: str, *, wan: bool = False) -> dict[str, str]:
    """Return the tags of this agent as a member of the LAN or WAN pool. Source: tags that Consul agents send."""
    tags = {
        "role": "consul" if options.server else "node",
        "dc": options.datacenter,
        "segment": "",
        "id": node_id,
        "vsn": "2",
        "vsn_min": "2",
        "vsn_max": "3",
        "build": f"{COMPATIBLE_VERSION}:",
        RELEASE_TAG: __version__,
        "acls": str(int(options.acl.enabled)),
        CAPABILITIES_TAG: schema.encode_capabilities(),
    }
    if options.enable_external_checks and not wan:
        tags[EXTERNAL_CHECKS_TAG] = REPORTS_EXTERNAL_CHECKS
    if options.advertise_reconnect_timeout:
        tags[RECONNECT_TIMEOUT_TAG] = str(Duration.from_seconds(options.advertise_reconnect_timeout))
    if not options.server:
        return tags
    tags |= {"raft_vsn": "3", "port": str(options.derived.advertise_server_port or options.ports.server), CONNECT_CA_TAG: "1"}
    tags[ENTRY_INTENTIONS_TAG] = "1"
    if options.ports.serf_wan > 0 and not wan:
        tags["wan_join_port"] = str(options.ports.serf_wan)
    if not wan:
        tags[START_TAG] = runtime.create_secret(2).hex()
        grpc_ports = zip(GRPC_PORT_TAGS, (options.ports.grpc, options.ports.grpc_tls), strict=True)
        tags |= {name: str(port) for name, port in grpc_ports if port > 0}
    if is_bootstrap_server(options):
        tags["bootstrap"] = "1"
    elif options.bootstrap_expect > 1:
        tags["expect"] = str(options.bootstrap_expect)
    if options.read_replica:
        # Consul before 1.9 reads only the first tag.
        tags |= {"nonvoter": "1", "read_replica": "1"}
    if options.tls.internal_rpc.cert_file:
        tags["use_tls"] = "1"
    return tags if wan else tags | options.derived.lan_tags


# --- Gossip ----------------------------------------------------------------------------------------------------------


def lan_timing(options: Options) -> Timing:
    timing = replace(LAN, **msgspec.structs.asdict(options.gossip_lan))
    return replace(timing, dead_node_reclaim_time=options.derived.name_reclaim_time or timing.dead_node_reclaim_time)


def wan_timing(options: Options) -> Timing:
    return replace(LAN if options.dev_mode else WAN, **msgspec.structs.asdict(options.gossip_wan))


# --- ACLs --------------------------------------------------------------------------------------------


def token_slots(options: Options) -> TokenSlots:
    """Return the configured tokens of the agent."""
    tokens = options.acl.tokens
    return TokenSlots(
        default=tokens.default,
        agent=tokens.agent,
        agent_recovery=tokens.agent_master,
        replication=tokens.replication,
        config_file_service_registration=tokens.config_file_service_registration,
        dns=tokens.dns,
        history=tokens.history,
    )


def access_options(options: Options, tokens: TokenSlots) -> AccessOptions:
    acl = options.acl
    return AccessOptions(
        enabled=acl.enabled,
        allow_by_default=acl.default_policy == "allow",
        report_only=acl.mode == "report",
        down_policy=acl.down_policy,
        cache_ttl=min(acl.token_ttl, acl.policy_ttl, acl.role_ttl),
        requires_key_list=acl.enable_key_list_policy,
        initial_management=acl.tokens.master,
        initial_tokens=msgspec.structs.asdict(acl.initial_tokens),
        primary_datacenter=options.primary_datacenter,
        default_intention_policy=options.default_intention_policy,
        replicate_tokens=acl.enable_token_replication,
        tokens=tokens,
    )


# --- Raft ------------------------------------------------------------------------------------------------------------


def raft_options(options: Options) -> RaftOptions:
    timeout = options.derived.election_timeout
    interval = options.derived.heartbeat_interval
    default = RaftOptions()
    if not timeout:
        return RaftOptions(raft_multiplier=1 if options.dev_mode else options.performance.raft_multiplier)
    factor = timeout / default.election_timeout
    return RaftOptions(
        heartbeat_timeout=timeout,
        heartbeats_per_timeout=timeout / interval if interval else default.heartbeats_per_timeout,
        election_timeout=timeout,
        lease_timeout=default.lease_timeout * factor,
        write_timeout=default.write_timeout * max(1, factor),
    )


# --- HTTP and DNS ----------------------------------------------------------------------------------------------------


def http_options(options: Options, features: Sequence[Feature] = ()) -> HttpOptions:
    return HttpOptions(
        **msgspec.structs.asdict(options.http_config),
        limits=options.limits,
        discovery_max_stale=options.discovery_max_stale,
        default_query_time=options.default_query_time,
        max_query_time=options.max_query_time,
        translate_wan_addrs=options.translate_wan_addrs,
        locality=find_caller_locality(options),
        enable_debug=options.enable_debug,
        prometheus=options.telemetry.prometheus_retention_time > 0,
        coordinates=not options.disable_coordinates,
        filter_unprintable_paths=not options.disable_http_unprintable_char_filter,
        dns_domain=options.domain,
        alt_domain=options.alt_domain,
        ui_path=re.sub("/+", "/", f"/{options.ui_content_path}/") if options.ui or options.ui_dir else "",
        ui_dir=options.ui_dir,
        ui_service_dashboard=options.ui_config.dashboard_url_templates.get("service", ""),
        enabled_features=tuple(each.name for each in features if each.is_enabled and each.is_enabled(options)),
    )


def http_listeners(options: Options, https: GetTlsContext) -> list[Listener]:
    """Return the HTTP and HTTPS listeners. `https` returns the TLS context of each new connection."""
    listeners = _listeners(options, options.addresses.http, options.ports.http, None)
    if options.ports.https > 0:
        listeners += _listeners(options, options.addresses.https, options.ports.https, https)
    return listeners


def grpc_listeners(options: Options, tls: GetTlsContext) -> list[Listener]:
    """Return the gRPC listeners with and without TLS. `tls` returns the TLS context of each new connection."""
    ports = options.ports
    addresses = options.addresses
    kinds = ((addresses.grpc, ports.grpc, None), (addresses.grpc_tls, ports.grpc_tls, tls))
    return [listener for hosts, port, context in kinds if port > 0 for listener in _listeners(options, hosts, port, context)]


def _listeners(options: Options, addresses: Sequence[str], port: int, context: GetTlsContext | None) -> list[Listener]:
    files = options.unix_sockets
    common = Listener(
        unix_user=files.user,
        unix_group=files.group,
        unix_mode=int(files.mode, 8) if files.mode else None,
        tls_context=context,
        handshake_timeout=options.limits.https_handshake_timeout,
    )
    paths = [address.removeprefix(_UNIX) for address in addresses if address.startswith(_UNIX)]
    hosts = [address for address in addresses if port > 0 and not address.startswith(_UNIX)]
    found = [replace(common, host=host, port=port) for host in expand_wildcard(hosts)]
    found += [replace(common, unix_path=path) for path in paths]
    return found


def dns_options(options: Options, tokens: TokenSlots) -> DnsOptions:
    # Recursors and TCP clients may each use a quarter of the descriptors. The rest is for HTTP, RPC, Raft and gossip.
    max_sockets = min(_MAX_DNS_SOCKETS, open_files.get_limit() // 4)
    return DnsOptions(
        **msgspec.structs.asdict(options.dns_config),
        domain=options.domain,
        alt_domain=options.alt_domain,
        recursors=options.recursors,
        translate_wan_addrs=options.translate_wan_addrs,
        locality=find_caller_locality(options),
        token=tokens.dns_token,
        token_source="acl.tokens.default" if tokens.default and not tokens.dns else "acl.tokens.dns",
        max_recursor_sockets=max_sockets,
        max_tcp_connections=max_sockets,
    )


def dns_addresses(options: Options) -> list[tuple[str, int]]:
    port = options.ports.dns
    return [(address, port) for address in expand_wildcard(options.addresses.dns)] if port > 0 else []


# --- Local services and logs -----------------------------------------------------------------------------------------


def local_settings(options: Options, check_tls: CheckContexts, tokens: TokenSlots) -> LocalSettings:
    return LocalSettings(
        node_name=options.node_name,
        datacenter=options.datacenter,
        enable_script_checks=options.enable_script_checks,
        enable_central_service_config=options.enable_central_service_config,
        enable_local_script_checks=options.enable_local_script_checks,
        check_output_max_size=options.check_output_max_size,
        discard_check_output=options.discard_check_output,
        check_tls=check_tls,
        is_acl_enabled=options.acl.enabled,
        tokens=tokens,
        sidecar_min_port=options.ports.sidecar_min_port,
        sidecar_max_port=options.ports.sidecar_max_port,
        expose_min_port=options.ports.expose_min_port,
        expose_max_port=options.ports.expose_max_port,
    )


def find_remote_refusal(options: Options, route_path: str, subpath: str = "") -> str | None:
    """Return the name of the setting that forbids a remote command, or None if the command is allowed.

    With a remote command, another agent asks this agent to do what the HTTP route `route_path` does. This agent cannot see which
    client sent the command to the other agent. So it allows only what it would allow every client of its own HTTP API.
    """
    route = next(each for each in CORE_ROUTES if each.path == route_path)
    if route.is_blocked(subpath, options.http_config.block_endpoints):
        return "http_config.block_endpoints"
    if options.http_config.allow_write_http_from:
        return "http_config.allow_write_http_from"
    return None if options.acl.is_denying_by_default() or options.has_open_http() else "ports.http or addresses.http"


def service_specs(options: Options) -> list[ServiceSpec]:
    return [msgspec.convert(each, ServiceSpec, dec_hook=decode_duration) for each in options.services]


def check_specs(options: Options) -> list[CheckSpec]:
    return [msgspec.convert(each, CheckSpec, dec_hook=decode_duration) for each in options.checks]


def log_options(options: Options) -> LogOptions:
    return LogOptions(
        level=options.log_level,
        sublevels={name: level for subsystem, level in options.log_sublevels.items() if (name := find_logger_name(subsystem))},
        json=options.log_json,
        file=options.log_file,
        rotate_bytes=options.log_rotate_bytes,
        rotate_seconds=options.log_rotate_duration,
        rotate_max_files=options.log_rotate_max_files,
        syslog_facility=options.syslog_facility if options.enable_syslog else "",
    )
