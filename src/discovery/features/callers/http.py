"""`/v1/callers`: who uses a service, what a node uses, and which services or names are left over."""

from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from discovery.base.errors import DiscoveryError, InvalidRequest, NotFound
from discovery.daemon.control import Control
from discovery.dns.names import PreparedQueryLookup, classify_argument
from discovery.dns.uses import Uses
from discovery.http.endpoints.access import server_decides
from discovery.http.openapi.operation import COMMON, documented
from discovery.http.request.context import RequestContext
from discovery.http.response.reply import Reply
from discovery.http.routes import CATALOG_READS, Route, without_namespaces
from discovery.model.capabilities import is_unavailable
from discovery.model.rpc.methods import PREPARED_QUERY_EXECUTE
from discovery.model.rpc.requests import PreparedQueryExecuteRequest
from discovery.syntax.duration import Duration
from discovery.syntax.go_text import go_quote

from .schema import CALLERS_READ, UNUSED_SECONDS, Answer, ReadRequest

_QUESTIONS: Final = ("service", "node", "unused", "missing")


@documented(
    "Lists a service's callers, a node's lookups, unused services, or lookups for names with no instances.",
    params=(*COMMON, *_QUESTIONS, "since-age"),
    reply=Answer,
)
async def read_callers(context: RequestContext) -> Reply:
    request = await _resolve_name(context, _parse_request(context))
    try:
        reply = await context.call(CALLERS_READ, request)
    except DiscoveryError as error:
        if not is_unavailable(error):
            raise
        raise DiscoveryError("Callers are not recorded while servers run Consul. Migrate them first.", status=404) from None
    if (answer := reply.answer) is not None:
        return context.json_reply(replace(answer, end=reply.reported_until, time=answer.end))
    if reply.unreachable:
        problem = "Callers are not available now. These servers do not respond, or cannot read their records"
        raise DiscoveryError(f"{problem}: {', '.join(reply.unreachable)}", status=503)
    raise DiscoveryError(
        f"No server of datacenter {go_quote(request.datacenter)} records callers. "
        "Add callers { enabled = true } to the configuration of all agents, and restart them.",
        status=404,
    )


def _parse_request(context: RequestContext) -> ReadRequest:
    params = context.params
    if len(questions := [name for name in _QUESTIONS if name in params]) > 1:
        raise InvalidRequest(f"Invalid parameters: {questions[0]} and {questions[1]} are mutually exclusive")
    if empty := [name for name in ("service", "node") if name in params and not params.get(name)]:
        raise InvalidRequest(f"Invalid parameter {empty[0]}: it is empty. Omit it to get all callers.")
    default_seconds = UNUSED_SECONDS if "unused" in params else 0
    return ReadRequest(
        service=params.get("service"),
        node=params.get("node"),
        unused="unused" in params,
        missing="missing" in params,
        seconds=_parse_seconds(params.get("since")) if params.get("since") else default_seconds,
        **context.request_fields(),
    )


async def _resolve_name(context: RequestContext, request: ReadRequest) -> ReadRequest:
    """Replace a DNS name in `request` by the service under which DNS counts its lookups."""
    agent = context.api.agent
    assert isinstance(agent, Control)
    own = agent.datacenter
    lookup = classify_argument(request.service, agent.dns.zones, own, requested_datacenter=context.params.get("dc"))
    uses = Uses(own)
    uses.add(lookup)
    if isinstance(lookup, PreparedQueryLookup):
        query = PreparedQueryExecuteRequest(query_id_or_name=lookup.query, token=request.token, allow_stale=True)
        # A query that does not exist counts under its own name.
        with suppress(NotFound):
            result = await context.call(PREPARED_QUERY_EXECUTE, replace(query, datacenter=lookup.datacenter or own))
            uses.add_query_result(lookup, result)
    if use := next(iter(uses.found), None):
        return replace(request, service=use.service, datacenter=use.datacenter or own, peer=use.peer, query=use.detail)
    return request


def _parse_seconds(text: str) -> int:
    with suppress(ValueError, OverflowError):
        if (seconds := Duration.parse(text, with_days=True) // 10**9) > 0:
            return seconds
    raise InvalidRequest(f"Invalid since: {go_quote(text)} is not a duration of at least a second, such as 90m or 7d")


ROUTES: Final = without_namespaces(Route("/v1/callers", {"GET": read_callers}, server_decides, originals=CATALOG_READS))
