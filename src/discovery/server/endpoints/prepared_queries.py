"""Endpoints for prepared queries, except the list (`store_reads`) and the writes (`writes`).

A prepared query returns the healthy instances of a service in this datacenter or, if there are none, in the next datacenter of
its failover list. Source: Consul documentation (prepared queries: `Failover`, `Near`, `Tags`), and replies of Consul 1.8.7.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from discovery.model import methods
from discovery.model import requests as r
from discovery.model.distance import sort_by_distance
from discovery.model.errors import DiscoveryError, NotFound
from discovery.model.identifiers import fold
from discovery.model.panic_threshold import Selection, apply_panic_threshold
from discovery.model.records import CheckServiceNode, PreparedQuery, QueryService
from discovery.server.replication.replica import Replica
from discovery.state.chunks import join_result
from discovery.state.lookup import require_uuid
from discovery.state.store import StateStore
from discovery.telemetry import fields

from .blocking_queries import BlockingQueries
from .datacenters import ForwardToDatacenter
from .dispatch import Dispatcher
from .replies import build_reply

if TYPE_CHECKING:
    from discovery.server.access.guard import Guard

_log = logging.getLogger(__name__)

_NEAR_AGENT: Final = "_agent"
_NEAR_ADDRESS: Final = "_ip"
_MAX_SEARCHED: Final = 10
"""Number of nearest instances among which the origin itself is moved to the front."""


class PreparedQueryEndpoints:
    def __init__(
        self, replica: Replica, store: StateStore, blocking_queries: BlockingQueries, executor: PreparedQueryExecutor
    ) -> None:
        self._replica = replica
        self._store = store
        self._blocking_queries = blocking_queries
        self._executor = executor

    def add_to(self, dispatcher: Dispatcher) -> None:
        dispatcher.add_endpoint(methods.PREPARED_QUERY_GET, self._get, allow_stale=True)
        dispatcher.add_endpoint(methods.PREPARED_QUERY_EXPLAIN, self._explain, allow_stale=True)
        dispatcher.add_endpoint(methods.PREPARED_QUERY_EXECUTE, self._execute, allow_stale=True)
        dispatcher.add_endpoint(methods.PREPARED_QUERY_EXECUTE_REMOTE, self._execute_remote, allow_stale=True)

    async def _get(self, request: r.PreparedQuerySpecificRequest) -> r.IndexedPreparedQueries:
        require_uuid(request.query_id, "prepared query")
        result = await self._blocking_queries.run_request(request, lambda: self._store.queries.get(request.query_id))
        if result.value is None:
            raise NotFound("Query not found")
        return build_reply(self._replica, r.IndexedPreparedQueries, request, result.index or 1, queries=[result.value])

    async def _explain(self, request: r.PreparedQueryExecuteRequest) -> r.PreparedQueryExplainResponse:
        return build_reply(self._replica, r.PreparedQueryExplainResponse, request, 0, query=self._resolve(request))

    async def _execute(self, request: r.PreparedQueryExecuteRequest) -> r.PreparedQueryExecuteResponse:
        response = await self._executor.execute(self._resolve(request), request)
        return build_reply(self._replica, partial(replace, response), request, 0)

    async def _execute_remote(self, request: r.PreparedQueryExecuteRemoteRequest) -> r.PreparedQueryExecuteResponse:
        response = await self._executor.execute_remote(request)
        return build_reply(self._replica, partial(replace, response), request, 0)

    def _resolve(self, request: r.PreparedQueryExecuteRequest) -> PreparedQuery:
        """Find a query by id or name, and fill in its template."""
        query = self._store.queries.resolve(request.query_id_or_name).value
        if query is None:
            raise NotFound("Query not found")
        return query


class PreparedQueryExecutor:
    """Finds the instances for a prepared query.

    `forward_to_datacenter` calls another datacenter. `reachable_datacenters` returns the others that can be called, nearest
    first. `guard` removes the instances that the token may not see. None: there are no access control lists.
    """

    def __init__(
        self,
        *,
        store: StateStore,
        datacenter: str,
        rng: random.Random,
        forward_to_datacenter: ForwardToDatacenter,
        reachable_datacenters: Callable[[], Sequence[str]],
        guard: Guard | None = None,
    ) -> None:
        self._store = store
        self._datacenter = datacenter
        self._rng = rng
        self._forward_to_datacenter = forward_to_datacenter
        self._reachable_datacenters = reachable_datacenters
        self._guard = guard

    async def execute(self, query: PreparedQuery, request: r.PreparedQueryExecuteRequest) -> r.PreparedQueryExecuteResponse:
        """Return the healthy instances here or in a failover datacenter. The metadata of the response is not set."""
        matching = await self._find_instances(query, request)
        healthy = _filter_healthy(matching, query.service)
        nodes, is_panic = apply_panic_threshold(matching, healthy)
        local = self._response(query, Selection(self._sort(nodes, query.service.near, request), is_panic), request.limit)
        return local if healthy else await self._fail_over(query, request, local)

    async def execute_remote(self, request: r.PreparedQueryExecuteRemoteRequest) -> r.PreparedQueryExecuteResponse:
        """Execute a query of another datacenter, in random order and without failover."""
        query = request.query
        matching = await self._find_instances(query, request)
        return self._response(query, apply_panic_threshold(matching, _filter_healthy(matching, query.service)), request.limit)

    def _response(self, query: PreparedQuery, selection: Selection, limit: int) -> r.PreparedQueryExecuteResponse:
        return r.PreparedQueryExecuteResponse(
            service=query.service.service,
            nodes=selection.instances[:limit] if limit > 0 else selection.instances,
            dns=query.dns,
            datacenter=self._datacenter,
            is_panic=selection.is_panic,
        )

    # --- Local instances ---

    async def _find_instances(
        self, query: PreparedQuery, request: r.PreparedQueryExecuteRequest | r.PreparedQueryExecuteRemoteRequest
    ) -> list[CheckServiceNode]:
        """Return the instances with the right tags and metadata, in random order.

        The token of the query decides which are visible. If it has none, that of the request does.
        """
        wanted = query.service
        if not wanted.service:
            # The template of the query has produced an empty name.
            return []
        nodes = self._store.catalog_reads.check_service_nodes(
            wanted.service, tags=[], connect=wanted.connect or request.connect, ingress=False, meta=wanted.node_meta
        ).value
        matching = [node for node in nodes if _matches(node, wanted)]
        if self._guard is not None:
            matching = await self._guard.filter_instances(matching, query.token or request.token)
        self._rng.shuffle(matching)
        return matching

    def _sort(self, nodes: list[CheckServiceNode], near: str, request: r.PreparedQueryExecuteRequest) -> list[CheckServiceNode]:
        """Sort by distance from the origin that the request or else the query names. The origin itself comes first."""
        source = request.source
        if source.datacenter not in ("", self._datacenter):
            return nodes
        origin = self._find_origin(source.node or near, request)
        if not origin or not nodes:
            return nodes
        nodes = sort_by_distance(
            nodes, lambda item: item.node.node, origin, join_result(self._store.coordinates.list_all()).value
        )
        for position, item in enumerate(nodes[:_MAX_SEARCHED]):
            if item.node.node == origin:
                return [item, *nodes[:position], *nodes[position + 1 :]]
        return nodes

    def _find_origin(self, name: str, request: r.PreparedQueryExecuteRequest) -> str:
        """Return the node for a value of `Near`: a node name, `_agent`, or `_ip` for the node with the client's address.

        If no node has that address, the agent that received the request is the origin.
        """
        if name == _NEAR_ADDRESS:
            matching = (
                node.node for node in join_result(self._store.catalog_reads.nodes()).value if node.address == request.source.ip
            )
            return next(matching, request.agent.node)
        return request.agent.node if name == _NEAR_AGENT else name

    # --- Failover ---

    async def _fail_over(
        self, query: PreparedQuery, request: r.PreparedQueryExecuteRequest, local: r.PreparedQueryExecuteResponse
    ) -> r.PreparedQueryExecuteResponse:
        """Return the first response with a healthy instance, or else the first with instances of a service in panic."""
        fallback = local
        tried = 0
        for datacenter in self._failover_datacenters(query.service):
            tried += 1
            try:
                response = await self._forward_to_datacenter(
                    datacenter, methods.PREPARED_QUERY_EXECUTE_REMOTE, _remote_request(query, request, datacenter)
                )
            except DiscoveryError as error:
                _log.warning(
                    "prepared query failed in datacenter, trying the next one",
                    extra=fields(service=query.service.service, datacenter=datacenter, error=error),
                )
                continue
            if response.nodes and (not response.is_panic or _filter_healthy(response.nodes, query.service)):
                return replace(response, failovers=tried)
            if not fallback.nodes:
                fallback = response
        return replace(fallback, failovers=tried)

    def _failover_datacenters(self, wanted: QueryService) -> list[str]:
        failover = wanted.failover
        # There are no cluster peers, so their targets are skipped like unknown datacenters.
        named = failover.datacenters or [target.datacenter for target in failover.targets or () if not target.peer]
        if not failover.nearest_n and not named:
            return []
        reachable = self._reachable_datacenters()
        chosen = list(reachable[: max(failover.nearest_n, 0)])
        for datacenter in named:
            if datacenter in reachable and datacenter not in chosen:
                chosen.append(datacenter)
        return chosen


def _remote_request(
    query: PreparedQuery, request: r.PreparedQueryExecuteRequest, datacenter: str
) -> r.PreparedQueryExecuteRemoteRequest:
    options = {name: getattr(request, name) for name in r.QueryOptions.__struct_fields__}
    return r.PreparedQueryExecuteRemoteRequest(
        query=query, limit=request.limit, connect=request.connect, **options | {"datacenter": datacenter}
    )


def _filter_healthy(nodes: Sequence[CheckServiceNode], wanted: QueryService) -> list[CheckServiceNode]:
    ignored = set(map(fold, wanted.ignore_check_ids or ()))
    return [node for node in nodes if _is_healthy(node, wanted, ignored)]


def _is_healthy(node: CheckServiceNode, wanted: QueryService, ignored: set[str]) -> bool:
    for check in node.checks:
        if ignored and fold(check.check_id) in ignored:
            continue
        if check.status == "critical" or (wanted.only_passing and check.status != "passing"):
            return False
    return True


def _matches(node: CheckServiceNode, wanted: QueryService) -> bool:
    tags = {tag.lower() for tag in node.service.tags}
    for tag in wanted.tags or ():
        if tag.startswith("!") == (tag.lstrip("!").lower() in tags):
            return False
    meta = node.service.meta or {}
    return all(meta.get(key) == value for key, value in (wanted.service_meta or {}).items())
