"""Validation of complete options; the messages are Consul's if Consul has one.

Source: results of `consul validate`, and of starting an agent.
"""

import ipaddress
import re
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final
lazy from logging.handlers import SysLogHandler

from discovery.base.identifiers import join_host_port, split_host_port
from discovery.model.records import Weights
from discovery.model.settings.sections import Limits
from discovery.model.settings.value_types import ValueType
from discovery.syntax import base64_text
from discovery.syntax.byte_sizes import parse_size
from discovery.validation.dns_names import MAX_LABEL_BYTES, parse_name
from discovery.validation.services import validate_metadata, validate_weights

from .addresses import UNIX_PREFIX, is_ip, is_unspecified
from .audit import read_audit_sinks
from .decode import Settings
from .error_collector import ErrorCollector
from .options import Acl, AutoEncrypt, Options
from .schema import known_keys
from .statsd import COLLECTOR_KEYS, read_collector
from .tls import validate_tls

_DATACENTER: Final = re.compile(r"[a-z0-9_-]+")
_HOST_NAME: Final = re.compile(r"(?![\d.]+$)[\w.-]+")
_UI_PATH: Final = re.compile(r"[A-Za-z0-9/_-]+")
_UI_VERSION: Final = re.compile(r"/v\d+/")
_GOSSIP_KEY_BYTES: Final = (16, 24, 32)
_MAX_MEMBER_NAME_BYTES: Final = 256
"""Maximum length of a name in the WAN pool, which consists of the node's name, a dot and the datacenter."""
_MAX_RAFT_MULTIPLIER: Final = 10
_LOG_LEVELS: Final = ("TRACE", "DEBUG", "INFO", "WARN", "ERR", "ERROR")
_ACL_POLICIES: Final = ("allow", "deny")
_ACL_DOWN_POLICIES: Final = ("allow", "deny", "extend-cache", "async-cache")
_ACL_MODES: Final = ("enforce", "report")
_MIN_MEMORY: Final = "128MiB"
_LIMIT_MODES: Final = ("disabled", "permissive", "enforcing")
_RECURSOR_STRATEGIES: Final = ("sequential", "random")
_MIN_UDP_SIZE: Final = 512
_MAX_UDP_SIZE: Final = 65467
"""Size of the largest DNS message that fits into a UDP packet."""
_DNS_LABELS: Final = ("service", "connect", "node", "query", "addr")

_NOT_NEGATIVE: Final = (
    "autopilot.max_trailing_logs", "autopilot.min_quorum", "bootstrap_expect", "dns_config.a_record_limit",
    "dns_config.soa.expire", "dns_config.soa.min_ttl", "dns_config.soa.refresh", "dns_config.soa.retry",
    "dns_config.udp_answer_limit", "limits.kv_max_value_size", "limits.txn_max_req_len", "raft_snapshot_threshold",
    "raft_trailing_logs", "retry_max", "retry_max_wan", "backup.retain", "etcd.max_conns_per_client",
    "limits.grpc_max_conns_per_client",
)  # fmt: skip
_POSITIVE: Final = (
    "backup.timeout",
    "dns_config.recursor_timeout",
    "limits.https_handshake_timeout",
    "limits.rpc_handshake_timeout",
    "limits.rpc_max_burst",
    "limits.xds_max_streams",
    "ranges.processes",
    "ranges.merge_after",
    "ranges.repair_after",
    "retry_interval",
    "retry_interval_wan",
    "sql.max_connections",
    "sql.statement_timeout",
    *(
        f"{pool}.{name}"
        for pool in ("gossip_lan", "gossip_wan")
        for name in ("gossip_interval", "gossip_nodes", "probe_interval", "probe_timeout", "suspicion_mult", "retransmit_mult")
    ),
)
"""Keys whose value must be positive, because zero would mean a loop without a pause, or an operation that never runs."""


