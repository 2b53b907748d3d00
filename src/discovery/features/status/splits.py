"""Splits of prepared queries, with the shares that their parts get now."""

from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import fold
from discovery.http.request.context import RequestContext
from discovery.model.records import PreparedQuery, Record
from discovery.model.rpc import methods
from discovery.model.rpc.requests import DCSpecificRequest, PreparedQueryExecuteRequest
from discovery.model.selection.splits import format_splits, list_parts

from .schema import DEGRADED, DOWN


class SplitStatus(Record, frozen=True):
    """Prepared query with splits. `impact` is `DOWN` if no part gets traffic, and `DEGRADED` if a part has lost its share."""

    name: str
    service: str
    summary: str
    impact: str = ""


async def list_splits(context: RequestContext, datacenter: str, name: str = "") -> list[SplitStatus]:
    """Return the splits that the token may read: all, or those of the query or service `name`. Raises `DiscoveryError`."""
    request = DCSpecificRequest(datacenter=datacenter, token=context.token, allow_stale=True)
    queries = (await context.call(methods.PREPARED_QUERY_LIST, request)).queries or ()
    return [
        await _examine(context, datacenter, each)
        for each in sorted((each for each in queries if each.service.splits), key=lambda each: each.name)
        if not name or fold(name) in (fold(each.name), fold(each.service.service), each.id)
    ]


async def _examine(context: RequestContext, datacenter: str, query: PreparedQuery) -> SplitStatus:
    name = query.name or query.id
    service = query.service.service
    splits = query.service.splits or []
    start = f"{name} splits {service} as {format_splits(splits)}"
    if query.template.type:
        return SplitStatus(name, service, f"The template {start}.")
    request = PreparedQueryExecuteRequest(
        query_id_or_name=query.id, datacenter=datacenter, token=context.token, allow_stale=True, all_splits=True
    )
    try:
        reply = await context.call(methods.PREPARED_QUERY_EXECUTE, request)
    except DiscoveryError as error:
        # One query with an expired token must not hide the others.
        return SplitStatus(name, service, f"{start}, but cannot be executed: {error.text}", DEGRADED)
    parts = [each.split for each in list_parts(reply)]
    lost = [each for each in splits if each.weight and each not in parts]
    if lost and reply.results_filtered_by_acls:
        return SplitStatus(name, service, f"{start}. Your token cannot read all its instances.")
    if not parts:
        return SplitStatus(name, service, f"{start}, but no part with a weight has a healthy instance.", DOWN)
    total = sum(each.weight for each in parts)
    shares = ", ".join(f"{100 * each.weight / total:.3g}% to {'+'.join(each.tags or ())}" for each in parts)
    shares += f" in {reply.datacenter or reply.peer_name}" if reply.failovers else ""
    if not lost:
        return SplitStatus(name, service, f"{name} sends the lookups of {service}: {shares}.")
    return SplitStatus(name, service, f"{start}, but sends {shares}: {format_splits(lost)} has no healthy instance.", DEGRADED)
