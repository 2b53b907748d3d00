"""Translation of etcd's settings into those of a server that behaves the same. `peers.py` has those about other members."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from discovery.config.decode import Decoded
from discovery.config.merge import COMMAND_LINE
from discovery.config.tls import CIPHER_SUITE
from discovery.features.etcd.urls import uses_tls
from discovery.features.etcd.validation import RANGES
from discovery.syntax.duration import Duration
from discovery.syntax.go_text import parse_bool, parse_int

from .file import read_file
from .peers import translate_peers
from .table import SETTINGS, Kind
from .values import EtcdValue, Values, choose

_DEFAULTS: Final = {
    "server": True,
    "etcd.enabled": True,
    "etcd.election_timeout": 1.0,
    "etcd.auto_compaction_retention": "0",
    # etcd does not have these ports, and members do not need them. A snapshot from the HTTP port would avoid etcd's
    # authentication.
    "ports.http": -1,
    "ports.dns": -1,
    "ports.serf_wan": -1,
}
_UNITS_PER_SECOND: Final = {Kind.DURATION: 1e9, Kind.MILLISECONDS: 1e3, Kind.SECONDS: 1.0}
_ZERO_IS_DEFAULT: Final = (
    "auth-token-ttl", "bcrypt-cost", "max-request-bytes", "max-txn-ops", "snapshot-count", "watch-progress-notify-interval",
)  # fmt: skip
_NO_RESTRICTION: Final = ("false", "off", "*", "TLS1.3")
"""Values with which a rejected setting asks for nothing."""
_LOG_LEVELS: Final = {"debug": "debug", "info": "info", "warn": "warn"} | dict.fromkeys(("error", "panic", "fatal"), "error")
_CHECKPOINT_GATES: Final = ("LeaseCheckpoint", "LeaseCheckpointPersist")
_CLIENT_FILES: Final = ("cert-file", "key-file", "trusted-ca-file")


def translate(file: str, flags: Sequence[EtcdValue], *, dev: bool) -> Decoded:
    """Return our settings for etcd's `file`, or without one, for its flags and variables. Raises `ConfigError`."""
    values = Values(read_file(Path(file)), file) if file else Values(flags, COMMAND_LINE)
    _refuse_unsupported(values)
    name = values.read("name", "default")
    for key, value in (_DEFAULTS | {"node_name": name, "data_dir": f"{name}.etcd"}).items():
        values.set(key, value)
    _copy_values(values)
    _translate_client_urls(values)
    _translate_ciphers(values)
    _translate_token_type(values)
    _translate_log(values)
    _translate_gates(values)
    translate_peers(values, name, Path(values.read("data-dir", f"{name}.etcd")))
    decoded = values.finish()
    if file:
        decoded.warnings.extend(f"{flag.name} has no effect, because {file} has all settings ({flag.location})" for flag in flags)
    if dev:
        decoded.settings.pop("bootstrap_expect", None)
    return decoded


def _refuse_unsupported(values: Values) -> None:
    for name, setting in SETTINGS.items():
        if setting.refusal and any(part not in _NO_RESTRICTION for part in values.read_list(name)):
            raise values.refuse(name, f"is not supported: {setting.refusal}")


def _copy_values(values: Values) -> None:
    """Translate the settings for which we have a key with the same meaning."""
    for name, setting in SETTINGS.items():
        if not (setting.key and values.peek(name)):
            continue
        with values.reporting(name):
            value = _read_value(values, name, setting.kind)
        if not value and name in _ZERO_IS_DEFAULT:
            continue
        if isinstance(value, int) and (bounds := RANGES.get(setting.key.removeprefix("etcd."))):
            value = _limit(values, name, value, *bounds)
        if value is not None:
            values.set(setting.key, value, name)
    if values.peek("metrics") not in ("", "basic", "extensive"):
        values.warn("metrics", 'expected "basic" or "extensive", using "basic"')
        values.set("etcd.metrics", "basic")
    if values.peek("auto-compaction-mode") == "revision" and values.peek("auto-compaction-retention")[-1:].isalpha():
        values.ignore("the mode revision needs a number of revisions", "auto-compaction-retention")
        values.set("etcd.auto_compaction_retention", "0")


def _read_value(values: Values, name: str, kind: Kind) -> object:
    """Return a value in the type of our key. Durations are in seconds. Raises `ValueError`."""
    text = values.read(name)
    is_number = text.removeprefix("-").isdecimal()
    match kind:
        case Kind.TEXT:
            return text
        case Kind.LIST:
            return values.read_list(name)
        case Kind.BOOL:
            return parse_bool(text)
        case Kind.NUMBER:
            if not is_number:
                raise ValueError(f'expected a whole number, got "{text}"')
            return parse_int(text, 10)
        case _:
            return max(0.0, parse_int(text, 10) / _UNITS_PER_SECOND[kind] if is_number else Duration.parse(text).seconds)


