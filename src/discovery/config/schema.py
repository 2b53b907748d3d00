"""Known configuration keys: type, default, effect, and whether a reload applies a new value.

Keys with an effect are the fields of `options.Options`. The tables below list keys that are accepted but have no effect, so
that files written for Consul load and the operator gets a warning at start. All keys are in lower case.

Source: Consul documentation (agent configuration reference), versions 1.8 to 2.1.
"""

from collections.abc import Iterator, Mapping
from enum import StrEnum
from functools import cache
from typing import Annotated, Any, Final, get_args, get_origin, get_type_hints

import msgspec
from msgspec import structs

from discovery.model.settings.sections import Section
from discovery.model.settings.value_types import ValueType

from .options import Needs, Options


class Effect(StrEnum):
    """What a key does in this binary."""

    APPLIED = "applied"
    NONE = "none"
    """Accepted, but without effect. The agent logs a warning at start."""
    REFUSED = "refused"
    """The key asks for protection that this binary does not have. Any value other than the default prevents the start."""
    ENTERPRISE = "enterprise"
    """Has an effect only in Consul Enterprise."""
    FIXED = "fixed"
    """Accepted without a warning, because the behaviour is always as requested, or does not matter."""


class Key(msgspec.Struct, frozen=True, kw_only=True):
    path: str
    """Path with dots, such as `dns_config.max_stale`."""
    value_type: ValueType
    default: object = None
    """Value that applies if the key is not set, or None if the default is not known."""
    effect: Effect = Effect.APPLIED
    reloadable: bool = False
    needs: Needs | None = None


_NO_EFFECT_YET: Final[Mapping[ValueType, str]] = {
    ValueType.BOOL: """
        disable_remote_exec
        tls_prefer_server_cipher_suites disable_kv_key_validation enable_xds_load_balancing
        rpc.enable_streaming performance.enable_xds_load_balancing raft_prevote_disabled audit.rpc_enabled
        telemetry.certificate.enabled telemetry.certificate.exclude_auto_renewable
        connect.enable_mesh_gateway_wan_federation connect.enable_serverless_plugin
        telemetry.disable_compat_1.9 telemetry.enable_host_metrics telemetry.retry_failed_connection
        telemetry.disable_per_tenancy_usage_metrics
        ui_config.hcp_enabled tls.defaults.use_auto_cert tls.https.use_auto_cert tls.internal_rpc.use_auto_cert
        raft_boltdb.nofreelistsync peering.test_allow_peer_registrations
        raft_logstore.disable_log_cache raft_logstore.verification.enabled raft_logstore.boltdb.no_freelist_sync
    """,
    ValueType.INT: """
        protocol
        telemetry.certificate.critical_threshold_days telemetry.certificate.warning_threshold_days
        telemetry.certificate.info_threshold_days
        ports.proxy_min_port ports.proxy_max_port
        http_config.max_header_bytes cache.entry_fetch_max_burst raft_logstore.wal.segment_size_mb
    """,
    ValueType.FLOAT: """
        cache.entry_fetch_rate xds.update_max_per_second
    """,
    ValueType.TEXT: """
        raft_logstore.backend token_dirs connect.virtual_ip_cidr_v4 connect.virtual_ip_cidr_v6
        auto_config.intro_token_file
        telemetry.circonus_api_app telemetry.circonus_api_url telemetry.circonus_broker_id
        telemetry.circonus_broker_select_tag telemetry.circonus_check_display_name
        telemetry.circonus_check_force_metric_activation
        telemetry.circonus_check_id telemetry.circonus_check_instance_id telemetry.circonus_check_search_tag
        telemetry.circonus_check_tags telemetry.circonus_submission_interval telemetry.circonus_submission_url
        ui_config.metrics_provider ui_config.metrics_proxy.base_url
    """,
    ValueType.SECRET: """
        auto_config.intro_token telemetry.circonus_api_token ui_config.metrics_provider_options_json
    """,
    ValueType.DURATION: """
        server_rejoin_age_max primary_gateways_interval
        performance.grpc_keepalive_interval performance.grpc_keepalive_timeout
        raft_logstore.verification.interval federation_state_anti_entropy_sync_interval telemetry.certificate.cache_duration
        http_config.read_timeout http_config.read_header_timeout http_config.write_timeout http_config.idle_timeout
    """,
    ValueType.HOSTS: "primary_gateways",
    ValueType.TEXTS: """
        experiments
        auto_config.server_addresses auto_config.dns_sans auto_config.ip_sans
        ui_config.metrics_provider_files ui_config.metrics_proxy.path_allowlist
    """,
    ValueType.OBJECT: "auto_config.authorization.static cloud consul feature_gates",
    ValueType.OBJECTS: "ui_config.metrics_proxy.add_headers",
}

