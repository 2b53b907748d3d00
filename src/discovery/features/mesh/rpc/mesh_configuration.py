"""Endpoint from which secondary datacenters copy the configuration entries and intentions."""

from msgspec.structs import replace

from discovery.features.mesh.leader.primary import NotPrimary, PrimaryDatacenter
from discovery.features.mesh.schema import INTERNAL_MESH_CONFIGURATION, MeshConfiguration
from discovery.model.requests import DCSpecificRequest
from discovery.server.endpoints.blocking_queries import BlockingQueries
from discovery.server.endpoints.dispatch import Dispatcher
from discovery.state.store import StateStore


class MeshConfigurationEndpoint:
    """Endpoint of one server. `primary` is None in the primary datacenter."""

    def __init__(self, store: StateStore, blocking_queries: BlockingQueries, primary: PrimaryDatacenter | None) -> None:
        self._store = store
        self._blocking_queries = blocking_queries
        self._primary = primary

    def add_to(self, dispatcher: Dispatcher) -> None:
        dispatcher.add_endpoint(INTERNAL_MESH_CONFIGURATION, self._read)

    async def _read(self, request: DCSpecificRequest) -> MeshConfiguration:
        if self._primary is not None:
            raise NotPrimary(self._primary.name)
        result = await self._blocking_queries.run_request(request, self._store.mesh_configuration)
        return replace(result.value, index=result.index or 1)