def _limit(values: Values, name: str, number: int, least: int, most: int) -> int | None:
    """Return the number to use, or None for the default."""
    if least <= number <= most:
        return number
    # etcd uses its default cost too. The highest one would take days for each login.
    used = most if number > most and name != "bcrypt-cost" else None
    values.warn(name, f"expected a number from {least} to {most}, using {used or 'the default'}")
    return used


def _translate_client_urls(values: Values) -> None:
    urls = values.read_list("listen-client-urls", "http://localhost:2379")
    if gateway_urls := values.read_list("listen-client-http-urls"):
        values.warn("listen-client-http-urls", "these URLs and listen-client-urls all serve both gRPC and HTTP")
    values.set("etcd.listen_client_urls", urls + gateway_urls, "listen-client-urls")
    if any(uses_tls(url) for url in (*urls, *gateway_urls, *values.read_list("listen-metrics-urls"))):
        for name in _CLIENT_FILES:
            values.set(f"etcd.{name.replace('-', '_')}", values.read(name), name)
        values.set("etcd.client_cert_auth", values.read_bool("client-cert-auth"), "client-cert-auth")
    else:
        values.ignore("clients connect without TLS. Use https:// in listen-client-urls", *_CLIENT_FILES, "client-cert-auth")
    if values.peek("cors") not in ("", "*"):
        values.set("http_config.allowed_origins", values.read_list("cors"), "cors")
    else:
        values.ignore("web pages may call the gateway only if their origin is listed", "cors")


def _translate_ciphers(values: Values) -> None:
    with values.reporting("tls-min-version"):
        version = choose(values.read("tls-min-version", "TLS1.2"), {"TLS1.2": "tls12", "TLS1.3": "tls13"})
    suites = values.read_list("cipher-suites")
    usable = [suite for suite in suites if CIPHER_SUITE.fullmatch(suite)]
    if others := [suite for suite in suites if suite not in usable]:
        values.warn("cipher-suites", f"{', '.join(others)} cannot be selected for TLS 1.2")
    values.set("tls_cipher_suites", ",".join(usable), "cipher-suites")
    # An empty list would allow all suites of TLS 1.2.
    values.set("tls_min_version", "tls13" if suites and not usable else version, "tls-min-version")


def _translate_token_type(values: Values) -> None:
    kind, *parameters = values.read_list("auth-token") or ["simple"]
    with values.reporting("auth-token"):
        if not choose(kind, {"simple": False, "jwt": True}):
            return
        for parameter in parameters:
            if parameter.startswith("ttl="):
                values.set("etcd.auth_token_ttl", Duration.parse(parameter.removeprefix("ttl=")).seconds, "auth-token")
    values.warn(
        "auth-token",
        "the keys for JWT have no effect. Servers sign tokens with a key of the cluster, and ttl counts from the last use",
    )


def _translate_log(values: Values) -> None:
    with values.reporting("log-level"):
        values.set("log_level", choose(values.read("log-level", "info").lower(), _LOG_LEVELS), "log-level")
    with values.reporting("log-format"):
        values.set("log_json", choose(values.read("log-format", "console"), {"json": True, "console": False}), "log-format")
    outputs = [output for output in values.read_list("log-outputs") if output not in ("default", "stdout", "/dev/stdout")]
    if file := next((path for path in outputs if path not in ("stderr", "systemd/journal") and not path.startswith("/dev/")), ""):
        values.set("log_file", file, "log-outputs")
    if others := [output for output in outputs if output != file]:
        values.warn("log-outputs", f"{', '.join(others)} has no effect, the log goes to stdout")


def _translate_gates(values: Values) -> None:
    gates: dict[str, bool] = {}
    with values.reporting("feature-gates"):
        for entry in values.read_list("feature-gates"):
            gate, _, text = entry.partition("=")
            gates[gate.strip()] = parse_bool(text.strip())
    checkpoints = [gates.pop(gate, False) for gate in _CHECKPOINT_GATES]
    checkpoints += [values.read_bool("enable-lease-checkpoint"), values.read_bool("enable-lease-checkpoint-persist")]
    if any(checkpoints):
        values.set("etcd.enable_lease_checkpoint", True, "enable-lease-checkpoint")
    for gate in gates:
        values.warn("feature-gates", f"{gate} has no effect")
