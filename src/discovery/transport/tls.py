"""TLS contexts of an interface of the agent, created from the configured files and flags.

- `verify_outgoing`: use TLS for connections to servers, and verify their certificate chain.
- `verify_server_hostname`: also require the name `server.<datacenter>.<domain>` in the certificate of a server.
- `verify_incoming`: require TLS and a valid certificate from all clients.

`verify_raft_hostname` is our own option. With `verify_incoming`, Raft connections need a certificate with the name
`server.<datacenter>.<domain>`, because a client's certificate must not be enough to write into the log. If the option is false,
servers may have old certificates without this name, unless `verify_server_hostname` requires it.

Only the CA of `ca_file` or `ca_path` can name a server. Those that `Tls.trust` adds can be replaced over the API, so their
certificates are only those of client agents, whatever names they contain. Outgoing connections never trust them.

A wildcard such as `*.dc1.consul` names a server only if this server's own certificate has it too. Otherwise it is more likely
the certificate of client agents.

Source: Consul documentation, agent encryption with TLS.
"""

import re
import ssl
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

import msgspec
lazy from cryptography import x509

from discovery.base.bounded_map import BoundedMap
from discovery.base.identifiers import get_host
from discovery.syntax.pem import load_certificate
from discovery.tasks import runtime
from discovery.tls_contexts import create_context, list_ca_files, load_cas, load_key_pair, provide_file

from .tls_handshake import (
    AlertingContext,
    CaCertificate,
    TlsFailure,
    describe_tls_error,
    is_from_added_ca,
    list_ca_certificates,
)

_VERSIONS: Final = {
    "tls10": ssl.TLSVersion.TLSv1,
    "tls11": ssl.TLSVersion.TLSv1_1,
    "tls12": ssl.TLSVersion.TLSv1_2,
    "tls13": ssl.TLSVersion.TLSv1_3,
}

_MESH_IDENTITY: Final = re.compile(r"spiffe://[^/]+\.consul/", re.IGNORECASE)
_FAILURE_SECONDS: Final = 300.0
"""Time for which a failed handshake is reported. An agent tries again much sooner."""
_MAX_FAILED_HOSTS: Final = 32
_HANDSHAKE_ROUNDS: Final = 3
"""Maximum number of turns that each side needs to complete a handshake."""


class TlsOptions(msgspec.Struct, frozen=True, kw_only=True):
    """TLS settings from the configuration. Empty text means not set. `cipher_suites` uses OpenSSL's names."""

    ca_file: str = ""
    ca_path: str = ""
    cert_file: str = ""
    key_file: str = ""
    client_cert_file: str = ""
    client_key_file: str = ""
    """Certificate and key for outgoing connections. If they are empty, `cert_file` and `key_file` are used."""
    allowed_common_names: tuple[str, ...] = ()
    allowed_hosts: tuple[str, ...] = ()
    """Common names and host names that a peer's certificate may have, on incoming and outgoing connections.

    The certificate must match one name from each list that is not empty.
    """
    verify_incoming: bool = False
    verify_outgoing: bool = False
    verify_server_hostname: bool = False
    verify_raft_hostname: bool = True
    verify_server_address: bool = False
    """Whether the certificate of a server must contain its IP address. `verify_server_hostname` takes precedence."""
    has_raft_peers: bool = False
    """Whether other servers check the certificate of this agent for Raft connections."""
    min_version: str = "tls12"
    cipher_suites: str = ""
    alpn_protocols: tuple[str, ...] = ()
    datacenter: str = "dc1"
    domain: str = "consul"
    issues_certificates: bool = False
    """Whether clients without a certificate may connect to request one (`auto_encrypt.allow_tls`)."""
    awaits_certificate: bool = False
    """Whether this agent gets its certificate from a server (`auto_encrypt.tls`), instead of reading it from files."""
    absent_files: frozenset[str] = frozenset()
    """Paths that are not read, because they are installed later. The contexts then only serve to check the other settings."""


class InvalidTls(ValueError):
    """Contradictory TLS options, or an unusable file. `option` is the field of `TlsOptions` that is wrong."""

    def __init__(self, option: str, text: str) -> None:
        super().__init__(f"TLS configuration: {text}")
        self.option = option


