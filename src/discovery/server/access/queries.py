"""Rules for prepared queries. The id of a query without a name is a secret, so it needs no permission."""

from typing import Final

from msgspec.structs import replace

from discovery.acl.permissions import ACL, QUERY, Access
from discovery.model import requests as r
from discovery.model.records import PreparedQuery

from .call import Call, select

_HIDDEN: Final = "<hidden>"


def _is_named(query: PreparedQuery) -> bool:
    """Return whether a query has a name, or is a template for all names that begin with its own."""
    return bool(query.name or query.template.type)


def check_apply(call: Call) -> None:
    """Require write access to the new name and the present one."""
    request: r.PreparedQueryRequest = call.request
    if request.query is None:
        return
    present = call.store.queries.get(request.query.id).value if request.query.id else None
    for query in (request.query, present):
        if query is not None and _is_named(query):
            call.require_stored(QUERY, Access.WRITE, query.name, request.query.name)


async def filter_query(call: Call, reply: r.IndexedPreparedQueries) -> r.IndexedPreparedQueries:
    return replace(reply, queries=[_read(call, query) for query in reply.queries])


async def filter_explanation(call: Call, reply: r.PreparedQueryExplainResponse) -> r.PreparedQueryExplainResponse:
    return replace(reply, query=_read(call, reply.query))


def _read(call: Call, query: PreparedQuery) -> PreparedQuery:
    if _is_named(query) and not call.allows(ACL, Access.WRITE):
        call.require_stored(QUERY, Access.READ, query.name)
    return _hide_token(call, query)


def _hide_token(call: Call, query: PreparedQuery) -> PreparedQuery:
    return query if not query.token or call.allows(ACL, Access.WRITE) else replace(query, token=_HIDDEN)


def _sees_query(call: Call, query: PreparedQuery) -> bool:
    return call.allows(QUERY, Access.READ, query.name)


async def filter_list(call: Call, reply: r.IndexedPreparedQueries) -> r.IndexedPreparedQueries:
    """Remove hidden queries. Only management tokens see all, including those without a name."""
    if call.allows(ACL, Access.WRITE):
        return reply
    named = [query for query in reply.queries if _is_named(query)]
    visible = await select(call, named, _sees_query)
    shown = [_hide_token(call, query) for query in visible]
    return call.mark_filtered(reply, queries=shown) if len(visible) < len(named) else replace(reply, queries=shown)
