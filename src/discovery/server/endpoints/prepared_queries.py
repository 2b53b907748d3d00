"""Endpoints for prepared queries.

A prepared query returns the healthy instances of a service in this datacenter, or those imported from its `Peer`. If there are
none, or if their peer is silent, it tries the datacenters and cluster peers of its failover list.
Source: Consul documentation (prepared queries: `Failover`, `Near`, `Tags`), and replies of Consul 1.8.7 and 1.16.4.
"""

import logging
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from discovery.acl.permissions import ACL, QUERY, Access
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError, InvalidRequest, NotFound, RequestFailed
from discovery.base.identifiers import fold
from discovery.base.structs import replace
from discovery.model import commands as c
from discovery.model.records import CheckServiceNode, FailoverTarget, PreparedQuery, QueryService
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.selection.distance import sort_by_distance
from discovery.model.selection.instances import Selection, find_threshold, split_by_health
from discovery.model.selection.prepared_queries import build_policy, filter_matching, select_for_query
from discovery.model.selection.splits import apply_splits, draw_part, find_split_problem
from discovery.replication.store_reader import StoreReader
from discovery.server.access.call import Call, Rule, select, when_selecting
from discovery.server.access.guard import Guard
from discovery.server.access.single_rows import choose_after, read_all_unless_visible
from discovery.server.context import ServerContext
from discovery.server.execution.datacenters import ForwardToDatacenter
from discovery.state.lookup import require_uuid
from discovery.state.query_templates import is_template, require_render_limits, validate_template_syntax
from discovery.state.store import StateStore
from discovery.syntax.duration import MAX_DURATION_LENGTH, Duration, InvalidDuration
from discovery.tasks import runtime
from discovery.telemetry.rate_limited_log import RateLimitedLog

_log = RateLimitedLog(logging.getLogger(__name__))
_MAX_SILENCE_SECONDS: Final = 1.0
"""Time after which a failover gives up on a server that does not reply. DNS clients wait only a few seconds."""
_HIDDEN: Final = "<hidden>"
_NEAR_AGENT: Final = "_agent"
_NEAR_ADDRESS: Final = "_ip"
_MAX_SEARCHED: Final = 10
"""Number of instances at the start of the sorted result that are searched for an instance on the `Near` node itself.

If one is found, it is moved to the front.
"""