def validate(options: Options, settings: Settings, errors: ErrorCollector) -> None:
    """Add all errors in `options` to `errors`. `settings` contain only the configured values."""
    _validate_identity(options, errors)
    _validate_modes(options, settings, errors)
    _validate_numbers(settings, errors)
    _validate_log_levels(options, errors)
    _validate_syslog(options, errors)
    _validate_enumerations(options, errors)
    if (policy := options.default_intention_policy) and policy not in _ACL_POLICIES:
        errors.add(f"Unsupported default_intention_policy: {policy}; expected allow or deny", "default_intention_policy")
    _validate_acl(options.acl, settings, errors)
    validate_tls(options, errors)
    _validate_ui(options, errors)
    _validate_names_of_certificate(options.auto_encrypt, errors)
    _validate_limits(options.limits, errors)
    try:
        read_audit_sinks(options)
    except ValueError as error:
        errors.add(str(error), "audit.sink")
    if options.audit.sink and "audit.enabled" not in settings:
        text = "audit.sink records nothing without audit.enabled. Set audit.enabled to true, or to false to run without the log"
        errors.add(text, "audit.sink")
    _validate_addresses(options, errors)
    _validate_ports(options, errors)
    for protocol, key in COLLECTOR_KEYS.items():
        try:
            read_collector(options.telemetry, protocol)
        except ValueError as error:
            errors.add(str(error), f"telemetry.{key}")
    _validate_gossip_key(options.encrypt, errors)
    _validate_weights(options, errors)


# --- Identity -------------------------------------------------------------------------------------------------------


def _validate_identity(options: Options, errors: ErrorCollector) -> None:
    if not options.datacenter:
        errors.add("datacenter cannot be empty", "datacenter")
    elif not _DATACENTER.fullmatch(options.datacenter):
        errors.add(f'datacenter cannot be "{options.datacenter}". Please use only [a-z0-9-_]', "datacenter")
    if not options.node_name:
        errors.add("node_name cannot be empty", "node_name")
    elif not options.node_name.isprintable():
        errors.add(f"node_name {options.node_name!r} contains control characters, other agents would reject it", "node_name")
    elif len(f"{options.node_name}.{options.datacenter}".encode()) > _MAX_MEMBER_NAME_BYTES:
        errors.add(f"node_name and datacenter have more than {_MAX_MEMBER_NAME_BYTES - 1} bytes together", "node_name")
    for problem in validate_metadata(options.node_meta):
        errors.add(f"node_meta invalid: {problem}", "node_meta")
    if not options.dev_mode:
        _validate_data_dir(options.data_dir, errors)


def _validate_data_dir(path: str, errors: ErrorCollector) -> None:
    """Reject a path that is not a directory. It may be missing."""
    if not path:
        errors.add("data_dir cannot be empty", "data_dir")
        return
    try:
        if not stat.S_ISDIR(Path(path).stat().st_mode):
            errors.add(f'data_dir "{path}" is not a directory', "data_dir")
    except FileNotFoundError:
        return
    except (OSError, ValueError) as error:
        reason = error.strerror.lower() if isinstance(error, OSError) and error.strerror else error
        errors.add(f"Error getting info on data_dir: stat {path}: {reason}", "data_dir")


# --- Modes ----------------------------------------------------------------------------------------------------------


def _validate_modes(options: Options, settings: Settings, errors: ErrorCollector) -> None:
    set_expect = _get_setting(settings, "bootstrap_expect", 0)
    expect = set_expect if isinstance(set_expect, int) else 0
    bootstrap = _get_setting(settings, "bootstrap", False) is True
    if bootstrap and not options.server:
        errors.add("'bootstrap = true' requires 'server = true'", "bootstrap")
    if expect > 0 and not options.server:
        errors.add("'bootstrap_expect > 0' requires 'server = true'", "bootstrap_expect")
    if expect > 1 and options.dev_mode:
        errors.add("'bootstrap_expect > 0' not allowed in dev mode", "bootstrap_expect")
    if expect > 1 and bootstrap:
        errors.add("'bootstrap_expect > 0' and 'bootstrap = true' are mutually exclusive", "bootstrap_expect")
    if options.advertise_reconnect_timeout and options.server:
        errors.add("advertise_reconnect_timeout can only be used on a client", "advertise_reconnect_timeout")
    if options.read_replica and not options.server:
        errors.add("'read_replica = true' requires 'server = true'", "read_replica")
    if options.read_replica and (options.bootstrap or options.dev_mode):
        errors.add(
            "'read_replica = true' is not allowed with 'bootstrap = true', 'bootstrap_expect = 1' or in dev mode: "
            "a read replica cannot elect itself. Join it to the other servers with retry_join",
            "read_replica",
        )
    if _get_setting(settings, "segment", ""):
        errors.add("Network segments are not supported in this version of Consul", "segment")
    if options.server and _get_setting(settings, "auto_encrypt.tls", False):
        errors.add("auto_encrypt.tls can only be used on a client.", "auto_encrypt.tls")
    if not options.server and _get_setting(settings, "auto_encrypt.allow_tls", False):
        errors.add("auto_encrypt.allow_tls can only be used on a server.", "auto_encrypt.allow_tls")


