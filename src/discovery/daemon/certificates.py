"""TLS contexts of the agent: for the server port, HTTPS, gRPC, SQL, features, outgoing connections and checks.

They have one owner, so that a reload reads and checks all files first, and then replaces either all contexts or none.
"""

import logging
import os
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from discovery.base.errors import DiscoveryError
from discovery.config.load import LoadedConfig
from discovery.config.options import FeatureTls, Options, TlsInterface
from discovery.config.sources.read import FileVersions, read_file_versions
from discovery.config.sources.tree import ConfigError
from discovery.local.checks.tls import AgentTls
from discovery.local.checks.tls import TlsContexts as CheckContexts
from discovery.telemetry import fields
from discovery.tls_contexts import load_key_pair
from discovery.transport.tls import (
    InvalidTls,
    PortableTls,
    Tls,
    TlsContexts,
    TlsOptions,
    find_rejection,
    list_certificate_files,
    read_contexts,
)

_log = logging.getLogger(__name__)

REJECTION_ACTION: Final = (
    "Unless the other agents trust different CAs, put the issuing CA or its root in ca_file, and a valid certificate followed by "
    'its intermediate CAs in cert_file. See "Troubleshoot TLS errors" in docs/operations/tls.md.'
)
_OTHER_KEYS: Final = {"verify_incoming": ("verify_incoming_rpc",)}
"""Additional top-level configuration keys that can set a TLS option. The dict's key is the name of that option."""


class Contexts(msgspec.Struct, frozen=True):
    """TLS contexts created from one configuration."""

    rpc: TlsContexts
    https: TlsContexts
    grpc: TlsContexts
    features: dict[str, TlsContexts]
    sql: TlsContexts | None
    checks: CheckContexts
    files: FileVersions
    """Versions of the certificate files, recorded before the files were read, so that no later change is missed."""
    rejection: str = ""
    """Result of `describe_rejection`."""


class _Issued(msgspec.Struct, frozen=True):
    """Certificate from a server, with its key."""

    certificate: str
    key: str
    check_names: bool


class Certificates:
    """TLS contexts in use."""

    def __init__(self, contexts: Contexts) -> None:
        self.rpc = Tls(contexts.rpc)
        self._contexts = contexts
        self._issued: _Issued | None = None
        self._callbacks: list[Callable[[], None]] = []
        self._warn_of_rejection()

    def _warn_of_rejection(self) -> None:
        if problem := self._contexts.rejection:
            _log.warning("other agents may reject the certificate", extra=fields(problem=problem, action=REJECTION_ACTION))

    def on_change(self, callback: Callable[[], None]) -> None:
        """Call `callback` after each `replace` and `use_issued`."""
        self._callbacks.append(callback)

    def _notify(self) -> None:
        for callback in self._callbacks:
            callback()

    def replace(self, contexts: Contexts) -> None:
        """Use `contexts` for all later connections. Open connections stay open."""
        self._complete(contexts)
        self.rpc.replace(contexts.rpc)
        self._contexts = contexts
        self._warn_of_rejection()
        self._notify()

    def use_issued(self, certificate: str, key: str, *, check_names: bool) -> None:
        """Use a certificate that a server has issued to this client agent.

        With `check_names`, outgoing connections verify the host name in a server's certificate.
        """
        self._issued = _Issued(certificate, key, check_names)
        self._complete(self._contexts)
        self._notify()

    def trust(self, ca_certificates: str) -> None:
        """Make the server port also accept client agents whose certificates were signed by `ca_certificates`, given in PEM."""
        self.rpc.trust(ca_certificates)

    def _complete(self, contexts: Contexts) -> None:
        """Load the certificate from `auto_encrypt`, if there is one, into each context that has no certificate file."""
        rpc = contexts.rpc
        issued = self._issued
        if issued is None:
            return
        if rpc.outgoing is not None and not rpc.options.cert_file:
            load_key_pair(rpc.outgoing, issued.certificate, issued.key)
            rpc.outgoing.check_hostname = issued.check_names or rpc.options.verify_server_hostname
        for interface in (contexts.https, contexts.grpc):
            if interface.incoming is not None and interface.options.awaits_certificate:
                load_key_pair(interface.incoming, issued.certificate, issued.key)
        if contexts.checks.is_missing_certificate:
            for context in contexts.checks.create_all():
                load_key_pair(context, issued.certificate, issued.key)

    @property
    def files(self) -> FileVersions:
        """Versions of the certificate and key files from which the current contexts were created."""
        return self._contexts.files

    @property
    def without_files(self) -> str:
        """Certificates that come from `auto_encrypt` instead of from files, in PEM.

        On a client agent, this is the certificate that a server has issued, followed by its chain. On a server, these are the
        trusted root certificates, of which the active one is first.
        """
        return self._issued.certificate if self._issued is not None else self.rpc.trusted

    @property
    def rpc_certificate(self) -> bytes:
        """Certificate that this agent uses for RPC, followed by its chain, in PEM. Empty if it has none."""
        issued = self._issued.certificate.encode() if self._issued is not None else b""
        return self._contexts.rpc.files.get("cert_file") or issued

    def https(self) -> ssl.SSLContext | None:
        """Return the context for the next HTTPS connection, or None without a certificate."""
        return self._get_incoming(self._contexts.https)

    def grpc(self) -> ssl.SSLContext | None:
        """Return the context for the next gRPC connection with TLS, or None without a certificate."""
        return self._get_incoming(self._contexts.grpc)

    def get_feature_context(self, block: str) -> ssl.SSLContext | None:
        """Return the context for the next TLS connection to a feature (`Derived.tls`), or None without a certificate."""
        contexts = self._contexts.features.get(block)
        return contexts.incoming if contexts else None

    def sql(self) -> PortableTls | None:
        """Return the settings of the SQL port, or None if the configuration has no such port."""
        sql = self._contexts.sql
        issued = self._issued
        if sql is None:
            return None
        if issued is None or not sql.options.awaits_certificate:
            return PortableTls(sql.options, sql.files)
        return PortableTls(sql.options, sql.files, issued.certificate, issued.key)

    def _get_incoming(self, interface: TlsContexts) -> ssl.SSLContext | None:
        return None if interface.options.awaits_certificate and self._issued is None else interface.incoming

    def checks(self) -> CheckContexts:
        """Return the current TLS contexts for health checks. A reload replaces them, so call this before each run of a check."""
        return self._contexts.checks