class TlsContexts(msgspec.Struct, frozen=True):
    """TLS contexts of one interface, created from `options`. Without a certificate, `incoming` is None."""

    options: TlsOptions
    incoming: AlertingContext | None
    outgoing: ssl.SSLContext | None
    incoming_uncertified: ssl.SSLContext | None = None
    """TLS context for clients that request their first certificate. It does not require a client certificate."""
    files: dict[str, bytes] = {}
    """Content of the files when the contexts were created, by the name of the field in `options`.

    The certificates from `ca_path` are stored under `ca_file`.
    """


class PortableTls(msgspec.Struct, frozen=True):
    """TLS settings for a child process. `certificate` and `key` are from `auto_encrypt`, in PEM, or empty.

    `files` has the contents of the files as the agent read them. The child does not read the files itself, because they may have
    become unusable since then.
    """

    options: TlsOptions
    files: dict[str, bytes] = {}
    certificate: str = ""
    key: str = ""

    def create_contexts(self) -> TlsContexts:
        """Create the same TLS contexts as the agent has, from the contents in `files`. Raises `InvalidTls`."""
        with ExitStack() as stack:
            paths = {option: stack.enter_context(provide_file(content)) for option, content in self.files.items()}
            contexts = read_contexts(msgspec.structs.replace(self.options, **paths))
        return msgspec.structs.replace(contexts, options=self.options)

    def create_context(self) -> ssl.SSLContext | None:
        """Return the context for incoming connections, or None without a certificate. Raises `InvalidTls`."""
        context = self.create_contexts().incoming
        if context is None or not self.options.awaits_certificate:
            return context
        if not self.certificate:
            return None
        load_key_pair(context, self.certificate, self.key)
        return context


def read_contexts(options: TlsOptions) -> TlsContexts:
    """Create the TLS contexts. Check all files in `options`, including those that are not used yet. Raises `InvalidTls`."""
    if options.verify_incoming and not (options.cert_file or options.awaits_certificate):
        raise InvalidTls("verify_incoming", "verify_incoming is set without cert_file and key_file, set both")
    if not _uses_tls(options):
        # OpenSSL takes several milliseconds to create its first context.
        return TlsContexts(options, None, None)
    files = _read_files(options)
    incoming = _create_context(options, is_server=True)
    outgoing = None
    if options.alpn_protocols:
        incoming.set_alpn_protocols(options.alpn_protocols)
    if options.verify_incoming:
        incoming.verify_mode = ssl.CERT_REQUIRED
    has_certificate = options.cert_file and options.cert_file not in options.absent_files
    if options.issues_certificates and has_certificate:
        incoming.intermediates = _read_intermediates(options)
    if options.verify_outgoing or options.verify_server_hostname:
        outgoing = _create_outgoing_context(options)
        outgoing.check_hostname = options.verify_server_hostname or options.verify_server_address
    if has_certificate:
        _check_own_name(options, files.get("cert_file", b""))
    return TlsContexts(
        options,
        incoming if options.cert_file or options.awaits_certificate else None,
        outgoing,
        _create_context(options, is_server=True) if options.issues_certificates else None,
        files,
    )


def _read_files(options: TlsOptions) -> dict[str, bytes]:
    """Return the contents of the certificate and key files, by option name.

    OpenSSL reads the files separately. If a file changes in between, the agent notices that and reads all files again.
    """
    names = ("ca_file", "cert_file", "key_file", "client_cert_file", "client_key_file")
    paths = {option: [Path(path)] for option in names if (path := getattr(options, option))}
    if options.ca_path and not options.ca_file and options.ca_path not in options.absent_files:
        paths["ca_file"] = list_certificate_files(options.ca_path)
    files = {}
    for option, parts in paths.items():
        # OpenSSL reports the same error, with the setting.
        with suppress(OSError):
            files[option] = b"\n".join(part.read_bytes() for part in parts)
    return files


def _uses_tls(options: TlsOptions) -> bool:
    """Return whether a TLS context must be created, either to use it or to check that the options are valid."""
    files = options.ca_file or options.ca_path or options.cert_file or options.key_file
    needs_context = options.verify_outgoing or options.verify_server_hostname or options.awaits_certificate
    return bool(files or needs_context or options.cipher_suites or options.min_version not in _VERSIONS)


