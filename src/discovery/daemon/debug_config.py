"""The `DebugConfig` of `agent/self`: the options under Consul's names, by which applications such as Nomad choose features.

Source: responses of Consul 1.8.7, and the field names of later releases. Settings that this binary does not have are left out,
unless they say that a feature is off.
"""

from collections.abc import Iterable, Mapping
from functools import reduce
from operator import getitem
from typing import Any, Final

from discovery import __version__
from discovery.base.identifiers import join_host_port
from discovery.base.release import COMPATIBLE_VERSION
from discovery.config.options import Options
from discovery.config.schema import known_keys
from discovery.config.secrets import hide_secrets
from discovery.model.settings.value_types import ValueType
from discovery.syntax.duration import Duration
from discovery.syntax.field_names import go_name

from .settings import raft_options

_SAME_NAME: Final = (
    "auto_reload_config",
    "autopilot.cleanup_dead_servers",
    "autopilot.disable_upgrade_migration",
    "autopilot.last_contact_threshold",
    "autopilot.max_trailing_logs",
    "autopilot.min_quorum",
    "autopilot.redundancy_zone_tag",
    "autopilot.server_stabilization_time",
    "autopilot.upgrade_version_tag",
    "bind_addr",
    "bootstrap",
    "check_output_max_size",
    "check_update_interval",
    "checks",
    "connect.enabled",
    "data_dir",
    "datacenter",
    "default_intention_policy",
    "default_query_time",
    "disable_coordinates",
    "disable_keyring_file",
    "discard_check_output",
    "discovery_max_stale",
    "enable_central_service_config",
    "enable_debug",
    "max_query_time",
    "node_meta",
    "node_name",
    "pid_file",
    "primary_datacenter",
    "raft_protocol",
    "raft_snapshot_interval",
    "raft_snapshot_threshold",
    "raft_trailing_logs",
    "read_replica",
    "rejoin_after_leave",
    "server_name",
    "services",
    "tagged_addresses",
    "use_streaming_backend",
    "watches",
)
"""Configuration keys whose field name in `DebugConfig` is simply the key's path in camel case."""
_RENAMED: Final = {
    "ACLEnableKeyListPolicy": "acl.enable_key_list_policy",
    "ACLInitialManagementToken": "acl.tokens.master",
    "ACLResolverSettings.ACLDefaultPolicy": "acl.default_policy",
    "ACLResolverSettings.ACLDownPolicy": "acl.down_policy",
    "ACLResolverSettings.ACLPolicyTTL": "acl.policy_ttl",
    "ACLResolverSettings.ACLRoleTTL": "acl.role_ttl",
    "ACLResolverSettings.ACLTokenTTL": "acl.token_ttl",
    "ACLResolverSettings.ACLsEnabled": "acl.enabled",
    "ACLResolverSettings.Datacenter": "datacenter",
    "ACLResolverSettings.NodeName": "node_name",
    "ACLTokenReplication": "acl.enable_token_replication",
    "ACLTokens.ACLAgentRecoveryToken": "acl.tokens.agent_master",
    "ACLTokens.ACLAgentToken": "acl.tokens.agent",
    "ACLTokens.ACLConfigFileRegistrationToken": "acl.tokens.config_file_service_registration",
    "ACLTokens.ACLDefaultToken": "acl.tokens.default",
    "ACLTokens.ACLReplicationToken": "acl.tokens.replication",
    "ACLTokens.DataDir": "data_dir",
    "ACLTokens.EnablePersistence": "acl.enable_token_persistence",
    "ACLsEnabled": "acl.enabled",
    "AdvertiseAddrLAN": "advertise_addr",
    "AdvertiseAddrWAN": "advertise_addr_wan",
    "AllowWriteHTTPFrom": "http_config.allow_write_http_from",
    "AutoEncryptAllowTLS": "auto_encrypt.allow_tls",
    "AutoEncryptDNSSAN": "auto_encrypt.dns_san",
    "AutoEncryptIPSAN": "auto_encrypt.ip_san",
    "AutoEncryptTLS": "auto_encrypt.tls",
    "ClientAddrs": "client_addr",
    "ConfigEntryBootstrap": "config_entries.bootstrap",
    "ConnectCAConfig": "connect.ca_config",
    "ConnectCAProvider": "connect.ca_provider",
    "ConnectSidecarMaxPort": "ports.sidecar_max_port",
    "ConnectSidecarMinPort": "ports.sidecar_min_port",
    "DNSARecordLimit": "dns_config.a_record_limit",
    "DNSAllowStale": "dns_config.allow_stale",
    "DNSAltDomain": "alt_domain",
    "DNSCacheMaxAge": "dns_config.cache_max_age",
    "DNSDisableCompression": "dns_config.disable_compression",
    "DNSDomain": "domain",
    "DNSEnableTruncate": "dns_config.enable_truncate",
    "DNSMaxStale": "dns_config.max_stale",
    "DNSNodeMetaTXT": "dns_config.enable_additional_node_meta_txt",
    "DNSNodeTTL": "dns_config.node_ttl",
    "DNSOnlyPassing": "dns_config.only_passing",
    "DNSPort": "ports.dns",
    "DNSRecursorStrategy": "dns_config.recursor_strategy",
    "DNSRecursorTimeout": "dns_config.recursor_timeout",
    "DNSRecursors": "recursors",
    "DNSSOA.Expire": "dns_config.soa.expire",
    "DNSSOA.Minttl": "dns_config.soa.min_ttl",
    "DNSSOA.Refresh": "dns_config.soa.refresh",
    "DNSSOA.Retry": "dns_config.soa.retry",
    "DNSServiceTTL": "dns_config.service_ttl",
    "DNSUDPAnswerLimit": "dns_config.udp_answer_limit",
    "DNSUseCache": "dns_config.use_cache",
    "DisableHTTPUnprintableCharFilter": "disable_http_unprintable_char_filter",
    "DisableHostNodeID": "disable_host_node_id",
    "EnableAgentTLSForChecks": "enable_agent_tls_for_checks",
    "EnableRemoteScriptChecks": "enable_script_checks",
    "EncryptKey": "encrypt",
    "ExposeMaxPort": "ports.expose_max_port",
    "ExposeMinPort": "ports.expose_min_port",
    "GRPCPort": "ports.grpc",
    "GRPCTLSPort": "ports.grpc_tls",
    "HTTPBlockEndpoints": "http_config.block_endpoints",
    "HTTPMaxConnsPerClient": "limits.http_max_conns_per_client",
    "HTTPPort": "ports.http",
    "HTTPResponseHeaders": "http_config.response_headers",
    "HTTPSHandshakeTimeout": "limits.https_handshake_timeout",
    "HTTPSPort": "ports.https",
    "HTTPUseCache": "http_config.use_cache",
    "KVMaxValueSize": "limits.kv_max_value_size",
    "LeaveDrainTime": "performance.leave_drain_time",
    "LeaveOnTerm": "leave_on_terminate",
    "Locality.Region": "locality.region",
    "Locality.Zone": "locality.zone",
    "Logging.EnableSyslog": "enable_syslog",
    "Logging.LogFilePath": "log_file",
    "Logging.LogJSON": "log_json",
    "Logging.LogLevel": "log_level",
    "Logging.LogRotateBytes": "log_rotate_bytes",
    "Logging.LogRotateDuration": "log_rotate_duration",
    "Logging.LogRotateMaxFiles": "log_rotate_max_files",
    "Logging.SyslogFacility": "syslog_facility",
    "PeeringEnabled": "peering.enabled",
    "RPCClientTimeout": "limits.rpc_client_timeout",
    "RPCHandshakeTimeout": "limits.rpc_handshake_timeout",
    "RPCHoldTimeout": "performance.rpc_hold_timeout",
    "RPCMaxBurst": "limits.rpc_max_burst",
    "RPCMaxConnsPerClient": "limits.rpc_max_conns_per_client",
    "RPCRateLimit": "limits.rpc_rate",
    "ReconnectTimeoutLAN": "reconnect_timeout",
    "ReconnectTimeoutWAN": "reconnect_timeout_wan",
    "RequestLimitsReadRate": "limits.request_limits.read_rate",
    "RequestLimitsWriteRate": "limits.request_limits.write_rate",
    "RetryJoinIntervalLAN": "retry_interval",
    "RetryJoinIntervalWAN": "retry_interval_wan",
    "RetryJoinLAN": "retry_join",
    "RetryJoinMaxAttemptsLAN": "retry_max",
    "RetryJoinMaxAttemptsWAN": "retry_max_wan",
    "RetryJoinWAN": "retry_join_wan",
    "SerfAllowedCIDRsLAN": "serf_lan_allowed_cidrs",
    "SerfAllowedCIDRsWAN": "serf_wan_allowed_cidrs",
    "SerfPortLAN": "ports.serf_lan",
    "SerfPortWAN": "ports.serf_wan",
    "ServerMode": "server",
    "ServerPort": "ports.server",
    "SessionTTLMin": "session_ttl_min",
    "SkipLeaveOnInt": "skip_leave_on_interrupt",
    "StartJoinAddrsLAN": "start_join",
    "StartJoinAddrsWAN": "start_join_wan",
    "StaticRuntimeConfig.EncryptVerifyIncoming": "encrypt_verify_incoming",
    "StaticRuntimeConfig.EncryptVerifyOutgoing": "encrypt_verify_outgoing",
    "TLS.AutoTLS": "auto_encrypt.tls",
    "TLS.Domain": "domain",
    "TLS.EnableAgentTLSForChecks": "enable_agent_tls_for_checks",
    "TLS.GRPC.UseAutoCert": "tls.grpc.use_auto_cert",
    "TLS.InternalRPC.VerifyOutgoing": "tls.internal_rpc.verify_outgoing",
    "TLS.InternalRPC.VerifyServerHostname": "tls.internal_rpc.verify_server_hostname",
    "TLS.NodeName": "node_name",
    "TLS.ServerMode": "server",
    "TLS.ServerName": "server_name",
    "Telemetry.DisableHostname": "telemetry.disable_hostname",
    "Telemetry.DogstatsdAddr": "telemetry.dogstatsd_addr",
    "Telemetry.DogstatsdTags": "telemetry.dogstatsd_tags",
    "Telemetry.FilterDefault": "telemetry.filter_default",
    "Telemetry.MetricsPrefix": "telemetry.metrics_prefix",
    "Telemetry.PrometheusOpts.Expiration": "telemetry.prometheus_retention_time",
    "Telemetry.StatsdAddr": "telemetry.statsd_address",
    "Telemetry.StatsiteAddr": "telemetry.statsite_address",
    "TranslateWANAddrs": "translate_wan_addrs",
    "TxnMaxReqLen": "limits.txn_max_req_len",
    "UIConfig.ContentPath": "ui_content_path",
    "UIConfig.DashboardURLTemplates": "ui_config.dashboard_url_templates",
    "UIConfig.Dir": "ui_dir",
    "UIConfig.Enabled": "ui",
    "UnixSocketGroup": "unix_sockets.group",
    "UnixSocketMode": "unix_sockets.mode",
    "UnixSocketUser": "unix_sockets.user",
}
"""Fields of `DebugConfig` whose name does not follow from their configuration key, each with that key.

A dot in a field's name separates nested objects.
"""
_KEY_BY_NAME: Final = {
    **{go_name(key.replace(".", "_")): key for key in _SAME_NAME},
    **_RENAMED,
    **{
        f"Gossip{pool.upper()}{go_name(name)}": f"gossip_{pool}.{name}"
        for pool in ("lan", "wan")
        for name in ("gossip_interval", "gossip_nodes", "probe_interval", "probe_timeout", "retransmit_mult", "suspicion_mult")
    },
    **{
        f"TLS.{interface}.{name}": f"tls.{section}.{key}"
        for interface, section in (("GRPC", "grpc"), ("HTTPS", "https"), ("InternalRPC", "internal_rpc"))
        for name, key in (
            ("CAFile", "ca_file"),
            ("CAPath", "ca_path"),
            ("CertFile", "cert_file"),
            ("VerifyIncoming", "verify_incoming"),
        )
    },
}
_CONSTANTS: Final[Mapping[str, object]] = {
    "AutoConfig.Authorizer.Enabled": False,
    "AutoConfig.Enabled": False,
    "ConnectMeshGatewayWANFederationEnabled": False,
    "DisableAnonymousSignature": True,
    "DisableRemoteExec": True,
    "DisableUpdateCheck": True,
    "EnterpriseRuntimeConfig": {},
    "Experiments": (),
    "PrimaryGateways": (),
    "RPCProtocol": 2,
    "Revision": __version__,
    "SegmentName": "",
    "Segments": (),
    "Version": COMPATIBLE_VERSION,
    "VersionMetadata": "",
    "VersionPrerelease": "",
}


