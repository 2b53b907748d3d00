"""TLS settings of each interface. Unset ones come from `tls.defaults`, whose keys have older names at the top level.

Source: Consul documentation (TLS configuration parameters, and their deprecated names).
"""

import re
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from .decode import Settings
from .error_collector import ErrorCollector
from .options import GrpcTls, InternalRpcTls, Options, Tls, TlsInterface

_VERSIONS: Final = ("tls10", "tls11", "tls12", "tls13")
_VERSION_ALIASES: Final = {f"TLSv1_{minor}": f"tls1{minor}" for minor in range(4)} | {"TLS_AUTO": "tls12"}
CIPHER_SUITE: Final = re.compile(
    r"TLS_(RSA|ECDHE_RSA|ECDHE_ECDSA)_WITH_(AES_(128|256)_(CBC_SHA|CBC_SHA256|GCM_SHA256|GCM_SHA384)|CHACHA20_POLY1305(_SHA256)?)"
)
_INHERITED: Final = ("cert_file", "key_file", "tls_min_version", "tls_cipher_suites")
_CA_SETTINGS: Final = ("ca_file", "ca_path")


def complete_tls(options: Options, settings: Settings) -> Options:
    """Return `options` with the unset TLS settings of each interface filled in from the defaults."""
    version = options.tls_min_version
    defaults = msgspec.structs.replace(options, tls_min_version=_VERSION_ALIASES.get(version, version))
    rpc = options.tls.internal_rpc
    https = options.tls.https
    verify_name = _get_flag(settings, "tls.internal_rpc.verify_server_hostname", defaults.verify_server_hostname)
    verify_outgoing = _get_flag(settings, "tls.internal_rpc.verify_outgoing", defaults.verify_outgoing)
    rpc = InternalRpcTls(
        **_complete_interface(rpc, defaults, settings, "tls.internal_rpc", verify_incoming=defaults.verify_incoming_rpc),
        verify_outgoing=verify_outgoing or verify_name,
        verify_server_hostname=verify_name,
    )
    https = TlsInterface(
        **_complete_interface(https, defaults, settings, "tls.https", verify_incoming=defaults.verify_incoming_https)
    )
    sql = TlsInterface(**_complete_interface(options.tls.sql, defaults, settings, "tls.sql", verify_incoming=False))
    tls = Tls(internal_rpc=rpc, https=https, grpc=_complete_grpc(defaults, settings), sql=sql)
    return msgspec.structs.replace(defaults, tls=tls)


def _complete_grpc(defaults: Options, settings: Settings) -> GrpcTls:
    """Return the TLS settings of gRPC.

    They inherit `tls.defaults.verify_incoming`, but not the older top-level `verify_incoming`, because Envoy has no client
    certificate.
    """
    own = defaults.tls.grpc
    is_inherited = defaults.verify_incoming and bool(settings["verify_incoming"].alias)
    defaults = msgspec.structs.replace(defaults, verify_incoming=is_inherited)
    return GrpcTls(
        **_complete_interface(own, defaults, settings, "tls.grpc", verify_incoming=False), use_auto_cert=own.use_auto_cert
    )


def protect_grpc_port(options: Options, settings: Settings) -> Options:
    """Use `ports.grpc` as the TLS port of gRPC, if `ports.grpc_tls` is not configured and the settings ask for TLS.

    This supports files from before Consul 1.14, which have no `ports.grpc_tls`. There, `ports.grpc` uses TLS if `tls.grpc` has
    settings or HTTPS is enabled.
    """
    ports = options.ports
    addresses = options.addresses
    grpc = options.tls.grpc
    has_own_settings = any(key.startswith("tls.grpc.") and setting.value for key, setting in settings.items())
    wants_tls = has_own_settings or grpc.verify_incoming or (ports.https > 0 and bool(grpc.cert_file))
    if ports.grpc <= 0 or "ports.grpc_tls" in settings or not wants_tls:
        return options
    return msgspec.structs.replace(
        options,
        ports=msgspec.structs.replace(ports, grpc=-1, grpc_tls=ports.grpc),
        addresses=msgspec.structs.replace(addresses, grpc_tls=addresses.grpc),
    )


def _complete_interface(
    own: TlsInterface, defaults: Options, settings: Settings, path: str, *, verify_incoming: bool
) -> dict[str, Any]:
    """Return the TLS fields of one interface, with unset fields taken from `defaults`.

    `verify_incoming` is the value of the older key for only this interface, such as `verify_incoming_https`.
    """
    found = {name: getattr(own if f"{path}.{name}" in settings else defaults, name) for name in _INHERITED}
    found["tls_min_version"] = _VERSION_ALIASES.get(found["tls_min_version"], found["tls_min_version"])
    # Both keys are inherited together, because an interface with its own CAs must not trust the default ones.
    has_ca_settings = any(f"{path}.{name}" in settings for name in _CA_SETTINGS)
    found |= {name: getattr(own if has_ca_settings else defaults, name) for name in _CA_SETTINGS}
    found["verify_incoming"] = _get_flag(settings, f"{path}.verify_incoming", defaults.verify_incoming or verify_incoming)
    return found


def _get_flag(settings: Settings, key: str, default: bool) -> bool:
    return settings[key].value is True if key in settings else default


def validate_tls(options: Options, errors: ErrorCollector) -> None:
    """Add an error for each unsupported TLS version and cipher suite, with Consul's text."""
    for path, version, suites in _list_values(options):
        if version not in _VERSIONS:
            known = ", ".join(_VERSIONS)
            text = f"TLSMinVersion: value {version} not supported, please specify one of [{known}]"
            errors.add(text, f"{path}tls_min_version", "tls_min_version")
        for suite in filter(None, (part.strip() for part in suites.split(","))):
            if not CIPHER_SUITE.fullmatch(suite):
                text = f'tls_cipher_suites: invalid tls cipher suites: unsupported cipher "{suite}"'
                errors.add(text, f"{path}tls_cipher_suites", "tls_cipher_suites")


def _list_values(options: Options) -> Iterator[tuple[str, str, str]]:
    yield "", options.tls_min_version, options.tls_cipher_suites
    for name in ("internal_rpc", "https", "grpc", "sql"):
        interface: TlsInterface = getattr(options.tls, name)
        yield f"tls.{name}.", interface.tls_min_version, interface.tls_cipher_suites