class Tls:
    """Current TLS contexts of the server port. After `replace`, new connections use the new contexts."""

    def __init__(self, source: TlsOptions | TlsContexts) -> None:
        """Raise `InvalidTls` if the options contradict each other or a file cannot be used."""
        self.trusted = ""
        """CAs in PEM that are trusted for incoming connections, in addition to those in the files."""
        self.replace(source if isinstance(source, TlsContexts) else read_contexts(source))
        self._failures: BoundedMap[str, tuple[float, TlsFailure]] = BoundedMap(_MAX_FAILED_HOSTS)

    def record_handshake(self, host: str, failure: TlsFailure | None) -> None:
        """Record why the latest incoming handshake from an IP address has failed. Pass None if it has succeeded."""
        if failure is None:
            self._failures.pop(host)
        else:
            self._failures.put(host, (runtime.monotonic(), failure))

    def describe_failures(self) -> dict[str, str]:
        """Return the errors of recent incoming handshakes by IP address, for `doctor`."""
        oldest = runtime.monotonic() - _FAILURE_SECONDS
        return {host: failure.describe(host) for host, (failed_at, failure) in self._failures.items() if failed_at > oldest}

    def replace(self, contexts: TlsContexts) -> None:
        """Use `contexts` for all later connections."""
        self._options = contexts.options
        self.portable = PortableTls(contexts.options, contexts.files)
        self.incoming: AlertingContext | None = contexts.incoming
        self.outgoing: ssl.SSLContext | None = contexts.outgoing
        self.incoming_uncertified: ssl.SSLContext | None = contexts.incoming_uncertified
        self.trust(self.trusted)

    def trust(self, ca_certificates: str) -> None:
        """Also accept client agents whose certificates are from these CAs, given in PEM.

        They replace those of the previous call. Open connections stay open.
        """
        if self.trusted and ca_certificates != self.trusted:
            # OpenSSL cannot remove a CA from a context. The files are not read again, because they may be unusable now.
            self.incoming = self.portable.create_contexts().incoming
        self.trusted = ca_certificates
        if ca_certificates and self.incoming is not None:
            self.incoming.add_ca_certificates(ca_certificates)

    @property
    def options(self) -> TlsOptions:
        return self._options

    @property
    def requires_tls(self) -> bool:
        """Whether connections without TLS are rejected."""
        return self._options.verify_incoming

    def server_name(self, datacenter: str | None = None) -> str:
        """Return the name in the certificates of a datacenter's servers. None is the local datacenter."""
        return _server_name(self._options, datacenter)

    def expected_name(self, address: str, datacenter: str | None) -> str:
        """Return the name that the certificate of the server at `ip:port` is expected to have. It may be the IP address."""
        if self._options.verify_server_address and not self._options.verify_server_hostname:
            return get_host(address)
        return self.server_name(datacenter)

    @property
    def server_name_setting(self) -> str:
        """Name of the option that makes Raft connections require a server's name in the certificate, or empty if none does."""
        options = self._options
        if not options.verify_incoming:
            return ""
        return (
            "verify_server_hostname" if options.verify_server_hostname else "verify_raft_hostname" * options.verify_raft_hostname
        )

    @property
    def ca_certificates(self) -> list[str]:
        """CAs from the files, for clients that receive their certificate from this server."""
        found = self.incoming_uncertified.get_ca_certs(binary_form=True) if self.incoming_uncertified is not None else []
        return [ssl.DER_cert_to_PEM_cert(certificate) for certificate in found]

    @property
    def verifies_server_names(self) -> bool:
        """Whether outgoing connections require the name `server.<datacenter>.<domain>` in the server's certificate."""
        return self._options.verify_server_hostname

    def is_agent(self, tls_session: ssl.SSLObject) -> bool:
        """Return False if the peer's certificate is that of a mesh service or a mesh gateway, which may not call this server.

        The check is needed with `auto_encrypt`, where services and client agents get their certificates from the same CA.
        """
        if not (self._options.issues_certificates and self._options.verify_incoming):
            return True
        return not any(
            "/svc/" in uri or "/gateway/mesh/dc/" in uri for uri in _list_names(tls_session.getpeercert() or {}, "URI")
        )

    def find_server_refusal(self, tls_session: ssl.SSLObject) -> TlsFailure | None:
        """Return the reason why the peer's certificate cannot belong to a server of this datacenter, or None if it can."""
        name = self.server_name()
        certificate = tls_session.getpeercert() or {}
        if self.server_name_setting and name.lower() not in (names := {each.lower() for each in _list_names(certificate, "DNS")}):
            if (wildcard := _to_wildcard(name)) not in names:
                return TlsFailure(f"certificate that does not contain the name {name}", self.server_name_setting)
            if wildcard not in (read_dns_names(self.portable.files.get("cert_file", b"")) or ()):
                return TlsFailure(f"certificate for {wildcard}, a name that this server's own does not have", "cert_file")
        # The files may contain the mesh CA too.
        has_mesh_identity = any(map(_MESH_IDENTITY.match, _list_names(certificate, "URI")))
        if has_mesh_identity or (certificate and is_from_added_ca(tls_session)):
            return TlsFailure("certificate from the mesh CA, which cannot name a server", "ca_file or ca_path")
        return None