@dataclass(eq=False, kw_only=True)
class PreparedQueryExecutor:
    """Finds the instances for a prepared query.

    `forward_to_datacenter` calls another datacenter. `reachable_datacenters` returns the other datacenters that can be called,
    nearest first. `guard` removes the instances that the token may not see. It is None if ACLs are disabled.
    """

    reader: StoreReader
    datacenter: str
    rng: random.Random
    forward_to_datacenter: ForwardToDatacenter
    reachable_datacenters: Callable[[], Sequence[str]]
    guard: Guard | None

    async def execute(self, query: PreparedQuery, request: r.PreparedQueryExecuteRequest) -> r.PreparedQueryExecuteResponse:
        """Return the healthy instances in this datacenter, or else in a failover datacenter.

        The caller must still set the response's index and its information about the leader, and draw from its splits.
        """
        candidates, is_filtered = await self._find_instances(query, request)
        nodes, is_panic, *_ = select_for_query(candidates, query.service)
        has_healthy = _has_healthy(nodes, query, is_panic=is_panic)
        # The nodes of a peer have no coordinates.
        if not query.service.peer:
            nodes = await self.reader.read(self._sort, nodes, query.service, request)
        local = await self._response(query, Selection(nodes, is_panic), request.limit, is_filtered=is_filtered)
        if query.service.splits:
            local = apply_splits(local, query.service.splits, filter_matching(candidates, query.service))
            has_healthy = _has_healthy(local.nodes or [], query, is_panic=local.is_panic)
        if has_healthy and not local.peer_last_contact:
            return local
        return await self._fail_over(query, request, local, is_local_healthy=has_healthy)

    async def execute_remote(self, request: r.PreparedQueryExecuteRemoteRequest) -> r.PreparedQueryExecuteResponse:
        """Execute a query for failover: one that another datacenter has sent, or one for a cluster peer.

        Return the instances in random order, without further failover.
        """
        query = request.query
        candidates, is_filtered = await self._find_instances(query, request)
        selection = select_for_query(candidates, query.service)
        return await self._response(query, selection, request.limit, is_filtered=is_filtered)

    async def _response(
        self, query: PreparedQuery, selection: Selection, limit: int, *, is_filtered: bool
    ) -> r.PreparedQueryExecuteResponse:
        peer = query.service.peer
        return r.PreparedQueryExecuteResponse(
            service=query.service.service,
            nodes=selection.instances[:limit] if limit > 0 else selection.instances,
            dns=query.dns,
            datacenter="" if peer else self.datacenter,
            peer_name=peer,
            peer_last_contact=await self.reader.read(StateStore.find_last_contact, peer) if peer else "",
            is_panic=selection.is_panic,
            only_passing=query.service.only_passing,
            ignore_check_ids=query.service.ignore_check_ids or None,
            results_filtered_by_acls=is_filtered,
        )

    # --- Local instances ---

    async def _find_instances(
        self, query: PreparedQuery, request: r.PreparedQueryExecuteRequest | r.PreparedQueryExecuteRemoteRequest
    ) -> tuple[list[CheckServiceNode], bool]:
        """Return the instances to select from in random order, and the value for `results_filtered_by_acls`.

        The token stored in the query decides which instances are visible. If the query has no token, the request's token decides.
        """
        wanted = query.service
        if not wanted.service:
            # The template of the query has produced an empty name.
            return [], False
        connect = wanted.connect or request.connect
        candidates = await self.reader.read(_find_candidates, wanted, connect)
        is_filtered = False
        if self.guard is not None:
            # Templates and remote queries let the caller choose these, so they are guesses like those of a direct query.
            selector = r.ServiceSpecificRequest(
                token=query.token or request.token,
                service_name=wanted.service,
                connect=connect,
                peer_name=wanted.peer,
                tag_filter=bool(wanted.tags or wanted.service_meta or wanted.node_meta),
            )
            visible = await self.guard.filter_instances(candidates, selector, is_lent=bool(query.token))
            candidates = visible.nodes
            is_filtered = visible.results_filtered_by_acls
        self.rng.shuffle(candidates)
        return candidates, is_filtered

    def _sort(
        self, store: StateStore, nodes: list[CheckServiceNode], wanted: QueryService, request: r.PreparedQueryExecuteRequest
    ) -> list[CheckServiceNode]:
        """Sort instances by their distance from the node that the request names, or else from the query's `near` node.

        An instance on that node itself comes first.
        """
        source = request.source
        if source.datacenter not in ("", self.datacenter):
            return nodes
        origin = self._find_origin(store, source.node or wanted.near, request)
        if not origin or not nodes:
            return nodes
        names = {origin, *(item.node.node for item in nodes)}
        coordinates = (each for name in names for each in store.coordinates.list_for_node(name).value)
        nodes = sort_by_distance(nodes, lambda item: item.node.node, origin, coordinates)
        if wanted.splits:
            # Any part may be drawn, so each needs its own instance at the front.
            return sorted(nodes, key=lambda item: item.node.node != origin)
        for position, item in enumerate(nodes[:_MAX_SEARCHED]):
            if item.node.node == origin:
                return [item, *nodes[:position], *nodes[position + 1 :]]
        return nodes

    def _find_origin(self, store: StateStore, name: str, request: r.PreparedQueryExecuteRequest) -> str:
        """Return the node for a value of `Near`: a node name, `_agent`, or `_ip` for the node with the client's address.

        If no node has that address, the agent that received the request is the origin.
        """
        if name == _NEAR_ADDRESS:
            table = store.catalog.nodes
            return next((table.rows[key].node for key in table.list_at(request.source.ip)), request.agent.node)
        return request.agent.node if name == _NEAR_AGENT else name

    # --- Failover ---

    async def _fail_over(
        self,
        query: PreparedQuery,
        request: r.PreparedQueryExecuteRequest,
        local: r.PreparedQueryExecuteResponse,
        *,
        is_local_healthy: bool,
    ) -> r.PreparedQueryExecuteResponse:
        """Try the failover targets in order, and return the first response with a healthy instance.

        The instances of a silent peer may have failed unnoticed, but often only the servers have lost contact. So the first such
        peer whose instances were healthy is the second choice. The third is the first response of a service in panic, which
        lists unhealthy instances because too few are healthy.
        """
        unconfirmed = local if is_local_healthy else None
        fallback = local
        is_filtered = local.results_filtered_by_acls
        tried = 0
        for target in self._list_targets(query.service):
            tried += 1
            try:
                response = await self._try_target(target, _remote_request(query, request, target))
            except DiscoveryError as error:
                _log.warning(
                    "prepared query failed in datacenter, trying the next one",
                    service=query.service.service,
                    datacenter=target.datacenter or self.datacenter,
                    error=error,
                )
                continue
            # The other datacenter may run Consul or an older release, so this server applies the splits.
            if query.service.splits:
                response = apply_splits(response, query.service.splits)
            is_filtered |= response.results_filtered_by_acls
            if _has_healthy(response.nodes or [], query, is_panic=response.is_panic):
                if not response.peer_last_contact:
                    return replace(response, failovers=tried, results_filtered_by_acls=is_filtered)
                unconfirmed = unconfirmed or response
            if not fallback.nodes:
                fallback = response
        return replace(unconfirmed or fallback, failovers=tried, results_filtered_by_acls=is_filtered)

    async def _try_target(
        self, target: FailoverTarget, request: r.PreparedQueryExecuteRemoteRequest
    ) -> r.PreparedQueryExecuteResponse:
        if not target.peer:
            return await self.forward_to_datacenter(target.datacenter, methods.PREPARED_QUERY_EXECUTE_REMOTE, request)
        return await self.execute_remote(request)

    def _list_targets(self, wanted: QueryService) -> list[FailoverTarget]:
        """Return the peers and the reachable datacenters to try, each once. A target that names both stands for its peer."""
        failover = wanted.failover
        named = [FailoverTarget(datacenter=name) for name in failover.datacenters or ()] or failover.targets or []
        if not failover.nearest_n and not named:
            return []
        reachable = self.reachable_datacenters()
        nearest = [FailoverTarget(datacenter=name) for name in reachable[: max(failover.nearest_n, 0)]]
        known = (FailoverTarget(each.peer) if each.peer else each for each in named if each.peer or each.datacenter in reachable)
        return list(dict.fromkeys((*nearest, *known)))


