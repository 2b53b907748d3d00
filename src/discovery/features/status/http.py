"""`/v1/internal/ui/`: status reads that Consul does not have."""

from typing import Final

from discovery.base.errors import InvalidRequest
from discovery.http.endpoints.access import handler_decides, server_decides
from discovery.http.endpoints.event_stream import parse_change_filters
from discovery.http.openapi.operation import COMMON, CONSISTENCY, READ, documented
from discovery.http.request.context import RequestContext
from discovery.http.request.query_string import parse_uint
from discovery.http.response.reply import Reply
from discovery.http.routes import CATALOG_READS, Route, without_namespaces
from discovery.model.records import Record
from discovery.model.rpc.requests import QueryOptions

from . import schema
from .lookup_diagnosis import DnsStatus, examine
from .schema import (
    INTERNAL_NODE_HEALTH,
    INTERNAL_RECENT_CHANGES,
    INTERNAL_SERVICE_HEALTH,
    INTERNAL_WRITE_ACCESS,
    KVS_LOCKS,
    KVS_SEARCH,
)
from .splits import SplitStatus, list_splits

_DEFAULT_LIMIT: Final = 100
_MAX_SEARCH_CHARACTERS: Final = 1024


class OmittedRows(Record, frozen=True):
    """Numbers of the services that `limit` has excluded, and of their instances. All of them are passing."""

    services: int
    instances: int


class ServiceHealthList(Record, frozen=True):
    """Rows of all services if `complete`, else the changed ones. `failed_nodes` is always complete.

    `is_partial`: the token may not read all services and nodes.
    """

    index: int
    complete: bool
    services: list[schema.HealthRow]
    removed: list[str]
    failed_nodes: list[schema.Problem]
    is_partial: bool
    omitted: OmittedRows | None = None


class NodeHealthList(Record, frozen=True):
    """Rows of all nodes if `complete`, else the changed ones. `is_partial`: the token may not read all services and nodes."""

    index: int
    complete: bool
    nodes: list[schema.HealthRow]
    removed: list[str]
    is_partial: bool


class RecentChangeList(Record, frozen=True):
    """Changes, newest first. Those of the keys under `unavailable_prefixes` are missing."""

    index: int
    changes: list[schema.RecentChange]
    unavailable_prefixes: list[str] | None = None
    restore: schema.RecentRestore | None = None


class KeyMatchList(Record, frozen=True):
    """Result of a search. `truncated`: there are more matches than the limit."""

    matches: list[schema.KeyMatch]
    truncated: bool


@documented("Lists services with a health summary of their instances.", params=(*READ, "since", "limit"), reply=ServiceHealthList)
async def list_service_health(context: RequestContext) -> Reply:
    limit = _parse_limit(context) if context.params.get("limit") else None
    reply = await context.call(INTERNAL_SERVICE_HEALTH, _build_rows_request(context))
    rows, omitted = _limit_rows(reply.rows, limit) if limit else (reply.rows, None)
    body = ServiceHealthList(reply.index, reply.complete, rows, reply.removed, reply.failed_nodes, reply.is_partial, omitted)
    return await context.query_reply(body, reply)


def _limit_rows(rows: list[schema.HealthRow], limit: int) -> tuple[list[schema.HealthRow], OmittedRows | None]:
    """Return the first `limit` rows and all later ones with a problem, a holder or overrides, and the totals of the others."""
    sizes = [row.passing for row in rows[limit:] if not _is_notable(row)]
    kept = rows[:limit] + [row for row in rows[limit:] if _is_notable(row)]
    return kept, OmittedRows(len(sizes), sum(sizes)) if sizes else None


def _is_notable(row: schema.HealthRow) -> bool:
    return bool(row.problem or row.holder or row.standby or row.overrides)


@documented("Lists the splits of prepared queries with their current shares.", params=COMMON, reply=list[SplitStatus])
async def read_splits(context: RequestContext) -> Reply:
    return context.json_reply(await list_splits(context, context.datacenter))


@documented("Lists nodes with a health summary of their service instances.", params=(*READ, "since"), reply=NodeHealthList)
async def list_node_health(context: RequestContext) -> Reply:
    reply = await context.call(INTERNAL_NODE_HEALTH, _build_rows_request(context))
    body = NodeHealthList(reply.index, reply.complete, reply.rows, reply.removed, reply.is_partial)
    return await context.query_reply(body, reply)


def _build_rows_request(context: RequestContext) -> schema.HealthRowsRequest:
    return schema.HealthRowsRequest(since=_parse_number(context, "since", 0), **context.query_options())