def _list_names(certificate: dict[str, Any], kind: str) -> list[str]:
    """Return the alternative names of one kind in the peer's certificate."""
    return [str(name[1]) for name in certificate.get("subjectAltName", ()) if name[0] == kind]


def _server_name(options: TlsOptions, datacenter: str | None = None) -> str:
    return f"server.{datacenter or options.datacenter}.{options.domain.rstrip('.')}"


def _to_wildcard(name: str) -> str:
    return f"*.{name.partition('.')[2].lower()}"


def read_dns_names(certificate: bytes | str) -> set[str] | None:
    """Return the DNS names of a PEM certificate in lower case, or None if only OpenSSL can read the certificate."""
    try:
        names = load_certificate(certificate).extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return set()
    except ValueError, x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType:
        return None
    return {name.lower() for name in names.get_values_for_type(x509.DNSName)}


def _check_own_name(options: TlsOptions, certificate: bytes) -> None:
    """Raise `InvalidTls` if other servers with the same options would reject the Raft connections of this one."""
    if not (options.has_raft_peers and options.verify_incoming and options.verify_raft_hostname):
        return
    name = _server_name(options)
    names = read_dns_names(certificate)
    if names is not None and names.isdisjoint((name.lower(), _to_wildcard(name))):
        raise InvalidTls(
            "cert_file",
            f"{options.cert_file} does not contain the name {name}, so other servers reject the Raft connections of this one: "
            'create a certificate with "discovery tls cert create -server", or set verify_raft_hostname = false on all servers',
        )


def find_rejection(options: TlsOptions, *, is_server: bool) -> str:
    """Return why a peer with the same options would reject the certificate in `options`, or an empty string.

    A handshake in memory decides this, so the rules are those of a real connection. Only a server also presents its certificate
    to incoming connections. This function reads files, and raises `InvalidTls` if they are unusable.
    """
    if not (options.cert_file and (options.verify_outgoing or options.verify_server_hostname)):
        return ""
    incoming = _create_context(options, is_server=True)
    incoming.verify_mode = ssl.CERT_REQUIRED if options.verify_incoming else ssl.CERT_NONE
    outgoing = _create_outgoing_context(options)
    outgoing.check_hostname = is_server and options.verify_server_hostname
    outgoing.verify_mode = ssl.CERT_REQUIRED if is_server else ssl.CERT_NONE
    try:
        _shake_hands(outgoing, incoming, _server_name(options))
    except ssl.SSLCertVerificationError as error:
        return error.verify_message.rstrip(".")
    except ssl.SSLError as error:
        return describe_tls_error(error, verified_by="").reason
    return ""


def _shake_hands(outgoing: ssl.SSLContext, incoming: ssl.SSLContext, name: str) -> ssl.SSLObject:
    """Complete a handshake in memory, and return the client's session. Raises `ssl.SSLError`."""
    requests = ssl.MemoryBIO()
    replies = ssl.MemoryBIO()
    client = outgoing.wrap_bio(replies, requests, server_hostname=name if outgoing.check_hostname else None)
    server = incoming.wrap_bio(requests, replies, server_side=True)
    for session in (client, server) * _HANDSHAKE_ROUNDS:
        with suppress(ssl.SSLWantReadError):
            session.do_handshake()
    return client