def _get_setting(settings: Settings, key: str, default: object) -> object:
    return settings[key].value if key in settings else default


# --- Single values --------------------------------------------------------------------------------------------------


def _validate_numbers(settings: Settings, errors: ErrorCollector) -> None:
    for key, setting in settings.items():
        value = setting.value
        if not isinstance(value, int | float):
            continue
        if key in _POSITIVE and value <= 0:
            errors.add(f"{key} cannot be {_format_value(key, value)}. Must be greater than zero", key)
        elif value < 0 and (key in _NOT_NEGATIVE or known_keys()[key].value_type is ValueType.DURATION):
            errors.add(f"{key} cannot be {_format_value(key, value)}. Must be greater than or equal to zero", key)
    multiplier = _get_setting(settings, "performance.raft_multiplier", 1)
    if isinstance(multiplier, int) and not 1 <= multiplier <= _MAX_RAFT_MULTIPLIER:
        errors.add(
            f"performance.raft_multiplier cannot be {multiplier}. Must be between 1 and {_MAX_RAFT_MULTIPLIER}",
            "performance.raft_multiplier",
        )
    backup_interval = _get_setting(settings, "backup.interval", 1.0)
    if isinstance(backup_interval, float) and 0 <= backup_interval < 1:
        errors.add("backup.interval cannot be less than 1s. To disable backups, remove backup.directory", "backup.interval")
    output_size = _get_setting(settings, "check_output_max_size", 1)
    if isinstance(output_size, int) and output_size < 1:
        errors.add(
            "check_output_max_size must be positive, to discard check output use the discard_check_output flag",
            "check_output_max_size",
        )


def _format_value(key: str, value: float) -> str:
    return f"{value:g}s" if known_keys()[key].value_type is ValueType.DURATION else str(value)


def _validate_syslog(options: Options, errors: ErrorCollector) -> None:
    facility = options.syslog_facility
    if options.enable_syslog and facility and facility.lower() not in SysLogHandler.facility_names:
        text = f"invalid syslog_facility {facility}, expected a name such as LOCAL0 or DAEMON"
        errors.add(text, "syslog_facility")


def _validate_log_levels(options: Options, errors: ErrorCollector) -> None:
    levels = [("log_level", options.log_level), *(("log_sublevels", level) for level in options.log_sublevels.values())]
    for key, level in levels:
        if level.upper() not in _LOG_LEVELS:
            errors.add(f"Invalid log level: {level}. Valid log levels are: [{' '.join(_LOG_LEVELS)}]", key)


def _validate_enumerations(options: Options, errors: ErrorCollector) -> None:
    if options.dns_config.recursor_strategy not in _RECURSOR_STRATEGIES:
        errors.add(
            f"dns_config.recursor_strategy must be one of the following values: {', '.join(_RECURSOR_STRATEGIES)}",
            "dns_config.recursor_strategy",
        )
    for key in ("udp_size_limit", "udp_size_limit_private"):
        size = getattr(options.dns_config, key)
        if not _MIN_UDP_SIZE <= size <= _MAX_UDP_SIZE:
            allowed = f"between {_MIN_UDP_SIZE} and {_MAX_UDP_SIZE}"
            errors.add(f"dns_config.{key} cannot be {size}. Must be {allowed}", f"dns_config.{key}")
    mode = options.unix_sockets.mode
    if mode and not re.fullmatch("0*[0-7]{1,4}", mode):
        errors.add(f"unix_sockets.mode: invalid mode specified: {mode}; expected octal digits such as 770", "unix_sockets.mode")
    words = (*_DNS_LABELS, options.datacenter)
    if options.alt_domain and options.alt_domain.partition(".")[0] in words:
        errors.add(f"alt_domain cannot start with {{{','.join(words)}}}", "alt_domain")
    for key, domain in (("domain", options.domain), ("alt_domain", options.alt_domain)):
        try:
            parse_name(domain)
        except ValueError as error:
            errors.add(f"{key}: {error}, expected labels of 1 to {MAX_LABEL_BYTES} bytes, separated by dots", key)
    for cidr in options.http_config.allow_write_http_from:
        if not _is_network(cidr):
            errors.add(f"allow_write_http_from: invalid cidr: {cidr}", "http_config.allow_write_http_from")
    for key in ("serf_lan_allowed_cidrs", "serf_wan_allowed_cidrs", "external_checks_allow_local"):
        for cidr in getattr(options, key):
            if not _is_network(cidr):
                errors.add(f"{key}: invalid cidr: {cidr}", key)
    for origin in options.http_config.allowed_origins:
        if not re.fullmatch(r"\*|https?://[^/?#@\s]+", origin):
            errors.add(
                f"allowed_origins: invalid origin: {origin}; expected a scheme and a host, such as https://ui.example.com, or *",
                "http_config.allowed_origins",
            )


