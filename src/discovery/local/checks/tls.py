"""TLS contexts for checks: trusted authorities and client certificates."""

import ssl
from typing import Final

import msgspec

from discovery.model.definitions import CheckSpec
from discovery.model.errors import RequestFailed

_HTTP2: Final = ["h2"]
_CIPHERS: Final = "HIGH:!aNULL:!PSK:!SRP:@SECLEVEL=2"
"""Cipher list for checks. Python's default lacks ciphers that Consul offers: those with SHA-1 as MAC or with RSA key exchange."""


class AgentTls(msgspec.Struct, frozen=True):
    """Paths of the agent's certificates, which checks use if `enable_agent_tls_for_checks` is set. Empty if not configured."""

    ca_files: tuple[str, ...] = ()
    cert_file: str = ""
    key_file: str = ""


class TlsContexts:
    """TLS contexts that all checks share, because a context holds all trusted CA certificates and needs much memory."""

    def __init__(self, agent: AgentTls | None = None) -> None:
        """Use the certificates in `agent`. If it is None, trust the system's authorities and present no client certificate."""
        self._agent = agent
        self._contexts: dict[tuple[bool, bool], ssl.SSLContext] = {}

    def context(self, spec: CheckSpec, *, http2: bool = False) -> ssl.SSLContext:
        """Return the context for `spec`. With `http2`, it offers only HTTP/2. Raises `RequestFailed` if a file cannot be read."""
        key = spec.tls_skip_verify, http2
        if key not in self._contexts:
            try:
                self._contexts[key] = self._create(*key)
            except OSError as error:
                raise RequestFailed(f"TLS files of the agent can't be used for checks: {error}") from None
        return self._contexts[key]

    def create_all(self) -> list[ssl.SSLContext]:
        """Create and return all TLS contexts. Raises `RequestFailed`.

        Creating them together ensures that they all use the same version of the certificate files.
        """
        return [self.context(CheckSpec(tls_skip_verify=skip), http2=http2) for skip in (False, True) for http2 in (False, True)]

    @property
    def lacks_certificate(self) -> bool:
        """Whether checks must use the agent's TLS settings, but the agent has no certificate file for them to present."""
        return self._agent is not None and not self._agent.cert_file

    def _create(self, skip_verify: bool, http2: bool) -> ssl.SSLContext:
        agent = self._agent or AgentTls()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        for file in agent.ca_files:
            context.load_verify_locations(file)
        # Even without verification, OpenSSL would search the system's folder for an unknown issuer in each handshake.
        if not agent.ca_files and not skip_verify:
            context.load_default_certs()
        # Accept the servers that Consul accepts.
        context.set_ciphers(_CIPHERS)
        context.verify_flags = context.verify_flags & ~ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
        if agent.cert_file:
            context.load_cert_chain(agent.cert_file, agent.key_file or None)
        if skip_verify:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        if http2:
            context.set_alpn_protocols(_HTTP2)
        return context