def _find_candidates(store: StateStore, wanted: QueryService, connect: bool) -> list[CheckServiceNode]:
    """Return the matching instances, or all if the decision on panic needs them."""
    found = store.reads_of(wanted.peer).check_service_nodes(wanted.service, connect=connect).value
    return found if find_threshold(found) else filter_matching(found, wanted)


def _remote_request(
    query: PreparedQuery, request: r.PreparedQueryExecuteRequest, target: FailoverTarget
) -> r.PreparedQueryExecuteRemoteRequest:
    options = {name: getattr(request, name) for name in r.QueryOptions.__struct_fields__}
    query = replace(query, service=replace(query.service, peer=target.peer))
    return r.PreparedQueryExecuteRemoteRequest(
        query=query, limit=request.limit, connect=request.connect, **{**options, "datacenter": target.datacenter}
    )


# --- Endpoints ---


def install(server: ServerContext, guard: Guard | None) -> None:
    executor = PreparedQueryExecutor(
        reader=server.reader,
        datacenter=server.options.datacenter,
        rng=server.rng,
        forward_to_datacenter=partial(server.datacenters.call, max_silence_seconds=_MAX_SILENCE_SECONDS),
        reachable_datacenters=server.datacenters.list_reachable_by_distance,
        guard=guard,
    )
    for method in (methods.PREPARED_QUERY_APPLY, methods.PREPARED_QUERY_APPLY_SPLIT):
        server.add_endpoint(method, partial(_apply, server), rule=Rule(check=_check_apply), is_write=True)
    server.add_read(
        methods.PREPARED_QUERY_LIST,
        lambda reply: reply.queries,
        lambda s, q: (
            s.queries.list_ending_with(q.query_suffixes, only_one=q.only_one) if q.query_suffixes else s.queries.list_all()
        ),
        rule=Rule(
            prepare=read_all_unless_visible(QUERY),
            filter=choose_after(_filter_list, lambda reply: reply.queries),
            may_hide=when_selecting(lambda request: request.query_suffixes, QUERY),
        ),
    )
    server.add_endpoint(methods.PREPARED_QUERY_GET, partial(_get, server), rule=Rule(filter=_filter_query), allow_stale=True)
    server.add_endpoint(
        methods.PREPARED_QUERY_EXPLAIN,
        partial(_explain, server),
        rule=Rule(filter=_filter_explanation, keeps_index=True),
        allow_stale=True,
    )
    # The executor filters the instances itself, before it decides about other datacenters.
    server.add_endpoint(
        methods.PREPARED_QUERY_EXECUTE,
        partial(_execute, server, executor),
        rule=Rule(filter=_report_to_caller, keeps_index=True),
        allow_stale=True,
        duration=server.metrics.prepared_query_execute,
    )
    server.add_endpoint(
        methods.PREPARED_QUERY_EXECUTE_REMOTE,
        partial(_execute_remote, server, executor),
        rule=Rule(filter=_report_to_caller, keeps_index=True),
        allow_stale=True,
    )