def _list_interfaces(options: Options) -> dict[str, TlsOptions]:
    """Return the TLS settings of each interface, by the name of its block in the configuration."""
    found = {"tls.internal_rpc": rpc_options(options), "tls.https": https_options(options), "tls.grpc": grpc_options(options)}
    found |= {block: _feature_options(options, tls) for block, tls in options.derived.tls.items()}
    if options.ports.sql > 0:
        found["tls.sql"] = _listener_options(options, options.tls.sql, uses_issued=True)
    return found


def read_certificates(loaded: LoadedConfig) -> Contexts:
    """Read and check all certificates, keys and CAs of a configuration. Raises `ConfigError`."""
    interfaces = _list_interfaces(loaded.options)
    files = read_file_versions(_list_files(*interfaces.values()))
    contexts = {block: _read(each, block, loaded) for block, each in interfaces.items()}
    return Contexts(
        rpc=contexts["tls.internal_rpc"],
        https=contexts["tls.https"],
        grpc=contexts["tls.grpc"],
        features={block: contexts[block] for block in loaded.options.derived.tls},
        sql=contexts.get("tls.sql"),
        checks=_read_for_checks(loaded.options, loaded),
        files=files,
        rejection=describe_rejection(loaded.options),
    )


def describe_rejection(options: Options) -> str:
    """Return why agents with the same settings would reject this agent's RPC certificate, or an empty string.

    `validate`, `doctor` and a starting agent only warn, because the other agents may trust different CAs. A migration fails.
    """
    rpc = rpc_options(options)
    try:
        reason = find_rejection(rpc, is_server=options.server)
    except InvalidTls:
        # The callers report missing and unusable files separately.
        return ""
    return reason and f"Agents that trust {rpc.ca_file or rpc.ca_path} reject {rpc.cert_file}: {reason}."


def check_installed_certificates(loaded: LoadedConfig) -> list[str]:
    """Check the TLS settings and the files that this user can read, and return a text for each other file.

    Tools that set up a machine often validate the configuration before they copy the certificates. Raises `ConfigError`.
    """
    interfaces = _list_interfaces(loaded.options)
    absent = {path: reason for path in _list_files(*interfaces.values()) if (reason := _describe_absence(Path(path)))}
    for block, each in interfaces.items():
        _read(msgspec.structs.replace(each, absent_files=frozenset(absent)), block, loaded)
    if not absent:
        _read_for_checks(loaded.options, loaded)
    return [f"TLS configuration: {path} can't be used: {reason}" for path, reason in absent.items()]


def _describe_absence(path: Path) -> str:
    """Return why a file or the directory of `ca_path` has nothing to read, or an empty text."""
    try:
        if not path.is_dir():
            os.close(os.open(path, os.O_RDONLY | os.O_NONBLOCK))
        elif not any(path.iterdir()):
            return "the directory is empty"
    except (FileNotFoundError, PermissionError) as error:
        return str(error.strerror).lower()
    except OSError:
        # The files are read afterwards, which reports this error with its setting.
        return ""
    return ""


def _list_files(*interfaces: TlsOptions) -> list[str]:
    """Return the paths of all certificate and key files.

    A CA directory is listed in addition to its files, because a new file changes the directory's modification time.
    """
    paths: list[str] = []
    for options in interfaces:
        paths += [options.cert_file, options.key_file, options.ca_file, options.client_cert_file, options.client_key_file]
        if options.ca_path and not options.ca_file:
            paths += [options.ca_path, *map(str, sorted(Path(options.ca_path).rglob("*")))]
    return list(dict.fromkeys(filter(None, paths)))


