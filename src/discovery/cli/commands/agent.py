"""`agent`: starts an agent with the options of the command line. Most flags set a configuration key."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from discovery.cli.action import Action
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.config.load import Sources, load
from discovery.config.schema import known_keys
from discovery.config.sources.tree import ConfigError
from discovery.daemon.run import run_agent
from discovery.model.feature import Schema
from discovery.model.settings.value_types import LISTS, MAPS, ValueType
from discovery.syntax.duration import Duration


class _ConfigFlag(NamedTuple):
    name: str
    key: str
    """Path of the configuration key that the flag sets."""
    help: str
    value_name: str = "value"


_CONFIG_FLAGS: Final = (
    _ConfigFlag("advertise", "advertise_addr", "Address that other agents use to reach this one."),
    _ConfigFlag(
        "advertise-wan", "advertise_addr_wan", "Address that other datacenters use to reach this agent. Default: -advertise."
    ),
    _ConfigFlag(
        "allow-write-http-from",
        "http_config.allow_write_http_from",
        "CIDR range that is allowed to make HTTP writes, such as 10.0.0.0/8. Default: all clients. May be repeated.",
    ),
    _ConfigFlag("alt-domain", "alt_domain", "Alternate DNS domain."),
    _ConfigFlag("auto-reload-config", "auto_reload_config", "Reload the configuration when its files change."),
    _ConfigFlag("bind", "bind_addr", "Listen address for RPC and gossip."),
    _ConfigFlag("bootstrap", "bootstrap", "Allow this server to elect itself leader. Use this only in a single-server cluster."),
    _ConfigFlag("bootstrap-expect", "bootstrap_expect", "Number of servers that must join before the first leader election."),
    _ConfigFlag("check_output_max_size", "check_output_max_size", "Maximum size of a check's output in bytes."),
    _ConfigFlag("client", "client_addr", "Space-separated listen addresses for HTTP, HTTPS and DNS."),
    _ConfigFlag("data-dir", "data_dir", "Directory for agent state."),
    _ConfigFlag("datacenter", "datacenter", "Datacenter the agent runs in."),
    _ConfigFlag("default-query-time", "default_query_time", "Default wait time for blocking queries."),
    _ConfigFlag(
        "disable-host-node-id",
        "disable_host_node_id",
        "Whether to use a random node ID instead of one derived from the host. Default: true.",
    ),
    _ConfigFlag("disable-keyring-file", "disable_keyring_file", "Store gossip keys only in memory."),
    _ConfigFlag("dns-port", "ports.dns", "DNS port."),
    _ConfigFlag("domain", "domain", "DNS domain."),
    _ConfigFlag(
        "enable-local-script-checks",
        "enable_local_script_checks",
        "Run script checks defined in configuration files.",
    ),
    _ConfigFlag("enable-script-checks", "enable_script_checks", "Run script checks from all sources, including the HTTP API."),
    _ConfigFlag("encrypt", "encrypt", "Gossip encryption key: 16, 24 or 32 bytes, base64-encoded."),
    _ConfigFlag("grpc-port", "ports.grpc", "gRPC port."),
    _ConfigFlag("grpc-tls-port", "ports.grpc_tls", "gRPC TLS port."),
    _ConfigFlag("http-port", "ports.http", "HTTP API port."),
    _ConfigFlag("https-port", "ports.https", "HTTPS API port."),
    _ConfigFlag(
        "join", "start_join", "Address of an agent to join at startup. The agent exits if the join fails. May be repeated."
    ),
    _ConfigFlag("join-wan", "start_join_wan", "Address of a server in another datacenter to join at startup. May be repeated."),
    _ConfigFlag("license-path", "license_path", "Consul Enterprise license file."),
    _ConfigFlag("log-file", "log_file", "Path to the log file. A path ending in / is treated as a directory."),
    _ConfigFlag("log-json", "log_json", "Write logs as JSON."),
    _ConfigFlag("log-level", "log_level", "Minimum log level: trace, debug, info, warn or err."),
    _ConfigFlag("log-rotate-bytes", "log_rotate_bytes", "Size in bytes at which the log file is rotated."),
    _ConfigFlag("log-rotate-duration", "log_rotate_duration", "Time after which the log file is rotated."),
    _ConfigFlag(
        "log-rotate-max-files",
        "log_rotate_max_files",
        "Number of rotated log files to keep. 0 keeps all of them, and -1 keeps none.",
    ),
    _ConfigFlag("max-query-time", "max_query_time", "Maximum wait time for blocking queries."),
    _ConfigFlag("node", "node_name", "Node name, which must be unique in the cluster. Default: the hostname."),
    _ConfigFlag("node-id", "node_id", "Node ID, as a UUID. Default: a random ID stored in the data directory."),
    _ConfigFlag("node-meta", "node_meta", "Node metadata, as `key:value`. May be repeated.", "key:value"),
    _ConfigFlag("non-voting-server", "non_voting_server", "Deprecated alias for -read-replica."),
    _ConfigFlag("pid-file", "pid_file", "File to write the agent's PID to."),
    _ConfigFlag("primary-gateway", "primary_gateways", "Address of a mesh gateway in the primary datacenter. May be repeated."),
    _ConfigFlag("protocol", "protocol", "Gossip protocol version."),
    _ConfigFlag("raft-protocol", "raft_protocol", "Raft protocol version."),
    _ConfigFlag(
        "read-replica", "read_replica", "Run as a read replica, which receives all data and serves reads but never votes."
    ),
    _ConfigFlag("recursor", "recursors", "Address of an upstream DNS server for names in other domains. May be repeated."),
    _ConfigFlag("rejoin", "rejoin_after_leave", "Rejoin the previous cluster at startup, even if the agent left it."),
    _ConfigFlag("retry-interval", "retry_interval", "Time between join attempts."),
    _ConfigFlag("retry-interval-wan", "retry_interval_wan", "Time between WAN join attempts."),
    _ConfigFlag("retry-join", "retry_join", "Address of an agent to join, retrying until the join succeeds. May be repeated."),
    _ConfigFlag(
        "retry-join-wan",
        "retry_join_wan",
        "Address of a server in another datacenter to join, retrying on failure. May be repeated.",
    ),
    _ConfigFlag("retry-max", "retry_max", "Maximum number of join attempts before the agent exits. 0 means no limit."),
    _ConfigFlag("retry-max-wan", "retry_max_wan", "Maximum number of WAN join attempts. 0 means no limit."),
    _ConfigFlag("segment", "segment", "Network segment (Consul Enterprise)."),
    _ConfigFlag(
        "serf-lan-allowed-cidrs",
        "serf_lan_allowed_cidrs",
        "CIDR range that is allowed to join the LAN pool, such as 10.0.0.0/8. Default: all. May be repeated.",
    ),
    _ConfigFlag("serf-lan-bind", "serf_lan", "Listen address for LAN gossip. Default: -bind."),
    _ConfigFlag("serf-lan-port", "ports.serf_lan", "LAN gossip port."),
    _ConfigFlag(
        "serf-wan-allowed-cidrs",
        "serf_wan_allowed_cidrs",
        "CIDR range that is allowed to join the WAN pool. Default: all. May be repeated.",
    ),
    _ConfigFlag("serf-wan-bind", "serf_wan", "Listen address for WAN gossip. Default: -bind."),
    _ConfigFlag("serf-wan-port", "ports.serf_wan", "WAN gossip port. -1 disables the WAN pool."),
    _ConfigFlag("server", "server", "Run the agent as a server."),
    _ConfigFlag("server-port", "ports.server", "Port for RPC between agents and servers."),
    _ConfigFlag("sql-port", "ports.sql", "Port for SQL over the PostgreSQL protocol."),
    _ConfigFlag("syslog", "enable_syslog", "Also log to syslog."),
    _ConfigFlag("ui", "ui", "Serve the web UI."),
    _ConfigFlag("ui-content-path", "ui_content_path", "URL path of the web UI. Default: /ui/."),
    _ConfigFlag("ui-dir", "ui_dir", "Directory containing the web UI's files."),
)

_CONFIG_FILE = "config-file"
_CONFIG_DIR = "config-dir"
_CONFIG_FORMAT = "config-format"
_DEV = "dev"
_HCL = "hcl"
_ETCD_CONFIG: Final = "etcd-config"
_OTHER_FLAGS: Final = (
    Flag(
        _CONFIG_DIR,
        FlagType.LIST,
        "Directory containing .hcl and .json files, which are loaded in alphabetical order. May be repeated.",
    ),
    Flag(_CONFIG_FILE, FlagType.LIST, "Configuration file. The extension determines the format, HCL or JSON. May be repeated."),
    Flag(_CONFIG_FORMAT, FlagType.TEXT, "Format of all configuration files, `hcl` or `json`, regardless of their extensions."),
    Flag(_DEV, FlagType.BOOL, "Run in development mode, as a single server with no persistent state."),
    Flag(
        _ETCD_CONFIG,
        FlagType.TEXT,
        "etcd YAML configuration file. Runs a server with etcd's API. Other files and flags override it.",
    ),
    Flag(_HCL, FlagType.LIST, "Inline HCL configuration. May be repeated."),
)


def _create_flag(config_flag: _ConfigFlag) -> Flag:
    return Flag(
        config_flag.name,
        _get_flag_type(known_keys()[config_flag.key].value_type),
        config_flag.help,
        metavar=config_flag.value_name,
    )


def _get_flag_type(value_type: ValueType) -> FlagType:
    """Return the type of the flag that sets a configuration key of `value_type`.

    Addresses are passed on as text, so that an invalid address is reported when the configuration is loaded.
    """
    if value_type in LISTS or value_type in MAPS:
        return FlagType.LIST
    types = {ValueType.BOOL: FlagType.BOOL, ValueType.INT: FlagType.INT, ValueType.DURATION: FlagType.DURATION}
    return types.get(value_type, FlagType.TEXT)


# Entry points of containers put their defaults before the flags of the user.
FLAGS: Final = tuple(flag._replace(can_override=True) for flag in (*map(_create_flag, _CONFIG_FLAGS), *_OTHER_FLAGS))
_KEYS_BY_FLAG: Final = {flag.name: flag.key for flag in _CONFIG_FLAGS}


def _run(parsed: Arguments) -> int:
    """Run the agent and return its exit code."""
    try:
        sources = create_sources(parsed)
    except ConfigError as error:
        raise CommandError(f"==> {error}") from None
    return start_agent(parsed.load_schema(), sources)


def start_agent(schema: Schema, sources: Sources) -> int:
    """Run an agent and return its exit code. Raises `CommandError` if the configuration is invalid."""
    try:
        loaded = load(schema.features, sources)
    except ConfigError as error:
        raise CommandError(f"==> {error}") from None
    return run_agent(schema, sources, loaded)


def create_sources(parsed: Arguments) -> Sources:
    """Return the configuration sources of the command line. Raise `ConfigError`."""
    flags: dict[str, tuple[str, ...]] = {}
    for name, text in parsed.raw_flags:
        if key := _KEYS_BY_FLAG.get(name):
            # Most configuration keys do not accept days.
            value = parsed.values[name]
            flags[key] = (*flags.get(key, ()), str(value) if isinstance(value, Duration) and "d" in text else text)
    return Sources(
        dev=parsed.flag(_DEV),
        paths=tuple(_list_paths(parsed)),
        etcd_file=parsed.text(_ETCD_CONFIG),
        format=parsed.text(_CONFIG_FORMAT),
        fragments=parsed.texts(_HCL),
        flags=flags,
    )


def _list_paths(parsed: Arguments) -> Iterator[Path]:
    for name, text in parsed.raw_flags:
        if name in (_CONFIG_FILE, _CONFIG_DIR):
            if not text:
                raise ConfigError(f"-{name} is empty; expected a path")
            yield Path(text)


AGENT: Final = Action(
    "agent [options]",
    "Runs an agent",
    _run,
    FLAGS,
    "Each machine runs one agent: either a server, which stores and replicates the catalog, or a client, which forwards "
    "requests to the servers.",
    examples=("-dev", "-config-dir=/etc/discovery"),
)