async def _apply(server: ServerContext, request: r.PreparedQueryRequest) -> str:
    return await server.propose(await server.reader.read(_validate_change, request), server.metrics.prepared_query_apply)


async def _get(server: ServerContext, request: r.PreparedQuerySpecificRequest) -> r.IndexedPreparedQueries:
    require_uuid(request.query_id, "prepared query")
    result = await server.blocking_queries.run_request(request, lambda store: store.queries.get(request.query_id))
    if result.value is None:
        raise NotFound("Query not found", kind=ErrorKind.QUERY_NOT_FOUND)
    return server.build_reply(r.IndexedPreparedQueries, request, result.index or 1, queries=[result.value])


async def _explain(server: ServerContext, request: r.PreparedQueryExecuteRequest) -> r.PreparedQueryExplainResponse:
    return server.build_reply(r.PreparedQueryExplainResponse, request, 0, query=await server.reader.read(_resolve, request))


async def _execute(
    server: ServerContext, executor: PreparedQueryExecutor, request: r.PreparedQueryExecuteRequest
) -> r.PreparedQueryExecuteResponse:
    query = await server.reader.read(_resolve, request)
    if len(query.dns.ttl) > MAX_DURATION_LENGTH:
        # An earlier release has stored it, and its agents would parse it for each DNS response.
        query = replace(query, dns=replace(query.dns, ttl=""))
    # A limit applies to the part that is drawn.
    response = await executor.execute(query, replace(request, limit=0) if query.service.splits else request)
    if not request.all_splits and response.splits:
        response = draw_part(response, executor.rng.random(), limit=max(request.limit, 0))
    return server.build_reply(partial(replace, response), request, 0)


async def _execute_remote(
    server: ServerContext, executor: PreparedQueryExecutor, request: r.PreparedQueryExecuteRemoteRequest
) -> r.PreparedQueryExecuteResponse:
    response = await executor.execute_remote(request)
    return server.build_reply(partial(replace, response), request, 0)


def _resolve(store: StateStore, request: r.PreparedQueryExecuteRequest) -> PreparedQuery:
    """Find a query by id or name, and fill in its template."""
    found = store.queries.find(request.query_id_or_name)
    if found is not None and is_template(found):
        require_render_limits(found, request.query_id_or_name)
    query = store.queries.resolve(request.query_id_or_name).value
    if query is None:
        raise NotFound("Query not found", kind=ErrorKind.QUERY_NOT_FOUND)
    return query


def _validate_change(store: StateStore, request: r.PreparedQueryRequest) -> c.PreparedQueryChange:
    query = request.query
    if query is None:
        raise InvalidRequest("Must provide a query")
    if request.op == "create":
        if query.id:
            raise InvalidRequest("ID must be empty when creating a new prepared query")
        query = replace(query, id=runtime.create_uuid())
    else:
        _require_existing_query(store, query.id)
        query = replace(query, id=fold(query.id))
    if request.op in ("create", "update"):
        validate_query(query)
        # A query without a name needs no token, so one that the state would reject must not reach the log.
        store.queries.validate(query)
    elif request.op == "delete":
        query = PreparedQuery(id=query.id)
    else:
        raise InvalidRequest(f"Unknown prepared query operation: {request.op}")
    if query.service.splits:
        return c.SplitQueryChange(replace(request, token="", query=query))
    return c.PreparedQueryChange(replace(request, token="", query=replace(query, service=replace(query.service, splits=None))))


def _require_existing_query(store: StateStore, query_id: str) -> None:
    try:
        require_uuid(query_id, "prepared query")
    except RequestFailed as error:
        raise InvalidRequest(f"Prepared Query lookup failed: {error.text}") from None
    if store.queries.get(query_id).value is None:
        raise InvalidRequest(f"Cannot modify non-existent prepared query: '{query_id}'")


