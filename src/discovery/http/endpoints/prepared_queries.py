"""`/v1/query`: prepared queries."""

from typing import Final

import msgspec

from discovery.base.errors import InvalidRequest
from discovery.http.lookups import services_of_query
from discovery.http.openapi.operation import COMMON, CONSISTENCY, READ, documented
from discovery.http.request.context import DONE, RequestContext
from discovery.http.request.json_body import DecodeError, Decoder
from discovery.http.response.cache_policy import PANIC, meta_headers
from discovery.http.response.reply import JSON, Reply
from discovery.http.routes import Route
from discovery.model.records import PreparedQuery, QueryDNS, QuerySplit
from discovery.model.rpc import methods
from discovery.model.rpc.requests import (
    DCSpecificRequest,
    IndexedPreparedQueries,
    PreparedQueryExecuteRequest,
    PreparedQueryRequest,
    PreparedQuerySpecificRequest,
    QuerySource,
)
from discovery.model.selection.splits import draw_part, weigh_parts
from discovery.tasks import runtime
from discovery.validation.dns_names import find_name_warnings

from .access import server_decides
from .results import InstanceWithNullLists, MetaInBody, list_meta_fields, nullify_instance_lists


class QueryExecuteReply(MetaInBody, frozen=True):
    """Reply of `execute`, with the fields in Consul's order."""

    service: str
    nodes: list[InstanceWithNullLists]
    dns: QueryDNS
    datacenter: str
    peer_name: str
    failovers: int
    splits: list[QuerySplit] | None = None


class QueryExplainReply(MetaInBody, frozen=True):
    """Reply of `explain`, with the fields in Consul's order."""

    query: PreparedQuery


_body: Final = Decoder(PreparedQuery)


@documented("Lists prepared queries.", params=READ, reply=list[PreparedQuery])
async def list_all(context: RequestContext) -> Reply:
    reply: IndexedPreparedQueries
    reply, cache_policy = await context.read(methods.PREPARED_QUERY_LIST, DCSpecificRequest(**context.query_options()))
    return await context.query_reply(reply.queries or [], reply, consistency=True, cache_policy=cache_policy)


@documented("Creates a prepared query.", params=COMMON, body=PreparedQuery, reply=dict[str, str])
async def create(context: RequestContext) -> Reply:
    query_id = await _apply(context, "create", await context.decode_body(_body))
    return context.json_reply({"ID": query_id})


@documented("Reads a prepared query.", subpath="{query}", params=READ, reply=list[PreparedQuery])
async def read(context: RequestContext) -> Reply:
    request = PreparedQuerySpecificRequest(query_id=context.subpath, **context.query_options())
    reply = await context.call(methods.PREPARED_QUERY_GET, request)
    return await context.query_reply(reply.queries, reply, consistency=True)


@documented("Updates a prepared query.", subpath="{query}", params=COMMON, body=PreparedQuery)
async def update(context: RequestContext) -> Reply:
    query = msgspec.structs.replace(await _decode_optional_body(context), id=context.subpath)
    await _apply(context, "update", query)
    return DONE


@documented("Deletes a prepared query.", subpath="{query}", params=COMMON)
async def delete(context: RequestContext) -> Reply:
    await _apply(context, "delete", PreparedQuery(id=context.subpath))
    return DONE


async def list_methods(_context: RequestContext) -> Reply:
    return Reply(200, b"{}", JSON, b"Allow: OPTIONS,GET,PUT,DELETE\r\n")


async def list_read_methods(_context: RequestContext) -> Reply:
    return Reply(200, b"{}", JSON, b"Allow: OPTIONS,GET\r\n")


async def _decode_optional_body(context: RequestContext) -> PreparedQuery:
    """Decode the query in the body. An empty body is an empty query, unlike in `create`."""
    try:
        data = await context.read_body()
        return _body.decode(data) if data else PreparedQuery()
    except DecodeError as error:
        raise InvalidRequest(f"Request decode failed: {error}") from None