def build_debug_config(options: Options, node_id: str) -> dict[str, Any]:
    """Return Consul's fields with secrets hidden. The additional field `Options` has all keys of the configuration."""
    shown = hide_secrets(options)
    values = {name: _format_value(key, reduce(getitem, key.split("."), shown)) for name, key in _KEY_BY_NAME.items()}
    values |= {**_CONSTANTS, **_compute_addresses(options), **_compute_others(options), "NodeID": node_id, "Options": shown}
    result: dict[str, Any] = {}
    for name, value in sorted(values.items()):
        *parents, last = name.split(".")
        reduce(lambda section, parent: section.setdefault(parent, {}), parents, result)[last] = value
    return result


def _format_value(key: str, value: Any) -> object:
    match known_keys()[key].value_type:
        case ValueType.DURATION:
            return str(Duration.from_seconds(value))
        case ValueType.DURATIONS:
            return {name: str(Duration.from_seconds(seconds)) for name, seconds in value.items()}
        case _:
            return value


def _compute_addresses(options: Options) -> dict[str, object]:
    addresses = options.addresses
    ports = options.ports
    single = {
        "RPCAdvertiseAddr": (options.advertise_addr, ports.server),
        "RPCBindAddr": (options.bind_addr, ports.server),
        "SerfAdvertiseAddrLAN": (options.advertise_addr, ports.serf_lan),
        "SerfAdvertiseAddrWAN": (options.advertise_addr_wan, ports.serf_wan),
        "SerfBindAddrLAN": (options.serf_lan, ports.serf_lan),
        "SerfBindAddrWAN": (options.serf_wan, ports.serf_wan),
    }
    return {
        **{name: "".join(_list_urls([host], port)) for name, (host, port) in single.items()},
        "DNSAddrs": _list_urls(addresses.dns, ports.dns) + _list_urls(addresses.dns, ports.dns, "udp"),
        "GRPCAddrs": _list_urls(addresses.grpc, ports.grpc),
        "GRPCTLSAddrs": _list_urls(addresses.grpc_tls, ports.grpc_tls),
        "HTTPAddrs": _list_urls(addresses.http, ports.http),
        "HTTPSAddrs": _list_urls(addresses.https, ports.https),
    }


