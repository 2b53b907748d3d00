"""Counts the requests that look up a service, if a feature has asked for that (`model/lookups.py`).

The rule: a request counts once, unless it is rejected because of its token, or its client only inspects
(`model/read_purposes.py`). One that fails counts too, because its client depends on the service. One that waits is open until it
ends.

`Route.uses` tells which services a request names. They are stored with its cached response, so that the fast path can count a
later request when it arrives. Such a request may still reach a handler afterwards, for example after a change, and has
`HttpRequest.is_lookup_counted` then. The purpose is part of the cache key, like every header that is not known to be neutral.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from typing import Final
from urllib.parse import unquote

from discovery.acl.identity import TokenUnknown, is_lasting_refusal
from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import fold
from discovery.base.redaction import hide_credentials
from discovery.http.request.context import RequestContext
from discovery.http.routes import ListUses
from discovery.model.lookups import LookupCounter, Use, list_query_uses
from discovery.model.read_purposes import INSPECT, PURPOSE_HEADER, UPSTREAM, WATCH
from discovery.syntax.filters.syntax import MAX_LENGTH
from discovery.syntax.go_text import clean_text

_TOKEN_SECONDS: Final = 1.0
"""Longest wait for the accessor of a token that this agent does not know yet. The lookup then counts without it."""
_MAX_SHARED_LENGTH: Final = 256
"""Length at which a text is cut that all uses of a request share. A request can name thousands of services."""
_MAX_HELD: Final = 64
"""Number of services that one request keeps open. Further ones count each time that the blocking query is repeated."""
_NAME_IN_FILTER: Final = re.compile(r"""\bService(?:Name)?(?:["`]\])?\s*==\s*(?:"([^"]*)"|`([^`]*)`|([\w./]+))""")
"""Comparison with the name of a service, in any kind of record. One that is negated matches too, which hides no caller."""


def service_in_path(context: RequestContext) -> dict[Use, bool]:
    """Return the use of a route whose path ends with the name of a service."""
    return _list_uses(context, [context.subpath])


def services_in_filter(context: RequestContext) -> dict[Use, bool]:
    """Return the uses of a list of instances or checks. It is a lookup only for the services that `?filter` selects by name."""
    return _list_uses(context, find_filtered_names(context.params.get("filter")))


def services_in_parameters(context: RequestContext) -> dict[Use, bool]:
    """Return the uses of a route whose result `?service` or `?filter` can restrict to some services."""
    return _list_uses(context, [*context.params.get_all("service"), *find_filtered_names(context.params.get("filter"))])


def services_of_query(context: RequestContext) -> dict[Use, bool]:
    """Return the uses of the prepared query in the path."""
    return list_query_uses(
        hide_credentials(context.subpath), context.query_result, context.datacenter, context.api.agent.datacenter
    )


def find_filtered_names(expression: str) -> list[str]:
    """Return the names to which a filter expression compares that of a service."""
    return ["".join(groups) for groups in _NAME_IN_FILTER.findall(expression[:MAX_LENGTH])]


def _list_uses(context: RequestContext, names: Sequence[str]) -> dict[Use, bool]:
    if not names:
        return {}
    params = context.params
    tag = ""
    datacenter = ""
    peer = ""
    # Most requests have none of these parameters, and the routes of the agent ignore them.
    if not (params.keys().isdisjoint(("tag", "dc", "peer")) or context.path.startswith("/v1/agent/")):
        tag = ",".join(sorted(params.get_all("tag")))
        peer = params.get("peer")
        datacenter = "" if context.datacenter == context.api.agent.datacenter else context.datacenter
    found = set(map(fold, context.found))
    if "=" in "".join((*names, tag, datacenter, peer)):
        # A wrong separator in a URL makes the parameter `token` a part of one of these texts.
        *names, tag, datacenter, peer = map(hide_credentials, (*names, tag, datacenter, peer))
    tag = tag[:_MAX_SHARED_LENGTH]
    datacenter = datacenter[:_MAX_SHARED_LENGTH]
    peer = peer[:_MAX_SHARED_LENGTH]
    return {Use(name, "http", tag, "", datacenter, peer): name in found for name in map(fold, names) if name}


async def count_lookup[T](
    counter: LookupCounter, context: RequestContext, list_uses: ListUses, run: Callable[[], Awaitable[T]], *, waits: bool
) -> T:
    """Return the result of `run`, which calls the handler of a request, and count the request.

    `waits` says that it is a blocking query or a stream. That counts at its start, when it is still unknown what it will find.
    """
    request = context.request
    purpose = request.headers.get(PURPOSE_HEADER, "")
    if purpose == INSPECT:
        return await run()
    is_due = not request.is_lookup_counted
    uses = None
    accessor = None
    own_holds = ExitStack() if waits else None
    try:
        if is_due and own_holds is not None and (named := _apply_purpose(list_uses(context), purpose)):
            accessor = await _resolve_accessor(context)
            if accessor is not None:
                is_due = False
                hold_uses(counter, named, request.remote, accessor, request.holds or own_holds)
        result = await run()
        request.uses = uses = _apply_purpose(list_uses(context), purpose)
        if is_due and uses:
            accessor = await _resolve_accessor(context)
    except DiscoveryError as error:
        is_due = is_due and not is_lasting_refusal(error)
        raise
    finally:
        if own_holds is not None:
            own_holds.close()
        if is_due:
            if uses is None:
                uses = _apply_purpose(list_uses(context), purpose)
                accessor = _find_accessor(context)
            if request.holds is not None:
                hold_uses(counter, uses, request.remote, accessor or "", request.holds)
            else:
                for use, found in uses.items():
                    counter.count(use, request.remote, accessor or "", found)
    return result


def hold_uses(counter: LookupCounter, uses: dict[Use, bool], address: str, accessor: str, holds: ExitStack) -> None:
    """Count a request that waits for changes. It is open until `holds` is closed."""
    for number, (use, found) in enumerate(uses.items()):
        watched = use._replace(via="watch") if use.via == "http" else use
        if number < _MAX_HELD:
            holds.callback(counter.hold(watched, address, accessor, found))
        else:
            counter.count(watched, address, accessor, found)


def _apply_purpose(uses: dict[Use, bool], purpose: str) -> dict[Use, bool]:
    if not purpose:
        return uses
    if purpose == WATCH:
        return {use._replace(via="watch"): found for use, found in uses.items()}
    kind, _, source = purpose.partition(" ")
    if kind == UPSTREAM:
        detail = fold(clean_text(unquote(source[:_MAX_SHARED_LENGTH])))
        return {use._replace(via="upstream", detail=detail): found for use, found in uses.items()}
    return uses


def _find_accessor(context: RequestContext) -> str | None:
    """Return the accessor of the request's token, or None if this agent does not know the token."""
    try:
        return context.api.identities.find(context.token).known_accessor
    except DiscoveryError:
        return None


async def _resolve_accessor(context: RequestContext) -> str | None:
    """Return the accessor of the request's token: empty if it cannot be found out, and None if the request will be rejected."""
    if (accessor := _find_accessor(context)) is not None:
        return accessor
    try:
        async with asyncio.timeout(_TOKEN_SECONDS):
            return (await context.identify()).known_accessor
    except TokenUnknown:
        # A token may be valid only in the datacenter of the request.
        return None if context.datacenter == context.api.agent.datacenter else ""
    except DiscoveryError, TimeoutError:
        return ""
