"""Certificates that servers issue to client agents (`auto_encrypt`).

A client agent without a certificate file requests its certificate on a type of connection that needs none. It renews the
certificate before it expires, and after a change of the root. Servers trust the mesh CA for this purpose.

Source: Consul documentation, auto-encryption.
"""

import asyncio
import logging
import random
from collections.abc import Callable
from typing import Final

from discovery.base.errors import DiscoveryError, NoServers
from discovery.config.options import Options
from discovery.daemon.certificates import Certificates
from discovery.features.mesh.ca.identity import agent_uri
from discovery.features.mesh.ca.renewal import ROTATION_SECONDS, choose_renewal_time
from discovery.features.mesh.schema import AUTO_ENCRYPT_SIGN, CONNECT_CA_ROOTS, AgentCertificate, CaSignRequest
from discovery.model.rpc.delegate import Delegate
from discovery.model.rpc.requests import DCSpecificRequest
from discovery.syntax.duration import Nanoseconds
from discovery.tasks import Pacing, follow, load_module, runtime
from discovery.telemetry import fields
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.client import NoReply, RpcError
from discovery.transport.rpc.single_call import call_without_certificate

_log = logging.getLogger("discovery.daemon")

_UNKNOWN_TRUST_DOMAIN: Final = "dummy.trustdomain"
"""Placeholder for the trust domain, which a new agent does not know. The server replaces it. Consul uses the same text."""
_CALL_TIMEOUT_SECONDS: Final = 10.0
_SEARCH_SECONDS: Final = 0.1
"""Time between two attempts while gossip has not found a server."""
_RETRY_SECONDS: Final = (1.0, 5.0)
"""Range of the random time between two attempts."""
_MAX_WAIT_SECONDS: Final = 600.0
_RENEWAL_PACING: Final = Pacing(max_retry_seconds=5.0)
_TRUST_PACING: Final = Pacing(max_retry_seconds=1.0)


class CertificateRequester:
    """Task with which a client agent gets and renews its own certificate.

    `list_servers` returns the servers' addresses, and `token` returns the agent's token. `on_issued` is called after each new
    certificate, so that the agent can repeat the requests that failed without one.
    """

    def __init__(
        self,
        options: Options,
        certificates: Certificates,
        delegate: Delegate,
        *,
        list_servers: Callable[[], list[str]],
        token: Callable[[], str],
        on_issued: Callable[[], object],
        rng: random.Random,
    ) -> None:
        self._options = options
        self._certificates = certificates
        self._delegate = delegate
        self._dialer = Dialer(certificates.rpc)
        self._list_servers = list_servers
        self._token = token
        self._on_issued = on_issued
        self._rng = rng

    async def run(self) -> None:
        """Request a certificate, and renew it whenever it is due, until cancelled."""
        while True:
            try:
                reply = await self._request()
            except NoServers:
                await asyncio.sleep(_SEARCH_SECONDS)
                continue
            except (RpcError, NoReply) as error:
                delay = self._rng.uniform(*_RETRY_SECONDS)
                _log.warning(
                    "no server has issued a certificate for this agent, will retry: check auto_encrypt.allow_tls on the servers, "
                    "ca_file, and the permission node:write of the agent token",
                    extra=fields(error=error, retry_seconds=round(delay, 1)),
                )
                await asyncio.sleep(delay)
                continue
            issued = reply.issued_cert
            _log.info("certificate issued", extra=fields(uri=issued.agent_uri, valid_until=issued.valid_before))
            self._on_issued()
            await self._wait_until_due(reply)

    async def _request(self) -> AgentCertificate:
        """Request a certificate from one of the servers, and use it."""
        options = self._options
        servers = self._list_servers()
        if not servers:
            raise NoServers
        uri = agent_uri(_UNKNOWN_TRUST_DOMAIN, options.datacenter, options.node_name)
        names = ("localhost", *options.auto_encrypt.dns_san)
        addresses = ("127.0.0.1", "::1", *options.auto_encrypt.ip_san)
        await load_module("discovery.features.mesh.ca.certificates")
        from discovery.features.mesh.ca.certificates import create_signing_request

        csr, key = await asyncio.to_thread(create_signing_request, uri, names, addresses)
        request = CaSignRequest(datacenter=options.datacenter, token=self._token(), csr=csr)
        reply = await call_without_certificate(
            self._dialer, self._rng.choice(servers), AUTO_ENCRYPT_SIGN, request, timeout=_CALL_TIMEOUT_SECONDS
        )
        self._certificates.use_issued(reply.issued_cert.cert_pem, key, check_names=reply.verify_server_hostname)
        return reply

    async def _wait_until_due(self, reply: AgentCertificate) -> None:
        """Wait until the time of the renewal, or until a random moment after a change of the root."""
        known = reply.connect_ca_roots
        received_at = runtime.time()
        renew_at = choose_renewal_time(reply.issued_cert, self._rng) / 1e9
        if renew_at <= received_at:
            # With a wrong clock, or just before the CA expires, each new certificate is due at once.
            await asyncio.sleep(ROTATION_SECONDS)

        async def read(index: int) -> int | None:
            # If the clock was set back, the certificate may not be valid yet.
            if (remaining := renew_at - runtime.time()) <= 0 or runtime.time() < received_at:
                return None
            query = DCSpecificRequest(
                min_query_index=index, max_query_time=Nanoseconds(int(min(remaining, _MAX_WAIT_SECONDS) * 1e9))
            )
            roots = await self._delegate.call(CONNECT_CA_ROOTS, query)
            if roots.active_root_id == known.active_root_id:
                return roots.index
            await asyncio.sleep(self._rng.uniform(0, ROTATION_SECONDS))
            return None

        await follow(read, _RENEWAL_PACING, _log_unread_roots, index=known.index)


async def trust_issued_certificates(delegate: Delegate, certificates: Certificates) -> None:
    """Let this server accept the certificates of client agents, even after a change of the root. Runs until cancelled."""

    async def read(index: int) -> int:
        query = DCSpecificRequest(
            allow_stale=True, min_query_index=index, max_query_time=Nanoseconds(int(_MAX_WAIT_SECONDS * 1e9))
        )
        reply = await delegate.call(CONNECT_CA_ROOTS, query)
        active_first = sorted(reply.roots or (), key=lambda root: not root.active)
        certificates.trust("".join(root.root_cert for root in active_first))
        return reply.index

    await follow(read, _TRUST_PACING, _log_unread_roots)


def _log_unread_roots(error: DiscoveryError, seconds: float) -> None:
    _log.debug("root certificates not read, will retry", extra=fields(error=error, retry_seconds=seconds))