def _list_urls(hosts: Iterable[str], port: int, scheme: str = "tcp") -> list[str]:
    return [host if host.startswith("unix://") else f"{scheme}://{join_host_port(host, port)}" for host in hosts if port > 0]


def _compute_others(options: Options) -> dict[str, object]:
    rules = options.telemetry.prefix_filter
    tls = options.tls
    interfaces = {"GRPC": tls.grpc, "HTTPS": tls.https, "InternalRPC": tls.internal_rpc}
    return {
        "BootstrapExpect": options.bootstrap_expect if options.bootstrap_expect > 1 else 0,
        "ConsulRaftElectionTimeout": str(Duration.from_seconds(raft_options(options).timings().election_timeout)),
        "DevMode": options.dev_mode,
        "EnableLocalScriptChecks": options.enable_local_script_checks or options.enable_script_checks,
        "RequestLimitsMode": ("disabled", "permissive", "enforcing").index(options.limits.request_limits.mode),
        "Telemetry.AllowedPrefixes": [rule[1:] for rule in rules if rule.startswith("+")],
        "Telemetry.BlockedPrefixes": [rule[1:] for rule in rules if rule.startswith("-")],
        **{f"TLS.{name}.TLSMinVersion": f"TLSv1_{each.tls_min_version[-1]}" for name, each in interfaces.items()},
    }
