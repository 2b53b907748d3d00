"""`GET /v1/events/stream`: stream of catalog, health and KV changes, as server-sent events. Consul does not have this endpoint.

Each event contains the current state of one key, node, service or check. The event ID is the state index of the change. If
several objects changed at the same index, only the last event has the ID. So a client that reconnects in between misses none.

A client can continue a stream at any server with the last event ID that it received. If the server no longer has all changes
since then, it sends the event `reset`, and the client must read the complete state again.

Source of the format: HTML standard, "Server-sent events".
"""

import asyncio
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

import msgspec

from discovery.acl.identity import is_refusal
from discovery.base.errors import DiscoveryError, InvalidRequest
from discovery.http.lookups import services_in_parameters
from discovery.http.openapi.operation import COMMON, CONSISTENCY, documented
from discovery.http.request.context import RequestContext
from discovery.http.request.query_string import consistency_options, parse_uint
from discovery.http.response.reply import to_json
from discovery.http.routes import CATALOG_READS, Route
from discovery.model.rpc import methods
from discovery.model.rpc.requests import Change, ChangesReply, ChangesRequest
from discovery.syntax.duration import Nanoseconds

from .access import server_decides

if TYPE_CHECKING:
    from aiohttp.web import StreamResponse


KINDS: Final = ("key", "node", "service", "check")
_KEEPALIVE_INTERVAL_NS: Final = 15 * 10**9
"""Time without changes after which a comment is sent to keep the connection open."""
_MIN_WAIT_NS: Final = 1
"""Wait time of a blocking query that returns immediately. 0 would mean the default."""
_RETRY_PAUSE_SECONDS: Final = 1.0


@documented(
    "Streams changes to keys, nodes, services and checks.",
    params=(*COMMON, *CONSISTENCY, "index", "kind", "prefix", "node", "service"),
    reply="text/event-stream",
)
async def stream(context: RequestContext) -> StreamResponse:
    request = _build_request(context)
    last_index = request.min_query_index
    reply = await context.call(methods.INTERNAL_CHANGES, msgspec.structs.replace(request, max_query_time=_MIN_WAIT_NS))
    response = await context.start_stream("text/event-stream", {"Cache-Control": "no-cache"})
    if not last_index:
        await response.write(_encode_event("ready", _describe_start(reply), reply.index))
    excluded = reply.excluded
    while True:
        # New permissions can reveal a prefix that is left out.
        for event in _encode_changes(reply, last_index, is_reset=not reply.complete or reply.excluded != excluded):
            await response.write(event)
        last_index = reply.index
        excluded = reply.excluded
        changes = await _wait_for_changes(context, msgspec.structs.replace(request, min_query_index=last_index), response)
        if changes is None:
            return response
        reply = changes


def parse_change_filters(context: RequestContext) -> dict[str, Any]:
    """Return the fields of `ChangesRequest` that select changes. Raises `InvalidRequest`."""
    kinds = context.params.get_all("kind")
    for kind in kinds:
        if kind not in KINDS:
            raise InvalidRequest(f"Invalid kind '{kind}', must be one of: {', '.join(KINDS)}")
    params = context.params
    return {"kinds": kinds, "key_prefix": params.get("prefix"), "node": params.get("node"), "service": params.get("service")}


def _build_request(context: RequestContext) -> ChangesRequest:
    return ChangesRequest(
        **parse_change_filters(context),
        min_query_index=_parse_last_index(context),
        max_query_time=Nanoseconds(_KEEPALIVE_INTERVAL_NS),
        **consistency_options(context.params, "", use_cache=False, max_stale=0),
        **context.request_fields(),
    )


def _parse_last_index(context: RequestContext) -> int:
    """Return the index after which the stream starts, or 0 if it starts with the next change.

    The index may come from the header `Last-Event-ID`, which browsers send when they reconnect.
    """
    text = context.request.headers.get("Last-Event-ID", "") or context.params.get("index")
    try:
        return parse_uint(text) if text else 0
    except InvalidRequest:
        raise InvalidRequest("Invalid index") from None


async def _wait_for_changes(context: RequestContext, request: ChangesRequest, response: StreamResponse) -> ChangesReply | None:
    """Return the next changes. After an error, send its text to the client as a comment and retry.

    Return None if the stream has to end, because its token is not valid any more.
    """
    while True:
        try:
            return await context.call(methods.INTERNAL_CHANGES, request)
        except DiscoveryError as error:
            await response.write(b": %s\n\n" % error.text.replace("\n", " ").encode())
            if is_refusal(error):
                return None
            await asyncio.sleep(_RETRY_PAUSE_SECONDS)
            # The client learns at once that the servers respond again.
            request = msgspec.structs.replace(request, max_query_time=_MIN_WAIT_NS)


def _describe_start(reply: ChangesReply) -> dict[str, object]:
    """Return the data of the events `ready` and `reset`."""
    return {"Index": reply.index, "ExcludedPrefixes": reply.excluded} if reply.excluded else {"Index": reply.index}


def _encode_changes(reply: ChangesReply, last_index: int, *, is_reset: bool) -> Iterator[bytes]:
    if last_index and is_reset:
        yield _encode_event("reset", _describe_start(reply), None if reply.changes else reply.index)
    for next_position, change in enumerate(reply.changes, 1):
        is_last_at_index = next_position == len(reply.changes) or reply.changes[next_position].index != change.index
        yield _encode_event(change.kind, change, change.index if is_last_at_index else None)
    if last_index:
        # Only here has the client a state that really existed: an object that changed twice comes with its second change.
        yield b":\n\n"


def _encode_event(name: str, data: Change | dict[str, object], index: int | None) -> bytes:
    event_id = b"" if index is None else b"id: %d\n" % index
    return b"event: %s\n%sdata: %s\n\n" % (name.encode(), event_id, to_json(data))


ROUTES: Final = (
    Route(
        "/v1/events/stream",
        {"GET": stream},
        server_decides,
        streams=True,
        originals=("/v1/kv/", *CATALOG_READS),
        uses=services_in_parameters,
    ),
)