def _validate_acl(acl: Acl, settings: Settings, errors: ErrorCollector) -> None:
    if acl.default_policy == "deny" and "acl.enabled" not in settings:
        text = (
            'acl.default_policy = "deny" protects nothing without acl.enabled, except for the mesh. Set acl.enabled to true. '
            'To deny only connections without an intention, set it to false, or use default_intention_policy = "deny" instead'
        )
        errors.add(text, "acl.default_policy")
    if acl.tokens.master and "acl.enabled" not in settings:
        text = "acl.tokens.initial_management protects nothing without acl.enabled. Set acl.enabled to true, or to false to run"
        errors.add(f"{text} without ACLs", "acl.tokens.master")
    if acl.default_policy not in _ACL_POLICIES:
        errors.add(f"Unsupported default ACL policy: {acl.default_policy}; expected allow or deny", "acl.default_policy")
    if acl.down_policy not in _ACL_DOWN_POLICIES:
        expected = ", ".join(_ACL_DOWN_POLICIES)
        errors.add(f"Unsupported down ACL policy: {acl.down_policy}; expected one of {expected}", "acl.down_policy")
    if acl.mode not in _ACL_MODES:
        errors.add(f"acl.mode cannot be {acl.mode}. Must be enforce or report", "acl.mode")


def _validate_names_of_certificate(auto_encrypt: AutoEncrypt, errors: ErrorCollector) -> None:
    for address in auto_encrypt.ip_san:
        if not is_ip(address) or address.startswith("["):
            errors.add(f"auto_encrypt.ip_san: {address} is not an IP address", "auto_encrypt.ip_san")
    for name in auto_encrypt.dns_san:
        if not name or not name.isascii():
            errors.add(f"auto_encrypt.dns_san: {name!r} is not a DNS name", "auto_encrypt.dns_san")


def _validate_limits(limits: Limits, errors: ErrorCollector) -> None:
    if limits.request_limits.mode not in _LIMIT_MODES:
        expected = ", ".join(_LIMIT_MODES)
        text = f"limits.request_limits.mode cannot be {limits.request_limits.mode}. Must be one of {expected}"
        errors.add(text, "limits.request_limits.mode")
    for key, rate in (
        ("limits.request_limits.read_rate", limits.request_limits.read_rate),
        ("limits.request_limits.write_rate", limits.request_limits.write_rate),
        ("limits.client_request_rate", limits.client_request_rate),
        ("limits.rpc_rate", limits.rpc_rate),
    ):
        if rate == 0:
            errors.add(f"{key} cannot be 0, which would reject all requests. Use -1 for no limit", key)
    try:
        if limits.max_memory and parse_size(limits.max_memory) < parse_size(_MIN_MEMORY):
            raise ValueError(f'expected at least "{_MIN_MEMORY}", because an empty server needs most of that')
    except ValueError as error:
        errors.add(f'limits.max_memory cannot be "{limits.max_memory}": {error}', "limits.max_memory")


def _is_network(text: str) -> bool:
    try:
        ipaddress.ip_network(text, strict=False)
    except ValueError:
        return False
    return "/" in text


def _validate_ui(options: Options, errors: ErrorCollector) -> None:
    path = options.ui_content_path
    if not _UI_PATH.fullmatch(path):
        errors.add(f"ui-content-path can only contain alphanumeric, -, _, or /. received: {path}", "ui_content_path")
    elif _UI_VERSION.fullmatch(path):
        errors.add(f"ui-content-path cannot have 'v[0-9]'. received: {path}", "ui_content_path")
    for name, template in options.ui_config.dashboard_url_templates.items():
        if not template.lower().startswith(("http://", "https://")):
            key = "ui_config.dashboard_url_templates"
            errors.add(f"{key}.{name} is not a web address; expected one that starts with http:// or https://", key)
    if options.ui and options.ui_dir and not options.dev_mode:
        errors.add(
            "Both the ui and ui-dir flags were specified, please provide only one.\n"
            "If trying to use your own web UI resources, use the ui-dir flag.\n"
            "The web UI is included in the binary so use ui to enable it",
            "ui_dir",
            "ui",
        )


