"""The certificate with which a server accepts the connections of peers. The mesh CA signs it, and its key is in memory.

A rotation of the root does not cause a renewal. A dialer that has missed the rotation knows only the old root, and all others
know both. So the old certificate serves all of them, even if the old root could not cross-sign the new one.
"""

import asyncio
import logging
import ssl
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from discovery.base.backoff import Backoff
from discovery.base.errors import DiscoveryError
from discovery.config.options import Options
from discovery.daemon.certificates import grpc_options
from discovery.features.mesh.ca.certificates import create_signing_request
from discovery.features.mesh.ca.identity import agent_uri, trust_domain
from discovery.features.mesh.ca.renewal import ROTATION_SECONDS, choose_renewal_time
from discovery.features.mesh.ca.roots import to_public
from discovery.features.mesh.schema import CaSignRequest
from discovery.features.mesh.state import State as MeshState
from discovery.model.query_results import QueryResult
from discovery.server.context import ServerContext
from discovery.state.store import StateStore
from discovery.tasks import runtime
from discovery.telemetry import fields
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.tls_contexts import load_key_pair
from discovery.transport.tls import read_contexts

from .schema import PEERING_SIGN_SERVER

_log = logging.getLogger("discovery.peering")
_limited_log = RateLimitedLog(_log)

_MAX_RETRY_SECONDS: Final = 4.0
_MAX_WAIT_SECONDS: Final = 600.0


class ServerCertificate:
    """Certificate of this server. `run` requests and renews it. `get_options` returns the current configuration."""

    def __init__(self, server: ServerContext, get_options: Callable[[], Options]) -> None:
        self._server = server
        self._get_options = get_options
        self._chain = self._key = ""
        self._is_issued = asyncio.Event()
        self._context: ssl.SSLContext | None = None
        server.hooks.on_reload.append(lambda _options: self._drop_context())

    def _drop_context(self) -> None:
        self._context = None

    async def get_context(self) -> ssl.SSLContext:
        """Wait for the first certificate, and return a context with it that asks for no client certificate."""
        await self._is_issued.wait()
        if self._context is None:
            # Only the versions and the cipher suites of the port apply.
            files = dict.fromkeys(("ca_file", "ca_path", "cert_file", "key_file"), "")
            options = replace(grpc_options(self._get_options()), **files, verify_incoming=False, awaits_certificate=True)
            context = read_contexts(options).incoming
            assert context is not None
            load_key_pair(context, self._chain, self._key)
            self._context = context
        return self._context

    async def run(self) -> None:
        backoff = Backoff(first_seconds=0.25, max_seconds=_MAX_RETRY_SECONDS)
        while True:
            try:
                await self._renew_and_wait()
                backoff.reset()
            except DiscoveryError as error:
                if backoff.seconds == _MAX_RETRY_SECONDS:
                    _limited_log.warning("certificate for the connections of peers not signed, will retry", error=error)
                await asyncio.sleep(backoff.advance())

    async def _renew_and_wait(self) -> None:
        """Request a certificate, and wait until it is due, or until a restore or a later cleanup has removed its root."""
        server = self._server
        datacenter = server.options.datacenter
        csr, key = await asyncio.to_thread(create_signing_request, agent_uri("unused", datacenter, "unused"))
        roots = await server.reader.read(_read_roots)
        issued = await server.dispatcher.call(PEERING_SIGN_SERVER, CaSignRequest(datacenter=datacenter, csr=csr))
        self._chain = issued.cert_pem
        self._key = key
        self._context = None
        self._is_issued.set()
        _log.info("certificate for the connections of peers issued", extra=fields(valid_until=issued.valid_before))
        received_at = runtime.time()
        used = roots.value[:1]
        # With a wrong clock, or just before the CA expires, each new certificate is due at once.
        renew_at = max(choose_renewal_time(issued, server.rng) / 1e9, received_at + ROTATION_SECONDS)
        while received_at <= (now := runtime.time()) < renew_at:
            seconds = min(renew_at - now, _MAX_WAIT_SECONDS)
            roots = await server.blocking_queries.run(_read_roots, max(roots.index, 1), seconds)
            if roots.value and not (used and used[0] in roots.value):
                return


def _read_roots(store: StateStore) -> QueryResult[list[tuple[str, str]]]:
    """Return the ID of each root with the current trust domain. The active root is first."""
    tables = store.feature(MeshState).connect_ca
    found = tables.roots()
    ca = tables.ca().value
    domain = trust_domain(ca.cluster_id) if ca else ""
    roots = sorted(to_public(found.value), key=lambda root: not root.active)
    return QueryResult(found.index, [(root.id, domain) for root in roots], found.topics)
