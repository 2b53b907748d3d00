"""Warnings about keys for TLS and access control that have no effect because of other settings."""

from collections.abc import Callable, Iterator, Mapping
from typing import Final

from .decode import Settings
from .options import Options, TlsInterface

_TLS_CONFLICTS: Final[Mapping[str, tuple[Callable[[TlsInterface], bool], str]]] = {
    "ca_path": (lambda tls: bool(tls.ca_file), "together with ca_file. Put all CAs into one of them"),
    "key_file": (lambda tls: not tls.cert_file, "without cert_file. Set both"),
    "tls_cipher_suites": (lambda tls: tls.tls_min_version == "tls13", "with TLS 1.3, whose suites are fixed. Remove the key"),
    "tls_min_version": (
        lambda tls: tls.tls_min_version in ("tls10", "tls11"),
        "below TLS 1.2, because older versions are always rejected. Update the peers that need them, and remove the key",
    ),
}
"""For each TLS setting, a test of whether the setting has no effect on an interface, and the reason for the warning."""

_SWITCHES: Final = {
    "acl.enabled": ("acl.mode", "acl.enable_key_list_policy", "acl.initial_tokens."),
    "auto_encrypt.tls": ("auto_encrypt.dns_san", "auto_encrypt.ip_san"),
    "enable_external_checks": ("external_checks_allow_local",),
}
"""Map from each boolean key that is false by default to the keys that have no effect unless it is true.

If the operator has explicitly set the boolean key to false, there is no warning, because that choice is deliberate.
"""


def find_security_warnings(options: Options, settings: Settings) -> Iterator[str]:
    """Yield a warning for each key of TLS or access control that is set but has no effect."""
    for key, reason in (*_check_tls(options, settings), *_check_switches(settings), *_check_cache_times(options, settings)):
        if setting := settings.get(key):
            yield f"{setting.alias or key} has no effect {reason} ({setting.location})"


def _check_tls(options: Options, settings: Settings) -> Iterator[tuple[str, str]]:
    tls = options.tls
    interfaces: dict[str, TlsInterface] = {name: getattr(tls, name) for name in tls.__struct_fields__}
    for name, (is_ignored, reason) in _TLS_CONFLICTS.items():
        without_own_key = [interface for path, interface in interfaces.items() if f"tls.{path}.{name}" not in settings]
        using_general_key = [interface for interface in without_own_key if getattr(interface, name)]
        if using_general_key and all(map(is_ignored, using_general_key)):
            yield name, reason
        for path, interface in interfaces.items():
            if getattr(interface, name) and is_ignored(interface):
                yield f"tls.{path}.{name}", reason
    # Consul has let these keys override verify_incoming since 1.12. To follow it would open ports that are protected today.
    for key, path in (("verify_incoming_rpc", "internal_rpc"), ("verify_incoming_https", "https")):
        if options.verify_incoming and interfaces[path].verify_incoming and not getattr(options, key):
            yield key, f"together with verify_incoming = true. To accept all callers, set tls.{path}.verify_incoming = false"
    if tls.https.verify_incoming and options.ports.https <= 0 < options.ports.http:
        reason = "without ports.https, and the HTTP port accepts all callers. Set ports.https, and ports.http = -1"
        yield "verify_incoming_https" if options.verify_incoming_https else "tls.https.verify_incoming", reason
    if options.auto_encrypt.tls and tls.internal_rpc.cert_file:
        yield "auto_encrypt.tls", "together with cert_file: the agent requests no certificate. Remove one of them"
    if tls.grpc.use_auto_cert and not (options.auto_encrypt.tls or tls.grpc.cert_file):
        yield "tls.grpc.use_auto_cert", "without auto_encrypt.tls. Set that on a client agent, or set tls.grpc.cert_file"


def _check_switches(settings: Settings) -> Iterator[tuple[str, str]]:
    for switch, needing in _SWITCHES.items():
        if switch not in settings:
            keys = (key for key, setting in settings.items() if key.startswith(needing) and setting.value)
            yield from ((key, f"without {switch} = true") for key in keys)


def _check_cache_times(options: Options, settings: Settings) -> Iterator[tuple[str, str]]:
    times = {f"acl.{name}": getattr(options.acl, name) for name in ("token_ttl", "policy_ttl", "role_ttl")}
    shortest = min(times, key=times.__getitem__)
    for key, seconds in times.items():
        if seconds > times[shortest] and shortest not in settings:
            yield key, f"above the default of {shortest}, {times[shortest]:g}s. Set all of {', '.join(times)}"
