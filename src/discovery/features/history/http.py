"""The `/v1/history/` endpoints, which return recorded changes from this agent's history or from a server's."""

import re
from contextlib import suppress
from typing import Final

import msgspec

from discovery.base.errors import DiscoveryError, InvalidRequest
from discovery.base.identifiers import fold
from discovery.http.endpoints.access import server_decides
from discovery.http.openapi.operation import COMMON, documented
from discovery.http.request.context import ApiServices, RequestContext
from discovery.http.request.query_string import parse_uint
from discovery.http.response.reply import Reply
from discovery.http.routes import CATALOG_READS, Route, without_namespaces
from discovery.model.capabilities import is_unavailable
from discovery.model.records import Record
from discovery.syntax.duration import Duration
from discovery.syntax.go_text import go_quote
from discovery.syntax.timestamp import Timestamp
from discovery.tasks import runtime

from . import schema
from .reading.reader import HistoryReader
from .records import CATALOG, CHECKS, KV, OBJECTS
from .schema import HistoryReply, HistoryRequest

_DEFAULT_LIMIT: Final = 100
_NOT_IMPLEMENTED: Final = 501
_PERIOD: Final = (*COMMON, "since-time", "until", "agent", "optional")
_PAGING: Final = (*_PERIOD, "limit", "cursor", "after")
_FILTERS: Final = {
    CHECKS: ("service", "service-id", "node", "node-checks", "maintenance", "with-start"),
    CATALOG: ("service", "service-id", "node", "with-start"),
    KV: ("key", "prefix", "keys", "with-start"),
    OBJECTS: ("kind", "name"),
    schema.GAPS: (),
    schema.HEALTH: ("service", "service-id", "node"),
}
_ACL_LISTS: Final = ("tokens", "policies", "roles", "auth-methods", "binding-rules")
_OBJECT_READS: Final = (
    *(f"/v1/acl/{name}" for name in _ACL_LISTS),
    *("/v1/config/", "/v1/connect/intentions", "/v1/query", "/v1/session/list"),
)
_ALL_FILTERS: Final = frozenset(name for names in _FILTERS.values() for name in names)


class HistoryPage[RowsT](Record, frozen=True):
    """One page of the history recorded by the agent `node`. `start` is the time at which that history begins.

    - `more`: there may be more rows, even if this page is empty. Pass `cursor` to get the next page.
    - `reset`: the client must discard the rows from earlier pages.
    - `recorded`: whether the agent records values for the requested key.
    - `recorded_index`: the index up to which every change to the requested key is either recorded or covered by a gap.
    - `stopped_seconds`: how long recording has been interrupted, or None if it is running.
    - `unreachable`: servers that did not reply but may have a history. Set only if the request has the `optional` parameter and
      no history was found.
    """

    rows: RowsT
    cursor: str
    more: bool
    reset: bool
    node: str
    start: str
    recorded: bool | None = None
    stopped_seconds: int | None = None
    unreachable: list[str] | None = None
    recorded_index: int | None = None


class OwnHistory:
    """State that the agent shares with the handlers (`ApiServices.share`). `reader` is None if the history is disabled."""

    def __init__(self, _api: ApiServices) -> None:
        self.reader: HistoryReader | None = None

    def close(self) -> None:
        self.reader = None


@documented(
    "Lists past health check transitions.",
    params=(*_PAGING, *_FILTERS[CHECKS]),
    reply=HistoryPage[list[schema.CheckTransition]],
)
async def list_checks(context: RequestContext) -> Reply:
    return await _list_rows(context, CHECKS)


@documented(
    "Lists past changes to nodes and services.",
    params=(*_PAGING, *_FILTERS[CATALOG]),
    reply=HistoryPage[list[schema.CatalogChange]],
)
async def list_catalog(context: RequestContext) -> Reply:
    return await _list_rows(context, CATALOG)


@documented("Lists previous values of KV keys.", params=(*_PAGING, *_FILTERS[KV]), reply=HistoryPage[list[schema.KeyVersion]])
async def list_keys(context: RequestContext) -> Reply:
    return await _list_rows(context, KV)