async def _apply(context: RequestContext, operation: str, query: PreparedQuery) -> str:
    context.require_addressable(query.name)
    # The name of a template is only the start of the names that it matches.
    context.warn(find_name_warnings("prepared query", query.name.removesuffix(".") if query.template.type else query.name))
    method = methods.PREPARED_QUERY_APPLY_SPLIT if query.service.splits else methods.PREPARED_QUERY_APPLY
    return await context.call(method, PreparedQueryRequest(op=operation, query=query, **context.request_fields()))


def _build_execute_request(context: RequestContext, name: str) -> PreparedQueryExecuteRequest:
    agent = context.api.agent
    return PreparedQueryExecuteRequest(
        query_id_or_name=name,
        limit=_parse_limit(context),
        connect="connect" in context.params,
        source=context.query_source(),
        agent=QuerySource(datacenter=agent.datacenter, node=agent.node_name),
        **context.query_options(),
    )


def _parse_limit(context: RequestContext) -> int:
    text = context.params.get("limit")
    if not text:
        return 0
    digits = text.removeprefix("+")
    if not (digits.isascii() and digits.isdigit() and len(digits) < 19):
        raise InvalidRequest(f'Bad limit: strconv.Atoi: parsing "{text}": invalid syntax')
    return int(text)


@documented(
    "Executes a prepared query by ID or name.",
    subpath="{query}/execute",
    params=(*COMMON, *CONSISTENCY, "limit", "near", "connect", "cached", "weighted"),
    reply=QueryExecuteReply,
)
async def execute(context: RequestContext) -> Reply:
    request = _build_execute_request(context, context.require_subpath("Missing query ID or name"))
    is_weighted = "weighted" in context.params
    if request.use_cache or is_weighted:
        request = msgspec.structs.replace(request, all_splits=True)
    if request.use_cache:
        cached = await context.wait_for_servers(context.api.cache.get_simple(methods.PREPARED_QUERY_EXECUTE, request))
        reply = cached.reply
        cache_headers = cached.headers()
    else:
        reply = await context.call(methods.PREPARED_QUERY_EXECUTE, request)
        cache_headers = b""
    if reply.splits:
        reply = weigh_parts(reply) if is_weighted else draw_part(reply, runtime.current().rng.random(), limit=request.limit)
    context.query_result = reply
    # As in Consul, the instances of a cluster peer count as remote ones.
    origin = f"{reply.peer_name}.peer" if reply.peer_name else reply.datacenter
    body = QueryExecuteReply(
        service=reply.service,
        nodes=[nullify_instance_lists(item) for item in await context.translate(reply.nodes, origin) or ()],
        dns=reply.dns,
        datacenter=reply.datacenter,
        peer_name=reply.peer_name,
        failovers=reply.failovers,
        splits=reply.splits,
        **list_meta_fields(reply),
    )
    headers = meta_headers(reply, consistency=True) + cache_headers
    if reply.is_panic:
        context.api.metrics.health_service_panic.of(reply.service).inc()
        headers += PANIC
    return context.json_reply(body, headers=headers)


@documented(
    "Shows which prepared query a name resolves to, after template interpolation.",
    subpath="{query}/explain",
    params=(*COMMON, *CONSISTENCY),
    reply=QueryExplainReply,
)
async def explain(context: RequestContext) -> Reply:
    reply = await context.call(methods.PREPARED_QUERY_EXPLAIN, _build_execute_request(context, context.subpath))
    body = QueryExplainReply(
        query=reply.query,
        **list_meta_fields(reply),
    )
    return context.json_reply(body, headers=meta_headers(reply, consistency=True))


ROUTES: Final = (
    Route("/v1/query", {"GET": list_all, "POST": create}, server_decides, meta_on_error=True),
    Route(
        "/v1/query/", {"GET": read, "PUT": update, "DELETE": delete, "OPTIONS": list_methods}, server_decides, meta_on_error=True
    ),
    Route(
        "/v1/query/",
        {"GET": execute, "OPTIONS": list_read_methods},
        server_decides,
        suffix="/execute",
        literal_names=None,
        meta_on_error=True,
        uses=services_of_query,
    ),
    Route(
        "/v1/query/",
        {"GET": explain, "OPTIONS": list_read_methods},
        server_decides,
        suffix="/explain",
        literal_names=None,
        meta_on_error=True,
    ),
)
