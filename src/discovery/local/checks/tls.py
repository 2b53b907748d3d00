"""TLS contexts for checks: trusted CAs and client certificates."""

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import msgspec

from discovery.base.errors import RequestFailed
from discovery.model.definitions import CheckSpec
from discovery.tasks import ThreadPool
from discovery.tasks.resolver import require_free_descriptor
from discovery.tls_contexts import create_context, load_cas, load_key_pair

from .result import NotStarted

LoadContext = Callable[[], Awaitable[ssl.SSLContext]]

_LOADER: Final = ThreadPool("check-tls", 1)
_LOAD_TIMEOUT_SECONDS: Final = 10.0
_HTTP2: Final = ["h2"]
_CIPHERS: Final = "HIGH:!aNULL:!PSK:!SRP:!kDHE"
"""Cipher list for checks.

Python's default does not have ciphers that Consul offers: those with SHA-1 as MAC or with RSA key exchange. Consul does not offer
DHE, so a server that prefers it works with Consul even if OpenSSL rejects its parameters.
"""


class AgentTls(msgspec.Struct, frozen=True):
    """Paths of the agent's certificates, which checks use if `enable_agent_tls_for_checks` is set. Empty if not configured."""

    ca_files: tuple[str, ...] = ()
    cert_file: str = ""
    key_file: str = ""


class TlsContexts:
    """TLS contexts that all checks share, because a context holds all trusted CA certificates and needs much memory."""

    def __init__(self, agent: AgentTls | None = None) -> None:
        """Use the certificates in `agent`. If it is None, trust the system's CAs and present no client certificate."""
        self._agent = agent
        self._contexts: dict[tuple[bool, bool], ssl.SSLContext] = {}

    async def load(self, spec: CheckSpec, *, http2: bool = False) -> ssl.SSLContext:
        """Return the context for `spec`, and read its files in a thread if necessary. Raises `NotStarted`."""
        if (spec.tls_skip_verify, http2) in self._contexts or (spec.tls_skip_verify and self._agent is None):
            return self.context(spec, http2=http2)
        try:
            async with asyncio.timeout(_LOAD_TIMEOUT_SECONDS):
                return await _LOADER.run(self.context, spec, http2=http2)
        except TimeoutError:
            raise NotStarted("loading the CA certificates timed out, check their file system") from None
        except (RequestFailed, RuntimeError) as error:
            raise NotStarted(str(error)) from None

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
    def is_missing_certificate(self) -> bool:
        """Whether checks must use the agent's TLS settings, but the agent has no certificate file for them to present."""
        return self._agent is not None and not self._agent.cert_file

    def _create(self, skip_verify: bool, http2: bool) -> ssl.SSLContext:
        agent = self._agent or AgentTls()
        context = create_context(ssl.SSLContext, verify=not skip_verify)
        for file in agent.ca_files:
            load_cas(context, Path(file))
        # Even without verification, OpenSSL would search the system's directory for an unknown issuer in each handshake.
        if not agent.ca_files and not skip_verify:
            # OpenSSL ignores a file that it cannot open, and the context would then never trust its CAs.
            require_free_descriptor()
            context.load_default_certs()
            require_free_descriptor()
        # Accept the servers that Consul accepts. Level 1 is the lowest that rejects certificates signed with MD5 or SHA-1.
        context.set_ciphers(f"{_CIPHERS}:@SECLEVEL={0 if skip_verify else 1}")
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        # As in Consul, servers may lack secure renegotiation (RFC 5746).
        context.options |= ssl.OP_LEGACY_SERVER_CONNECT
        if agent.cert_file:
            load_key_pair(context, Path(agent.cert_file), Path(agent.key_file or agent.cert_file))
        if http2:
            context.set_alpn_protocols(_HTTP2)
        return context
