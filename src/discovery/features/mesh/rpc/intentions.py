"""Endpoints for intentions, except the list (`store_reads`) and the writes (`writes`)."""

from discovery.acl.settings import AccessOptions
from discovery.features.mesh.schema import (
    INTENTION_CHECK,
    INTENTION_GET,
    INTENTION_MATCH,
    IndexedIntentionMatches,
    IndexedIntentions,
    IntentionCheckResponse,
    IntentionQueryRequest,
)
from discovery.features.mesh.state import State as MeshState
from discovery.model.errors import DiscoveryError, InvalidRequest
from discovery.server.access.resolver import ServerIdentityResolver
from discovery.server.endpoints.blocking_queries import BlockingQueries
from discovery.server.endpoints.dispatch import Dispatcher
from discovery.server.endpoints.replies import build_reply
from discovery.server.replication.replica import Replica
from discovery.state.lookup import require_uuid
from discovery.state.store import StateStore


class IntentionEndpoints:
    def __init__(
        self,
        replica: Replica,
        store: StateStore,
        blocking_queries: BlockingQueries,
        resolver: ServerIdentityResolver,
        access: AccessOptions,
    ) -> None:
        self._resolver = resolver
        self._access = access
        self._replica = replica
        self._store = store
        self._blocking_queries = blocking_queries

    def add_to(self, dispatcher: Dispatcher) -> None:
        dispatcher.add_endpoint(INTENTION_GET, self._get, allow_stale=True)
        dispatcher.add_endpoint(INTENTION_MATCH, self._match, allow_stale=True)
        dispatcher.add_endpoint(INTENTION_CHECK, self._check, allow_stale=True)

    async def _get(self, request: IntentionQueryRequest) -> IndexedIntentions:
        require_uuid(request.intention_id, "intention")
        result = await self._blocking_queries.run_request(
            request, lambda: self._store.feature(MeshState).intentions.get(request.intention_id)
        )
        if result.value is None:
            raise DiscoveryError("Intention not found", status=404)
        return build_reply(self._replica, IndexedIntentions, request, result.index or 1, intentions=[result.value])

    async def _match(self, request: IntentionQueryRequest) -> IndexedIntentionMatches:
        match = request.match
        if match is None:
            raise InvalidRequest("must provide match criteria")
        # In the middle of a replay, a stale read would miss denials.
        await self._replica.finish_replay()
        services = [entry.service for entry in match.entries]
        result = await self._blocking_queries.run_request(
            request, lambda: self._store.feature(MeshState).intentions.match(match.type, services)
        )
        return build_reply(self._replica, IndexedIntentionMatches, request, result.index or 1, matches=result.value)

    async def _check(self, request: IntentionQueryRequest) -> IntentionCheckResponse:
        """Return whether a connection is allowed."""
        check = request.check
        if check is None:
            raise InvalidRequest("must provide check criteria")
        if check.source_type not in ("", "consul"):
            raise InvalidRequest(f'unsupported SourceType: "{check.source_type}"')
        await self._replica.finish_replay()
        allowed = self._store.feature(MeshState).intentions.allows(check.source, check.destination)
        if allowed is None:
            allowed = self._access.connects_by_default((await self._resolver.resolve(request.token)).authorizer)
        return build_reply(self._replica, IntentionCheckResponse, request, 0, allowed=allowed)