@documented(
    "Lists past changes to config entries, intentions, tokens, policies, roles, prepared queries and sessions.",
    params=(*_PAGING, "kind-of-object", "name"),
    reply=HistoryPage[list[schema.ObjectChange]],
)
async def list_objects(context: RequestContext) -> Reply:
    return await _list_rows(context, OBJECTS)


@documented("Lists gaps in the recorded history.", params=_PAGING, reply=HistoryPage[list[schema.HistoryGap]])
async def list_gaps(context: RequestContext) -> Reply:
    return await _list_rows(context, schema.GAPS)


@documented(
    "Lists the periods when a service's instances had problems.",
    params=(*_PERIOD, *_FILTERS[schema.HEALTH]),
    reply=HistoryPage[list[schema.HealthPeriod]],
)
async def list_health(context: RequestContext) -> Reply:
    if missing := [name for name in ("service", "since") if not context.params.get(name)]:
        raise InvalidRequest(f"Missing parameter {missing[0]}: /v1/history/health requires service and since")
    if paging := [name for name in ("limit", "cursor", "after") if name in context.params]:
        raise InvalidRequest(f"Invalid parameter {paging[0]}: /v1/history/health is not paginated")
    return await _list_rows(context, schema.HEALTH)


@documented(
    "Erases the recorded values for a key or prefix from all agents.",
    params=(*COMMON, "key", "recurse", "forget"),
    reply=schema.ErasureStatus,
)
async def erase(context: RequestContext) -> Reply:
    return await _call_erase(context, is_check=False)


@documented(
    "Shows which agents have not yet completed an erasure.", params=(*COMMON, "key", "recurse"), reply=schema.ErasureStatus
)
async def read_erasure(context: RequestContext) -> Reply:
    return await _call_erase(context, is_check=True)


async def _call_erase(context: RequestContext, *, is_check: bool) -> Reply:
    params = context.params
    if "key" not in params:
        raise InvalidRequest("Missing parameter key: specify a key, or a prefix together with recurse")
    request = schema.EraseRequest(
        key=params.get("key"),
        is_prefix="recurse" in params,
        forgotten=params.get_all("forget"),
        is_check=is_check,
        **context.request_fields(),
    )
    return context.json_reply(await context.call(schema.HISTORY_ERASE, request))


async def _list_rows(context: RequestContext, table: str) -> Reply:
    request = _parse_request(context, table)
    agent = context.api.agent
    reader = context.api.share(OwnHistory).reader
    is_own = request.datacenter == agent.datacenter and fold(request.preferred_agent) in ("", fold(agent.node_name))
    if reader and is_own and not reader.is_copying:
        reply = await reader.read(request, await context.identify())
    else:
        reply = await _read_from_servers(context, request, is_optional="optional" in context.params)
    rows = msgspec.Raw(reply.rows or b"[]")
    page = HistoryPage(
        rows,
        reply.cursor,
        reply.more,
        reply.reset,
        reply.node,
        reply.start,
        reply.recorded,
        reply.stopped_seconds,
        reply.unreachable or None,
        reply.recorded_index,
    )
    return context.json_reply(page)


async def _read_from_servers(context: RequestContext, request: HistoryRequest, *, is_optional: bool) -> HistoryReply:
    try:
        reply = await context.call(schema.HISTORY_READ, request)
    except DiscoveryError as error:
        if not is_unavailable(error):
            raise
        if is_optional:
            return HistoryReply()
        raise DiscoveryError(
            "Some servers run Consul. Migrate them, or send the request to an agent that records a history.",
            status=_NOT_IMPLEMENTED,
        ) from None
    if reply.node or is_optional:
        return reply
    if reply.unreachable:
        names = ", ".join(reply.unreachable)
        raise DiscoveryError(
            f"No history is available right now. These servers are unreachable or cannot read their history: {names}", status=503
        )
    if request.required_agent:
        raise InvalidRequest(f"Invalid agent or cursor: {go_quote(request.required_agent)} is not a server with a history")
    raise DiscoveryError(
        f"No server of datacenter {go_quote(request.datacenter)} records a history. "
        'Add history { retention = "30d" } to the configuration of one or two servers, and restart them.',
        status=_NOT_IMPLEMENTED,
    )