_REFUSED: Final[Mapping[ValueType, str]] = {
    ValueType.BOOL: "auto_config.enabled auto_config.authorization.enabled",
}
_OPTIONS_WITHOUT_EFFECT_YET: Final = frozenset(
    [
        "autopilot.disable_upgrade_migration",
        "autopilot.upgrade_version_tag",
        "raft_protocol",
        "limits.rpc_client_timeout",
        "server_name",
    ]
)
"""Keys that are fields of `Options`, but for which the agent always behaves as with the default value."""

_FIXED_VALUES: Final[Mapping[str, object]] = {
    "disable_kv_key_validation": None,
    "disable_remote_exec": True,
    "protocol": 2,
    "telemetry.retry_failed_connection": True,
    "telemetry.certificate.enabled": True,
    "tls_prefer_server_cipher_suites": True,
}
"""For keys without effect, the value that matches what the agent does anyway, and so causes no warning.

For boolean keys that are not listed, that value is false. None means that every value causes a warning.
"""

_ENTERPRISE: Final[Mapping[ValueType, str]] = {
    ValueType.BOOL: "dns_config.prefer_namespace acl.msp_disable_bootstrap",
    ValueType.TEXT: """
        license_path partition license_poll_base_time license_poll_max_time license_update_base_time license_update_max_time
    """,
    ValueType.OBJECT: "reporting",
    ValueType.OBJECTS: "segments acl.tokens.managed_service_provider",
}

_FIXED: Final[Mapping[ValueType, str]] = {
    ValueType.BOOL: "disable_update_check disable_anonymous_signature acl_enforce_version_8 tls.https.verify_outgoing",
    ValueType.INT: "segment_limit segment_name_limit sync_coordinate_rate_target",
    ValueType.TEXT: """
        segment ae_interval check_reap_interval check_deregister_interval_min sync_coordinate_interval_min acl.disabled_ttl
        version version_prerelease version_metadata revision build_date connect.test_ca_leaf_root_change_spread
    """,
    ValueType.OBJECT: "snapshot_agent",
}
"""Keys that are accepted without the warning that they have no effect (`Effect.FIXED`), grouped by type.

`segment` is listed because it has its own error. `tls.https.verify_outgoing` is listed because it only concerns the requests of
`watches`, which never leave the process.
"""

KEY_ALIASES: Final[Mapping[str, str]] = {
    "service": "services",
    "check": "checks",
    "ui_config.enabled": "ui",
    "ui_config.dir": "ui_dir",
    "ui_config.content_path": "ui_content_path",
    "acl.tokens.initial_management": "acl.tokens.master",
    "acl.tokens.agent_recovery": "acl.tokens.agent_master",
    "tls.defaults.verify_incoming": "verify_incoming",
    "tls.defaults.verify_outgoing": "verify_outgoing",
    "tls.defaults.verify_server_hostname": "verify_server_hostname",
    "tls.defaults.ca_file": "ca_file",
    "tls.defaults.ca_path": "ca_path",
    "tls.defaults.cert_file": "cert_file",
    "tls.defaults.key_file": "key_file",
    "tls.defaults.tls_min_version": "tls_min_version",
    "tls.defaults.tls_cipher_suites": "tls_cipher_suites",
}
"""Other accepted paths of keys: newer names, and the singular of lists."""

DEPRECATED_KEYS: Final[Mapping[str, str]] = {
    "acl_agent_master_token": "acl.tokens.agent_master",
    "acl_agent_token": "acl.tokens.agent",
    "acl_datacenter": "primary_datacenter",
    "acl_default_policy": "acl.default_policy",
    "acl_down_policy": "acl.down_policy",
    "acl_enable_key_list_policy": "acl.enable_key_list_policy",
    "acl_master_token": "acl.tokens.master",
    "acl_replication_token": "acl.tokens.replication",
    "acl_token": "acl.tokens.default",
    "acl_ttl": "acl.token_ttl",
    "enable_acl_replication": "acl.enable_token_replication",
    "non_voting_server": "read_replica",
}
"""Deprecated keys and their successors. If both are set, the successor is used."""

REMOVED_KEYS: Final[Mapping[str, str]] = {
    "advertise_addrs": "advertise_addr",
    "dns_recursor": "recursors",
    "dogstatsd_addr": "telemetry.dogstatsd_addr",
    "dogstatsd_tags": "telemetry.dogstatsd_tags",
    "http_api_response_headers": "http_config.response_headers",
    "serf_lan_bind": "serf_lan",
    "serf_wan_bind": "serf_wan",
    "statsd_addr": "telemetry.statsd_address",
    "statsite_addr": "telemetry.statsite_address",
}
"""Former keys that are rejected, and the keys to suggest instead."""