def _read(options: TlsOptions, interface: str, loaded: LoadedConfig) -> TlsContexts:
    try:
        return read_contexts(options)
    except InvalidTls as error:
        own = "trusted_ca_file" if error.option == "ca_file" and interface in loaded.options.derived.tls else error.option
        keys = (f"{interface}.{own}", error.option, *_OTHER_KEYS.get(error.option, ()))
        raise ConfigError(f"{error}{loaded.describe_location(*keys)}") from None


def _read_for_checks(options: Options, loaded: LoadedConfig) -> CheckContexts:
    if not options.enable_agent_tls_for_checks:
        return CheckContexts()
    rpc = options.tls.internal_rpc
    if rpc.ca_file:
        ca_certificates = [Path(rpc.ca_file)]
    elif rpc.ca_path:
        ca_certificates = list_certificate_files(rpc.ca_path)
    else:
        ca_certificates = []
    contexts = CheckContexts(AgentTls(ca_files=tuple(map(str, ca_certificates)), cert_file=rpc.cert_file, key_file=rpc.key_file))
    try:
        contexts.create_all()
    except DiscoveryError as error:
        raise ConfigError(f"{error.text}{loaded.describe_location('enable_agent_tls_for_checks')}") from None
    return contexts


def rpc_options(options: Options) -> TlsOptions:
    """Return the TLS settings of the server port and of connections to servers."""
    rpc = options.tls.internal_rpc
    is_issued = options.auto_encrypt.tls and not rpc.cert_file
    return msgspec.structs.replace(
        _interface_options(options, rpc),
        # A client agent has no server port, but often the same settings as the servers.
        verify_incoming=rpc.verify_incoming and not is_issued,
        verify_outgoing=rpc.verify_outgoing or is_issued or options.derived.verifies_server_address,
        verify_server_address=options.derived.verifies_server_address,
        client_cert_file=options.derived.client_cert_file,
        client_key_file=options.derived.client_key_file,
        allowed_common_names=options.derived.allowed_common_names,
        allowed_hosts=options.derived.allowed_hosts,
        issues_certificates=options.auto_encrypt.allow_tls and bool(rpc.cert_file),
        verify_server_hostname=rpc.verify_server_hostname,
        verify_raft_hostname=options.verify_raft_hostname,
        has_raft_peers=options.server and options.bootstrap_expect != 1,
    )


def https_options(options: Options) -> TlsOptions:
    """Return the TLS settings of HTTPS."""
    return _listener_options(options, options.tls.https, uses_issued=True)


def grpc_options(options: Options) -> TlsOptions:
    """Return the TLS settings of gRPC. Its clients require that the handshake selects HTTP/2."""
    grpc = options.tls.grpc
    return msgspec.structs.replace(_listener_options(options, grpc, uses_issued=grpc.use_auto_cert), alpn_protocols=("h2",))


def _feature_options(options: Options, tls: FeatureTls) -> TlsOptions:
    return TlsOptions(
        ca_file=tls.trusted_ca_file,
        cert_file=tls.cert_file,
        key_file=tls.key_file,
        verify_incoming=bool(tls.trusted_ca_file),
        min_version=options.tls_min_version,
        cipher_suites=_openssl_ciphers(options.tls_cipher_suites),
        alpn_protocols=tls.alpn_protocols,
    )


def _listener_options(options: Options, interface: TlsInterface, *, uses_issued: bool) -> TlsOptions:
    """Return the TLS settings of a listener for clients, such as HTTPS.

    If the listener has no certificate, every connection fails, whatever `verify_incoming` is.
    """
    is_issued = uses_issued and options.auto_encrypt.tls and not interface.cert_file
    return msgspec.structs.replace(
        _interface_options(options, interface),
        verify_incoming=interface.verify_incoming and (is_issued or bool(interface.cert_file)),
        awaits_certificate=is_issued,
    )


def _interface_options(options: Options, interface: TlsInterface) -> TlsOptions:
    return TlsOptions(
        ca_file=interface.ca_file,
        ca_path=interface.ca_path,
        cert_file=interface.cert_file,
        key_file=interface.key_file,
        min_version=interface.tls_min_version,
        cipher_suites=_openssl_ciphers(interface.tls_cipher_suites),
        datacenter=options.datacenter,
        domain=options.domain,
    )


def _openssl_ciphers(names: str) -> str:
    """Translate Go's cipher suite names, separated by commas, to OpenSSL's."""
    translated = []
    for name in filter(None, (part.strip() for part in names.split(","))):
        exchange, _, cipher = name.removeprefix("TLS_").partition("_WITH_")
        cipher = cipher.replace("AES_128", "AES128").replace("AES_256", "AES256").replace("_CBC_", "_")
        cipher = cipher.replace("CHACHA20_POLY1305_SHA256", "CHACHA20_POLY1305")
        translated.append("-".join(filter(None, ("" if exchange == "RSA" else exchange, cipher))).replace("_", "-"))
    return ":".join(translated)