def validate_query(query: PreparedQuery) -> None:
    """Raise `InvalidRequest` for a query that is invalid in any state."""
    if not (query.name or query.session or query.template.type):
        raise InvalidRequest("Invalid prepared query: Must be bound to a session")
    if query.session:
        try:
            require_uuid(query.session, "session")
        except RequestFailed:
            raise InvalidRequest("invalid session: index error: UUID must be 36 characters") from None
    if query.token == _HIDDEN:
        raise InvalidRequest(f"Invalid prepared query: Token is the placeholder {_HIDDEN} from a read. Set the secret itself.")
    if not query.service.service:
        raise InvalidRequest("Invalid prepared query: Must provide a Service name to query")
    nearest = query.service.failover.nearest_n
    if nearest < 0:
        raise InvalidRequest(f"Invalid prepared query: Bad NearestN '{nearest}', must be >= 0")
    if query.service.failover.targets and (nearest or query.service.failover.datacenters):
        raise InvalidRequest("Invalid prepared query: Targets cannot be populated with NearestN or Datacenters")
    if query.service.splits and (problem := find_split_problem(query.service.splits)):
        raise InvalidRequest(f"Invalid prepared query: {problem}")
    if query.dns.ttl:
        _validate_query_ttl(query.dns.ttl)
    if is_template(query):
        validate_template_syntax(query)


def _validate_query_ttl(text: str) -> None:
    try:
        ttl = Duration.parse(text)
    except InvalidDuration as error:
        raise InvalidRequest(f"Invalid prepared query: Bad DNS TTL '{text[:MAX_DURATION_LENGTH]}': {error}") from None
    if ttl < 0:
        raise InvalidRequest(f"Invalid prepared query: DNS TTL '{int(ttl)}', must be >=0")


# --- Rules: the id of a query without a name is a secret, so it needs no permission ---


def _is_named(query: PreparedQuery) -> bool:
    """Return whether a query can be found by name: it has a name, or it is a template, which matches names by prefix."""
    return bool(query.name or query.template.type)


def _check_apply(store: StateStore, call: Call[r.PreparedQueryRequest]) -> None:
    """Require write access to the prepared query's new name and to its current name."""
    request = call.request
    if request.query is None:
        return
    present = store.queries.get(request.query.id).value if request.query.id else None
    for query in (request.query, present):
        if query is not None and _is_named(query):
            call.require_stored(QUERY, Access.WRITE, query.name, request.query.name)


async def _report_to_caller(call: Call[object], reply: r.PreparedQueryExecuteResponse) -> r.PreparedQueryExecuteResponse:
    """Do not tell a request without a token that ACLs have hidden instances, even if the query has its own token."""
    return call.report_filtering(reply, reply.results_filtered_by_acls)


async def _filter_query(call: Call[object], reply: r.IndexedPreparedQueries) -> r.IndexedPreparedQueries:
    return replace(reply, queries=[_read(call, query) for query in reply.queries])


async def _filter_explanation(call: Call[object], reply: r.PreparedQueryExplainResponse) -> r.PreparedQueryExplainResponse:
    return replace(reply, query=_read(call, reply.query))


def _read(call: Call[object], query: PreparedQuery) -> PreparedQuery:
    if _is_named(query) and not call.allows(ACL, Access.WRITE):
        call.require_stored(QUERY, Access.READ, query.name)
    return _hide_token(call, query)


def _hide_token(call: Call[object], query: PreparedQuery) -> PreparedQuery:
    return query if not query.token or call.allows(ACL, Access.WRITE) else replace(query, token=_HIDDEN)


def _sees_query(call: Call[object], query: PreparedQuery) -> bool:
    return call.allows(QUERY, Access.READ, query.name)


async def _filter_list(call: Call[object], reply: r.IndexedPreparedQueries) -> r.IndexedPreparedQueries:
    """Remove the prepared queries that the token may not see. Only management tokens see queries without a name."""
    if call.allows(ACL, Access.WRITE):
        return reply
    named = [query for query in reply.queries if _is_named(query)]
    visible = await select(call, named, _sees_query)
    shown = [_hide_token(call, query) for query in visible]
    return call.mark_filtered(replace(reply, queries=shown)) if len(visible) < len(named) else replace(reply, queries=shown)


def _has_healthy(selected: Sequence[CheckServiceNode], query: PreparedQuery, *, is_panic: bool) -> bool:
    return bool(split_by_health(selected, build_policy(query.service))[0] if is_panic else selected)
