"""Requests of the leader of a secondary datacenter to the primary one."""

from collections.abc import Awaitable, Callable
from typing import Any, Final

from msgspec.structs import replace

from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError
from discovery.features.mesh.ca.identity import trust_domain
from discovery.features.mesh.ca.roots import find_signer, is_intermediate
from discovery.features.mesh.schema import CONNECT_CA_ROOTS
from discovery.features.mesh.state import State as MeshState
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import DCSpecificRequest, Request
from discovery.server.context import ServerContext
from discovery.server.leader.copying import Copier, Replication
from discovery.server.leader.primary import Primary
from discovery.state.store import StateStore
from discovery.syntax.duration import Nanoseconds
from discovery.tasks import Pacing

_WAIT_NS: Final = 60 * 10**9
_PACING: Final = Pacing(max_retry_seconds=4.0)


class PrimaryDatacenter:
    """Client with which a secondary datacenter calls the primary one. All requests can raise `DiscoveryError`."""

    def __init__(self, server: ServerContext, primary: Primary) -> None:
        self.name = primary.name
        self._tokens = server.options.access.tokens
        self._primary = primary

    async def forward[Reply](self, method: Method[Any, Reply], request: Request) -> Reply:
        """Execute a client's request in the primary datacenter, with the client's token."""
        return await self._primary.call(method, request)

    async def call[Reply](self, method: Method[Any, Reply], request: Request) -> Reply:
        """Execute a request with the replication token."""
        return await self.forward(method, replace(request, token=self._tokens.replication))

    async def read[Reply](self, method: Method[DCSpecificRequest, Reply], index: int = 0, wait_ns: int = _WAIT_NS) -> Reply:
        """Execute a query that waits for a change after `index`, at most for a minute."""
        return await self.call(
            method, DCSpecificRequest(min_query_index=index, max_query_time=Nanoseconds(min(wait_ns, _WAIT_NS)))
        )

    def add_replication(
        self, kind: str, read: Callable[[int], Awaitable[Any]], store: Callable[[Any], Awaitable[None]], warning: str
    ) -> Replication:
        """Register a loop that copies one `kind` of data from the primary datacenter, and return it.

        `Copier` explains the arguments.
        """
        return self._primary.add_replication(Copier(kind, read, store, warning, _PACING))


class MeshTrustDomains:
    """Trust domains by which a secondary datacenter recognizes its primary (`server.leader.primary.TrustDomains`)."""

    def __init__(self, primary: Primary) -> None:
        self._primary = primary

    def get_copied(self, store: StateStore) -> str:
        """Return the trust domain that this datacenter has copied from the primary one, or an empty text."""
        signer = find_signer(store.feature(MeshState).connect_ca.roots().value)
        return self.get_current(store) if signer and is_intermediate(signer) else ""

    def get_current(self, store: StateStore) -> str:
        """Return the trust domain of this datacenter, or an empty text if it has no CA."""
        ca = store.feature(MeshState).connect_ca.ca().value
        return trust_domain(ca.cluster_id) if ca else ""

    async def fetch(self) -> str:
        """Return the primary datacenter's current trust domain, or an empty text if its mesh is disabled."""
        try:
            return (await self._primary.call_unchecked(CONNECT_CA_ROOTS, DCSpecificRequest())).trust_domain
        except DiscoveryError as error:
            if error.kind is ErrorKind.MESH_DISABLED:
                return ""
            raise