# --- Parameters -----------------------------------------------------------------------------------------------------


def _parse_request(context: RequestContext, table: str) -> HistoryRequest:
    params = context.params
    # Reject unsupported filters. If they were ignored, the client would assume that the returned rows match them.
    if unknown := sorted(params.keys() & (_ALL_FILTERS | {"filter", "index"}) - set(_FILTERS[table])):
        raise InvalidRequest(f"Invalid parameter {unknown[0]}: /v1/history/{table} does not support it")
    if empty := [
        name for name in ("service", "service-id", "node", "key", "kind", "name") if name in params and not params.get(name)
    ]:
        raise InvalidRequest(f"Invalid parameter {empty[0]}: it is empty. Omit it to get all rows.")
    for first, second in (("after", "cursor"), ("key", "prefix")):
        if first in params and second in params:
            raise InvalidRequest(f"Invalid parameters: {first} and {second} are mutually exclusive")
    if "node-checks" in params and not params.get("service"):
        raise InvalidRequest("Invalid parameter node-checks: it requires the service parameter")
    since = _parse_time(context, "since")
    until = _parse_time(context, "until")
    if since is not None and until is not None and since > until:
        raise InvalidRequest("Invalid period: since is later than until")
    return HistoryRequest(
        table=table,
        service=params.get("service"),
        service_id=params.get("service-id"),
        node=params.get("node"),
        with_node_checks="node-checks" in params,
        only_maintenance="maintenance" in params,
        key=params.get("key"),
        prefix=params.get("prefix"),
        kind=params.get("kind"),
        name=params.get("name"),
        omits_values="keys" in params,
        since=since,
        until=until,
        with_start="with-start" in params,
        limit=_parse_limit(params.get("limit")),
        is_ascending="after" in params,
        cursor=params.get("after") or params.get("cursor"),
        agent=params.get("agent"),
        **context.request_fields(),
    )


def _parse_limit(text: str) -> int:
    with suppress(InvalidRequest):
        if 0 < (limit := parse_uint(text) if text else _DEFAULT_LIMIT) <= schema.MAX_ROWS:
            return limit
    raise InvalidRequest(f"Invalid limit: {go_quote(text)} is not a number from 1 to {schema.MAX_ROWS}")


def _parse_time(context: RequestContext, name: str) -> int | None:
    """Parse a timestamp or age parameter into a Unix time in microseconds. Return None if the parameter is missing."""
    if not (text := context.params.get(name)):
        return None
    with suppress(ValueError, OverflowError):
        if ":" in text:
            # An unescaped plus sign in the UTC offset is decoded as a space.
            return Timestamp.parse(re.sub(r" (?=\d\d:\d\d$)", "+", text)) // 1000
        if (age := Duration.parse(text, with_days=True)) >= 0:
            return (runtime.time_ns() - age) // 1000
    raise InvalidRequest(
        f"Invalid {name}: {go_quote(text)} is neither a time such as 2030-01-31T08:00:00Z nor an age such as 90m or 7d"
    )


ROUTES: Final = without_namespaces(
    Route("/v1/history/checks", {"GET": list_checks}, server_decides, originals=CATALOG_READS),
    Route("/v1/history/catalog", {"GET": list_catalog}, server_decides, originals=CATALOG_READS),
    Route("/v1/history/health", {"GET": list_health}, server_decides, originals=CATALOG_READS),
    Route("/v1/history/kv", {"GET": list_keys}, server_decides, originals=("/v1/kv/",)),
    Route("/v1/history/objects", {"GET": list_objects}, server_decides, originals=_OBJECT_READS),
    Route("/v1/history/erasure", {"GET": read_erasure, "PUT": erase}, server_decides, originals=("/v1/kv/",)),
    # Gaps reveal only when the agent was out of contact with the servers. This route must stay available when only some of the
    # other history routes are blocked.
    Route("/v1/history/gaps", {"GET": list_gaps}, server_decides, originals=("/v1/status/leader",)),
)