_RELOADABLE: Final = (
    "services", "checks", "watches", "node_meta", "log_level", "acl.tokens.", "discard_check_output", "telemetry.prefix_filter",
    "dns_config.", "recursors", "limits.rpc_rate", "limits.rpc_max_burst", "limits.http_max_conns_per_client",
    "limits.rpc_max_conns_per_client", "limits.rpc_client_timeout", "config_entries.bootstrap", "ca_file", "ca_path", "cert_file",
    "key_file", "verify_incoming", "verify_incoming_rpc", "verify_incoming_https", "verify_outgoing", "verify_server_hostname",
    "tls_min_version", "tls_cipher_suites", "tls.internal_rpc.", "tls.https.", "tls.grpc.", "raft_snapshot_threshold",
    "raft_snapshot_interval", "raft_trailing_logs", "enable_debug", "log_sublevels", "auto_reload_config",
    "limits.request_limits.", "etcd.cert_file", "etcd.key_file", "etcd.trusted_ca_file", "tls.sql.", "sql.statement_timeout",
    "sql.max_connections", "sql.idle_timeout", "sql.idle_transaction_timeout", "limits.xds_max_streams",
    "limits.max_memory",
)  # fmt: skip
"""Keys that a reload applies. A dot at the end stands for a whole section."""
_RELOADABLE_SECTIONS: Final = tuple(name for name in _RELOADABLE if name.endswith("."))
_NOT_RELOADABLE: Final = frozenset({"dns_config.reuse_port"})
"""Keys that a reload does not apply, although it applies the rest of their section."""

_WITHOUT_KEY: Final = frozenset({"dev_mode", "derived"})
_TYPES_BY_ANNOTATION: Final[Mapping[Any, ValueType]] = {
    bool: ValueType.BOOL,
    int: ValueType.INT,
    float: ValueType.FLOAT,
    str: ValueType.TEXT,
    tuple[str, ...]: ValueType.TEXTS,
    dict[str, str]: ValueType.MAP,
    dict[str, object]: ValueType.OBJECT,
}


@cache
def known_keys() -> Mapping[str, Key]:
    """Return all keys by their path, without aliases."""
    keys = [*_list_option_keys(Options(), "")]
    tables = (
        (Effect.NONE, _NO_EFFECT_YET),
        (Effect.REFUSED, _REFUSED),
        (Effect.ENTERPRISE, _ENTERPRISE),
        (Effect.FIXED, _FIXED),
    )
    for effect, table in tables:
        for value_type, paths in table.items():
            default = False if value_type is ValueType.BOOL else None
            keys += [
                Key(
                    path=path,
                    value_type=value_type,
                    default=_FIXED_VALUES.get(path, default),
                    effect=effect,
                    reloadable=_is_reloadable(path),
                )
                for path in paths.split()
            ]
    known = {key.path: key for key in keys}
    return known | {path: structs.replace(known[successor], path=path) for path, successor in DEPRECATED_KEYS.items()}


@cache
def keys_by_section() -> Mapping[str, frozenset[str]]:
    """Return the names of the keys in each section, by the path of the section. The top level is ``""``."""
    found: dict[str, set[str]] = {"": set()}
    for path in (*known_keys(), *KEY_ALIASES):
        parent, _, name = path.rpartition(".")
        # The dot in `telemetry.disable_compat_1.9` is part of the name.
        if name.isdigit():
            parent, _, name = path.partition(".")
        found.setdefault(parent, set()).add(name)
        while parent:
            parent, _, name = parent.rpartition(".")
            found.setdefault(parent, set()).add(name)
    return {path: frozenset(names) for path, names in found.items()}


def _list_option_keys(section: Section, prefix: str) -> Iterator[Key]:
    for name, annotation in get_type_hints(type(section), include_extras=True).items():
        path = prefix + name
        value = getattr(section, name)
        if isinstance(value, Section):
            yield from _list_option_keys(value, f"{path}.")
        elif path not in _WITHOUT_KEY:
            plain, *marks = get_args(annotation) if get_origin(annotation) is Annotated else (annotation,)
            value_type = next((mark for mark in marks if isinstance(mark, ValueType)), None) or _TYPES_BY_ANNOTATION[plain]
            needs = next((mark for mark in marks if isinstance(mark, Needs)), None)
            effect = Effect.NONE if path in _OPTIONS_WITHOUT_EFFECT_YET else Effect.APPLIED
            yield Key(
                path=path, value_type=value_type, default=value, effect=effect, reloadable=_is_reloadable(path), needs=needs
            )


def _is_reloadable(path: str) -> bool:
    return path in _RELOADABLE or (path.startswith(_RELOADABLE_SECTIONS) and path not in _NOT_RELOADABLE)