@documented(
    "Lists recent changes with their timestamps and previous statuses.",
    params=(*READ, "since", "limit", "kind", "prefix", "node", "service", "fold"),
    reply=RecentChangeList,
)
async def list_changes(context: RequestContext) -> Reply:
    since = _parse_number(context, "since", 0)
    limit = _parse_limit(context)
    filters = parse_change_filters(context)
    fold_below = filters["key_prefix"] if "fold" in context.params else None
    request = schema.RecentChangesRequest(since=since, limit=limit, fold_below=fold_below, **filters, **context.query_options())
    reply = await context.call(INTERNAL_RECENT_CHANGES, request)
    return await context.query_reply(
        RecentChangeList(reply.index, reply.changes, reply.unavailable or None, reply.restore), reply
    )


@documented("Searches key names and values.", params=(*COMMON, *CONSISTENCY, "q", "prefix", "limit"), reply=KeyMatchList)
async def search_keys(context: RequestContext) -> Reply:
    text = context.params.get("q")
    prefix = context.params.get("prefix")
    if not 0 < len(text) <= _MAX_SEARCH_CHARACTERS:
        raise InvalidRequest(f"Invalid q: the text to search for must have 1 to {_MAX_SEARCH_CHARACTERS} characters")
    request = schema.KeySearchRequest(text=text, prefix=prefix, limit=_parse_limit(context), **context.query_options())
    reply = await context.call(KVS_SEARCH, request)
    return await context.query_reply(KeyMatchList(reply.matches, reply.truncated), reply)


@documented(
    "Lists locked keys and the sessions that hold them.", params=(*COMMON, *CONSISTENCY), reply=dict[str, list[schema.HeldLock]]
)
async def list_locks(context: RequestContext) -> Reply:
    reply = await context.call(KVS_LOCKS, QueryOptions(**context.query_options()))
    return await context.query_reply({"Locks": reply.locks}, reply)


@documented(
    "Returns the default intention policy and a summary of the token's permissions.",
    params=COMMON,
    reply=schema.WriteAccess,
)
async def read_permissions(context: RequestContext) -> Reply:
    request = QueryOptions(allow_stale=True, **context.request_fields())
    return context.json_reply(await context.call(INTERNAL_WRITE_ACCESS, request))


@documented(
    "Lists servers with their load, zone, certificates, backup status and metrics for the last hour.",
    params=(*COMMON, "samples"),
    reply=schema.ServerReports,
)
async def list_servers(context: RequestContext) -> Reply:
    request = schema.ServerReportsRequest(with_samples="samples" in context.params, allow_stale=True, **context.request_fields())
    return context.json_reply(await context.call(schema.INTERNAL_SERVER_REPORTS, request))


@documented("Explains why a DNS name does or does not resolve on this agent.", subpath="{name}", params=COMMON, reply=DnsStatus)
async def read_dns_status(context: RequestContext) -> Reply:
    return context.json_reply(await examine(context, context.require_subpath("Missing service name")))


def _parse_limit(context: RequestContext) -> int:
    limit = _parse_number(context, "limit", _DEFAULT_LIMIT)
    if not 0 < limit <= schema.MAX_RESULTS:
        raise InvalidRequest(f"Invalid limit: {limit} is not between 1 and {schema.MAX_RESULTS}")
    return limit


def _parse_number(context: RequestContext, name: str, default: int) -> int:
    text = context.params.get(name)
    try:
        return parse_uint(text) if text else default
    except InvalidRequest:
        raise InvalidRequest(f'Invalid {name}: "{text}" is not an unsigned integer') from None


ROUTES: Final = without_namespaces(
    Route("/v1/internal/ui/service-health", {"GET": list_service_health}, server_decides, originals=CATALOG_READS),
    Route("/v1/internal/ui/node-health", {"GET": list_node_health}, server_decides, originals=CATALOG_READS),
    Route("/v1/internal/ui/changes", {"GET": list_changes}, server_decides, originals=("/v1/kv/", *CATALOG_READS)),
    Route(
        "/v1/internal/ui/dns-status/",
        {"GET": read_dns_status},
        handler_decides,
        originals=("/v1/health/service/", "/v1/agent/services", "/v1/agent/checks", "/v1/catalog/node/", "/v1/query/"),
    ),
    Route("/v1/internal/ui/splits", {"GET": read_splits}, server_decides, originals=("/v1/query", "/v1/query/")),
    Route("/v1/internal/ui/kv-search", {"GET": search_keys}, server_decides, originals=("/v1/kv/",)),
    Route(
        "/v1/internal/ui/locks",
        {"GET": list_locks},
        server_decides,
        originals=("/v1/kv/", "/v1/session/info/", "/v1/session/node/", "/v1/session/list"),
    ),
    Route(
        "/v1/internal/ui/servers",
        {"GET": list_servers},
        server_decides,
        originals=("/v1/agent/metrics", "/v1/operator/raft/configuration"),
    ),
    Route(
        "/v1/internal/ui/permissions",
        {"GET": read_permissions},
        server_decides,
        originals=("/v1/acl/token/self", "/v1/internal/acl/authorize"),
    ),
)
