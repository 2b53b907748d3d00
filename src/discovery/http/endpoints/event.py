"""`/v1/event/`: user events, which are distributed by gossip."""

import asyncio
from typing import Final

from discovery.acl.permissions import EVENT
from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import compute_event_index
from discovery.http.openapi.operation import BLOCKING, COMMON, documented
from discovery.http.request.context import RequestContext
from discovery.http.request.query_string import blocking_options
from discovery.http.response.reply import Reply
from discovery.http.routes import Route
from discovery.model.agent import UserEvent
from discovery.syntax.regular_expressions import InvalidPattern, compile_pattern

from .access import handler_decides, readable, server_decides
from .agent import wait_seconds

_MAX_PAYLOAD: Final = 65536
"""Maximum size of a payload in bytes. The gossip layer has a much lower limit and reports it with its own error."""


@documented(
    "Fires a user event, which is broadcast to all agents.",
    subpath="{name}",
    params=(*COMMON, "node", "service", "tag"),
    body=bytes,
    reply=UserEvent,
)
async def fire(context: RequestContext) -> Reply:
    name = context.require_subpath("Missing name")
    filters = {kind: context.params.get(kind) for kind in ("node", "service", "tag")}
    if filters["tag"] and not filters["service"]:
        raise InvalidRequest("Cannot provide tag filter without service filter")
    for kind, pattern in filters.items():
        try:
            compile_pattern(pattern)
        except InvalidPattern as error:
            raise InvalidRequest(f"Invalid {kind} filter: {error}") from None
    event = UserEvent(
        name=name,
        payload=await context.read_body(_MAX_PAYLOAD) or None,
        node_filter=filters["node"],
        service_filter=filters["service"],
        tag_filter=filters["tag"],
        version=1,
    )
    return context.json_reply(await context.api.agent.fire_event(event, datacenter=context.datacenter, token=context.token))


@documented(
    "Lists the most recent user events that the agent received.", params=("pretty", *BLOCKING, "name"), reply=list[UserEvent]
)
async def list_all(context: RequestContext) -> Reply:
    known_index = _parse_known_index(context)
    events, index = await _find_events(context)
    if known_index and index == known_index:
        try:
            async with asyncio.timeout(wait_seconds(context)):
                while index == known_index:
                    await context.api.agent.wait_for_event()
                    events, index = await _find_events(context)
        except TimeoutError:
            pass
    return context.json_reply(events, headers=b"X-Consul-Index: %d\r\n" % index)


def _parse_known_index(context: RequestContext) -> int:
    index = blocking_options(context.params).get("min_query_index", 0)
    assert isinstance(index, int)
    return index


async def _find_events(context: RequestContext) -> tuple[list[UserEvent], int]:
    """Return the events that match the parameters, and the index of the latest one."""
    name = context.params.get("name")
    events = await readable(context, EVENT, context.api.agent.events(), lambda event: event.name)
    events = [event for event in events if not name or event.name == name]
    return events, compute_event_index(events[-1].id) if events else 1


ROUTES: Final = (
    Route("/v1/event/fire/", {"PUT": fire}, server_decides, literal_names=None),
    Route("/v1/event/list", {"GET": list_all}, handler_decides),
)