def _create_outgoing_context(options: TlsOptions) -> AlertingContext:
    own = msgspec.structs.replace(options, cert_file=options.client_cert_file, key_file=options.client_key_file)
    return _create_context(own if own.cert_file else options, is_server=False)


def _create_context(options: TlsOptions, *, is_server: bool) -> AlertingContext:
    context = create_context(AlertingContext, is_server=is_server)
    if options.min_version not in _VERSIONS:
        raise InvalidTls("tls_min_version", f"tls_min_version is {options.min_version!r}, expected one of {', '.join(_VERSIONS)}")
    context.minimum_version = _VERSIONS[options.min_version]
    context.allowed_common_names = options.allowed_common_names
    context.allowed_hosts = options.allowed_hosts
    _set_ciphers(context, options.cipher_suites)
    _load_ca_certificates(context, options)
    _load_certificate(context, options)
    return context


def _set_ciphers(context: ssl.SSLContext, names: str) -> None:
    """Allow only the named ciphers. Raises `InvalidTls` for an unknown name.

    OpenSSL itself ignores unknown names as long as it knows one of the others.
    """
    if not names:
        return
    try:
        context.set_ciphers(names)
    except ssl.SSLError:
        available: set[str] = set()
    else:
        available = {cipher["name"] for cipher in context.get_ciphers()}
    if missing := [name for name in names.split(":") if name not in available]:
        raise InvalidTls("tls_cipher_suites", f"tls_cipher_suites: {', '.join(missing)} is not available on this machine")


def _load_ca_certificates(context: ssl.SSLContext, options: TlsOptions) -> None:
    """Trust `ca_file`. If it is not set, trust all certificates in the directory `ca_path`, like Consul."""
    if (options.ca_file or options.ca_path) in options.absent_files:
        return
    if options.ca_file:
        _load_ca(context, "ca_file", Path(options.ca_file))
    elif options.ca_path:
        for path in list_certificate_files(options.ca_path):
            _load_ca(context, "ca_path", path)
    elif options.verify_incoming or options.verify_outgoing or options.verify_server_hostname:
        raise InvalidTls("ca_file", "certificates cannot be verified without ca_file or ca_path, set one of them")


def _load_ca(context: ssl.SSLContext, option: str, path: Path) -> None:
    try:
        load_cas(context, path)
    except OSError as error:
        raise InvalidTls(option, f"{option} {path} can't be used: {_describe_reason(error)}") from None


def _read_intermediates(options: TlsOptions) -> list[CaCertificate]:
    """Return the CAs of this server's verified chain. The rest of `cert_file` may have the issuers of a trusted intermediate."""
    outgoing = _create_context(options, is_server=False)
    outgoing.check_hostname = False
    try:
        chain = _shake_hands(outgoing, _create_context(options, is_server=True), "").get_verified_chain()
    except ssl.SSLError:
        # `find_rejection` reports this.
        return []
    return list_ca_certificates("".join(map(ssl.DER_cert_to_PEM_cert, chain)))


def list_certificate_files(directory: str) -> list[Path]:
    """Return the files in `ca_path` that contain certificates. Raises `InvalidTls` if there are none."""
    try:
        found = list_ca_files(directory)
    except OSError as error:
        raise InvalidTls("ca_path", f"ca_path {directory} can't be used: {_describe_reason(error)}") from None
    if not found:
        raise InvalidTls("ca_path", f"ca_path {directory} holds no certificate in PEM")
    return found


def _load_certificate(context: ssl.SSLContext, options: TlsOptions) -> None:
    if not options.cert_file or options.cert_file in options.absent_files:
        return
    if options.key_file in options.absent_files:
        _load_ca(create_context(ssl.SSLContext), "cert_file", Path(options.cert_file))
        return
    try:
        load_key_pair(context, Path(options.cert_file), Path(options.key_file or options.cert_file))
    except OSError as error:
        files = f"cert_file {options.cert_file} and key_file {options.key_file or '(not set)'}"
        raise InvalidTls("cert_file", f"{files} can't be used: {_describe_reason(error)}") from None


def _describe_reason(error: OSError) -> str:
    """Return the reason from OpenSSL or the system, without any content of the file."""
    reason = error.strerror or type(error).__name__
    return reason[0].lower() + reason[1:]