def _validate_gossip_key(text: str, errors: ErrorCollector) -> None:
    if not text:
        return
    try:
        size = len(base64_text.decode(text))
    except base64_text.InvalidBase64 as error:
        errors.add(f"encrypt has invalid key: {error}", "encrypt")
        return
    if size not in _GOSSIP_KEY_BYTES:
        errors.add(f"encrypt has invalid key: key size must be 16, 24 or 32 bytes, not {size}", "encrypt")


# --- Addresses and ports --------------------------------------------------------------------------------------------


def _validate_addresses(options: Options, errors: ErrorCollector) -> None:
    if is_unspecified(options.advertise_addr):
        errors.add("Advertise address cannot be 0.0.0.0, :: or [::]", "advertise_addr")
    elif is_unspecified(options.advertise_addr_wan):
        errors.add("Advertise WAN address cannot be 0.0.0.0, :: or [::]", "advertise_addr_wan")
    for recursor in options.recursors:
        if is_unspecified(recursor):
            errors.add("DNS recursor address cannot be 0.0.0.0, :: or [::]", "recursors")
        elif problem := _find_recursor_problem(recursor):
            errors.add(problem, "recursors")


def _find_recursor_problem(text: str) -> str:
    """Return why `text` is not the address of a recursor, or an empty string."""
    if text.startswith(UNIX_PREFIX):
        return f"DNS Recursors cannot be unix sockets: {text}"
    try:
        host, port = split_host_port(text, 53)
    except ValueError:
        return f"Invalid recursor address: {text} has no valid port"
    if not (is_ip(host) or _HOST_NAME.fullmatch(host)):
        return f"Invalid recursor address: {text} is not an IP address or a host name, with an optional :port"
    return "" if port else f"Invalid recursor address: {text} has no valid port"


def _validate_ports(options: Options, errors: ErrorCollector) -> None:
    ports = options.ports
    if ports.sidecar_max_port < ports.sidecar_min_port:
        errors.add(
            "sidecar_min_port must be less than sidecar_max_port. To disable, set both to zero.",
            "ports.sidecar_min_port",
            "ports.sidecar_max_port",
        )
    for name in ("server", "serf_lan") if options.server else ("serf_lan",):
        if getattr(ports, name) <= 0:
            errors.add(f"ports.{name} cannot be disabled", f"ports.{name}")
    taken: dict[str, str] = {}
    for label, address, keys in _list_listeners(options):
        if address in taken:
            errors.add(f"{label} address {address} already configured for {taken[address]}", *keys)
        taken.setdefault(address, label)


def _list_listeners(options: Options) -> Iterator[tuple[str, str, tuple[str, ...]]]:
    """Yield the label, the address and the related keys of each listener."""
    ports = options.ports
    addresses = options.addresses
    for label in ("DNS", "HTTP", "HTTPS", "gRPC", "gRPC-TLS", "SQL"):
        name = label.lower().replace("-", "_")
        port = getattr(ports, name)
        for address in getattr(addresses, name) if port > 0 else ():
            location = address.removeprefix(UNIX_PREFIX) if address.startswith(UNIX_PREFIX) else join_host_port(address, port)
            yield label, location, (f"ports.{name}", f"addresses.{name}", "client_addr")
    yield "RPC Advertise", join_host_port(options.advertise_addr, ports.server), ("ports.server",)
    yield "Serf Advertise LAN", join_host_port(options.advertise_addr, ports.serf_lan), ("ports.serf_lan",)
    if ports.serf_wan > 0:
        yield "Serf Advertise WAN", join_host_port(options.advertise_addr_wan, ports.serf_wan), ("ports.serf_wan",)


# --- Definitions ----------------------------------------------------------------------------------------------------


def _validate_weights(options: Options, errors: ErrorCollector) -> None:
    for index, service in enumerate(options.services):
        weights = service.get("Weights")
        if not isinstance(weights, dict):
            continue
        problem = validate_weights(Weights(passing=weights.get("Passing", 1), warning=weights.get("Warning", 1)))
        if problem:
            errors.add_for_item(
                f"Invalid weight definition for service {service.get('Name', '')}: {problem}", f"services[{index}]"
            )
