"""Configuration keys that Consul introduced after 1.8.7, which refuses to start with them.

Source: Consul documentation (agent configuration reference), versions 1.9 to 2.1.
"""

from typing import Final

_NEWER_KEYS: Final = (
    "acl.tokens.agent_recovery", "acl.tokens.config_file_service_registration", "acl.tokens.dns", "acl.tokens.initial_management",
    "addresses.grpc_tls", "advertise_reconnect_timeout", "auto_reload_config", "cloud", "connect.enable_serverless_plugin",
    "default_intention_policy", "disable_kv_key_validation", "dns_config.recursor_strategy", "enable_xds_load_balancing",
    "experiments", "http_config.max_header_bytes", "license_path", "limits.request_limits", "limits.rpc_client_timeout",
    "locality", "log_sublevels", "partition", "peering", "performance.grpc_keepalive_interval",
    "performance.grpc_keepalive_timeout", "ports.grpc_tls", "raft_boltdb", "raft_logstore", "read_replica", "reporting", "rpc",
    "server_rejoin_age_max", "telemetry.disable_compat_1.9", "telemetry.disable_per_tenancy_usage_metrics",
    "telemetry.enable_host_metrics", "telemetry.retry_failed_connection", "tls", "ui_config", "use_streaming_backend", "xds",
    "audit.rpc_enabled", "connect.virtual_ip_cidr_v4", "connect.virtual_ip_cidr_v6", "feature_gates",
    "federation_state_anti_entropy_sync_interval", "http_config.idle_timeout", "http_config.read_header_timeout",
    "http_config.read_timeout", "http_config.write_timeout", "limits.grpc_max_conns_per_client",
    "performance.enable_xds_load_balancing", "raft_prevote_disabled", "telemetry.certificate", "token_dirs",
)  # fmt: skip
"""Keys and whole sections. Keys that only this program has say nothing about the clients, so they are not listed."""
_NEWER_PREFIXES: Final = tuple(f"{path}." for path in _NEWER_KEYS)


def is_newer_key(path: str) -> bool:
    """Return whether only releases after 1.8 know the key. `path` is the name in the file, which may be an alias."""
    return f"{path}.".startswith(_NEWER_PREFIXES)
