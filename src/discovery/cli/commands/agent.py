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
        "Network, such as 10.0.0.0/8, whose clients may write over HTTP. Default: all clients. May be repeated.",
    ),
    _ConfigFlag("alt-domain", "alt_domain", "Second domain for DNS names."),
    _ConfigFlag("auto-reload-config", "auto_reload_config", "Whether to reload the configuration when its files change."),
    _ConfigFlag("bind", "bind_addr", "Listen address for RPC and gossip."),
    _ConfigFlag("bootstrap", "bootstrap", "Whether this server may elect itself. Only for a cluster with a single server."),
    _ConfigFlag("bootstrap-expect", "bootstrap_expect", "Number of servers that must join before the first leader election."),
    _ConfigFlag("check_output_max_size", "check_output_max_size", "Maximum size of a check's output in bytes."),
    _ConfigFlag("client", "client_addr", "Listen addresses for HTTP, HTTPS and DNS, separated by spaces."),
    _ConfigFlag("data-dir", "data_dir", "Directory for the state of the agent."),
    _ConfigFlag("datacenter", "datacenter", "Datacenter of the agent."),
    _ConfigFlag("default-query-time", "default_query_time", "Default wait time for blocking queries."),
    _ConfigFlag(
        "disable-host-node-id",
        "disable_host_node_id",
        "Whether to use a random node ID instead of an ID derived from the machine. Default: true.",
    ),
    _ConfigFlag("disable-keyring-file", "disable_keyring_file", "Whether to store gossip keys only in memory."),
    _ConfigFlag("dns-port", "ports.dns", "Port of the DNS interface."),
    _ConfigFlag("domain", "domain", "Domain of DNS names."),
    _ConfigFlag(
        "enable-local-script-checks",
        "enable_local_script_checks",
        "Whether to run script checks that are defined in configuration files.",
    ),
    _ConfigFlag(
        "enable-script-checks", "enable_script_checks", "Whether to run script checks from all sources, including the HTTP API."
    ),
    _ConfigFlag("encrypt", "encrypt", "Gossip encryption key: 16, 24 or 32 bytes in base64."),
    _ConfigFlag("grpc-port", "ports.grpc", "Port of the gRPC interface."),
    _ConfigFlag("grpc-tls-port", "ports.grpc_tls", "Port of the gRPC interface with TLS."),
    _ConfigFlag("http-port", "ports.http", "Port of the HTTP API."),
    _ConfigFlag("https-port", "ports.https", "Port of the HTTP API with TLS."),
    _ConfigFlag("join", "start_join", "Address of an agent to join at start. The agent stops if joining fails. May be repeated."),
    _ConfigFlag("join-wan", "start_join_wan", "Address of a server in another datacenter to join at start. May be repeated."),
    _ConfigFlag("license-path", "license_path", "Consul Enterprise license file."),
    _ConfigFlag("log-file", "log_file", "Path of the log file, or its directory if it ends with /."),
    _ConfigFlag("log-json", "log_json", "Whether to log in JSON."),
    _ConfigFlag("log-level", "log_level", "Minimum log level: trace, debug, info, warn or err."),
    _ConfigFlag("log-rotate-bytes", "log_rotate_bytes", "Size in bytes at which a new log file is started."),
    _ConfigFlag("log-rotate-duration", "log_rotate_duration", "Time after which a new log file is started."),
    _ConfigFlag("log-rotate-max-files", "log_rotate_max_files", "Number of old log files to retain. 0 retains all, -1 none."),
    _ConfigFlag("max-query-time", "max_query_time", "Maximum wait time for blocking queries."),
    _ConfigFlag("node", "node_name", "Name of this node, unique in the cluster. Default: the host name."),
    _ConfigFlag("node-id", "node_id", "ID of this node, a UUID. Default: a random ID stored in the data directory."),
    _ConfigFlag("node-meta", "node_meta", "Metadata of this node, as `key:value`. May be repeated.", "key:value"),
    _ConfigFlag("non-voting-server", "non_voting_server", "Deprecated name of -read-replica."),
    _ConfigFlag("pid-file", "pid_file", "File for the process ID of the agent."),
    _ConfigFlag("primary-gateway", "primary_gateways", "Address of a mesh gateway in the primary datacenter. May be repeated."),
    _ConfigFlag("protocol", "protocol", "Version of the gossip protocol."),
    _ConfigFlag("raft-protocol", "raft_protocol", "Version of the Raft protocol."),
    _ConfigFlag("read-replica", "read_replica", "Whether the server receives all data and serves reads, but never votes."),
    _ConfigFlag("recursor", "recursors", "Address of a DNS server for names in other domains. May be repeated."),
    _ConfigFlag("rejoin", "rejoin_after_leave", "Whether to rejoin the previous cluster at start, even if the agent left it."),
    _ConfigFlag("retry-interval", "retry_interval", "Time between attempts to join."),
    _ConfigFlag("retry-interval-wan", "retry_interval_wan", "Time between attempts to join other datacenters."),
    _ConfigFlag("retry-join", "retry_join", "Address of an agent to join, with retries until it succeeds. May be repeated."),
    _ConfigFlag(
        "retry-join-wan", "retry_join_wan", "Address of a server in another datacenter to join, with retries. May be repeated."
    ),
    _ConfigFlag("retry-max", "retry_max", "Maximum number of attempts to join before the agent stops. 0: no limit."),
    _ConfigFlag("retry-max-wan", "retry_max_wan", "Maximum number of attempts to join other datacenters. 0: no limit."),
    _ConfigFlag("segment", "segment", "Network segment, in Consul Enterprise."),
    _ConfigFlag(
        "serf-lan-allowed-cidrs",
        "serf_lan_allowed_cidrs",
        "Network, such as 10.0.0.0/8, for members of the LAN pool. Default: all. May be repeated.",
    ),
    _ConfigFlag("serf-lan-bind", "serf_lan", "Listen address for gossip in the LAN pool. Default: -bind."),
    _ConfigFlag("serf-lan-port", "ports.serf_lan", "Port for gossip in the LAN pool."),
    _ConfigFlag(
        "serf-wan-allowed-cidrs",
        "serf_wan_allowed_cidrs",
        "Network for members of the WAN pool. Default: all. May be repeated.",
    ),
    _ConfigFlag("serf-wan-bind", "serf_wan", "Listen address for gossip in the WAN pool. Default: -bind."),
    _ConfigFlag("serf-wan-port", "ports.serf_wan", "Port for gossip in the WAN pool. -1 disables the WAN pool."),
    _ConfigFlag("server", "server", "Whether the agent is a server."),
    _ConfigFlag("server-port", "ports.server", "Port for RPC between agents and servers."),
    _ConfigFlag("sql-port", "ports.sql", "Port for SQL over the PostgreSQL protocol."),
    _ConfigFlag("syslog", "enable_syslog", "Whether to log to syslog as well."),
    _ConfigFlag("ui", "ui", "Whether to serve the web UI."),
    _ConfigFlag("ui-content-path", "ui_content_path", "URL path of the web UI. Default: /ui/."),
    _ConfigFlag("ui-dir", "ui_dir", "Directory with the files of the web UI."),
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
        "Directory with .hcl and .json files, which are read in the order of their names. May be repeated.",
    ),
    Flag(_CONFIG_FILE, FlagType.LIST, "Configuration file. The extension selects HCL or JSON. May be repeated."),
    Flag(_CONFIG_FORMAT, FlagType.TEXT, "Format of all configuration files, `hcl` or `json`, regardless of their extensions."),
    Flag(_DEV, FlagType.BOOL, "Whether to run a single server without persistent state, for development."),
    Flag(
        _ETCD_CONFIG,
        FlagType.TEXT,
        "etcd YAML configuration file. Runs a server with etcd's API. Other files and flags override it.",
    ),
    Flag(_HCL, FlagType.LIST, "Configuration in HCL. May be repeated."),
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
    "Runs an agent until it is stopped",
    _run,
    FLAGS,
    "Each machine runs one agent: either a server, which stores the catalog together with the other servers, or a client, which "
    "forwards requests to them.",
    examples=("-dev", "-config-dir=/etc/discovery"),
)
