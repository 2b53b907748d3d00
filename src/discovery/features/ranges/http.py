"""`/v1/operator/range/`: ranged prefixes, and the ranges that store their keys."""

from typing import Final

from discovery.base.errors import InvalidRequest
from discovery.http.endpoints.access import server_decides
from discovery.http.openapi.operation import COMMON, documented
from discovery.http.request.context import DONE, RequestContext
from discovery.http.request.json_body import Decoder
from discovery.http.request.query_string import parse_uint
from discovery.http.response.reply import Reply
from discovery.http.routes import Route
from discovery.model.records import Record
from discovery.model.rpc.requests import DCSpecificRequest

from .schema import control

_MISSING_PREFIX: Final = "Missing prefix"


class PrefixSettings(Record, frozen=True, kw_only=True):
    """Settings of a ranged prefix. An omitted setting gets its default on creation, and is left unchanged by an update.

    Sizes are in bytes. A `MaxSize` of 0 means no limit. `Depth` cannot be changed later. `SplitSize` applies only if `Depth` is
    greater than 0.
    """

    replicas: int | None = None
    max_size: int | None = None
    depth: int | None = None
    split_size: int | None = None


_settings_body: Final = Decoder(PrefixSettings)


@documented(
    "Lists ranged prefixes and ranges, including each range's replicas and health.", params=COMMON, reply=control.RangeList
)
async def list_ranges(context: RequestContext) -> Reply:
    return context.json_reply(await context.call(control.RANGE_LIST, DCSpecificRequest(**context.request_fields())))


@documented("Starts moving the keys under a prefix into a range.", subpath="{prefix}", params=COMMON, body=PrefixSettings)
async def create_ranged_prefix(context: RequestContext) -> Reply:
    prefix = context.require_subpath(_MISSING_PREFIX)
    settings = await context.decode_body(_settings_body)
    request = control.CreateRequest(
        prefix=prefix,
        replicas=settings.replicas,
        max_size=settings.max_size or 0,
        depth=settings.depth or 0,
        split_size=settings.split_size or 0,
        **context.request_fields(),
    )
    await context.call(control.RANGE_CREATE, request)
    return DONE


@documented("Updates a ranged prefix's settings.", subpath="{prefix}", params=COMMON, body=PrefixSettings)
async def update_ranged_prefix(context: RequestContext) -> Reply:
    prefix = context.require_subpath(_MISSING_PREFIX)
    settings = await context.decode_body(_settings_body)
    if settings.depth is not None:
        raise InvalidRequest("The depth of a ranged prefix cannot change. Delete the prefix and create it again.")
    request = control.UpdateRequest(
        prefix=prefix,
        replicas=settings.replicas,
        max_size=settings.max_size,
        split_size=settings.split_size,
        **context.request_fields(),
    )
    await context.call(control.RANGE_UPDATE, request)
    return DONE


@documented("Starts moving the keys under a ranged prefix back into the main group.", subpath="{prefix}", params=COMMON)
async def delete_ranged_prefix(context: RequestContext) -> Reply:
    request = control.DeleteRequest(prefix=context.require_subpath(_MISSING_PREFIX), **context.request_fields())
    await context.call(control.RANGE_DELETE, request)
    return DONE


@documented("Starts splitting a range at a key group and pins that boundary.", subpath="{key}", params=COMMON)
async def split_range(context: RequestContext) -> Reply:
    return await _set_boundary(context, cancel=False)


@documented("Allows the ranges at a key group to merge again.", subpath="{key}", params=COMMON)
async def cancel_range_split(context: RequestContext) -> Reply:
    return await _set_boundary(context, cancel=True)


async def _set_boundary(context: RequestContext, *, cancel: bool) -> Reply:
    request = control.SplitRequest(key=context.require_subpath("Missing key"), cancel=cancel, **context.request_fields())
    await context.call(control.RANGE_SPLIT, request)
    return DONE


@documented(
    "Starts moving all replicas off a server and lists the ones still on it.",
    subpath="{node}",
    params=COMMON,
    reply=control.DrainReply,
)
async def drain_server(context: RequestContext) -> Reply:
    return await _set_draining(context, cancel=False)


@documented("Allows a drained server to host replicas again.", subpath="{node}", params=COMMON, reply=control.DrainReply)
async def cancel_server_drain(context: RequestContext) -> Reply:
    return await _set_draining(context, cancel=True)


async def _set_draining(context: RequestContext, *, cancel: bool) -> Reply:
    request = control.DrainRequest(server=context.require_subpath("Missing server"), cancel=cancel, **context.request_fields())
    return context.json_reply(await context.call(control.RANGE_DRAIN, request))


@documented(
    "Recovers ranges from a surviving replica after quorum loss. Separate multiple IDs with commas. Writes may be lost.",
    subpath="{id}",
    params=COMMON,
    reply=control.RecoverReply,
)
async def recover_range(context: RequestContext) -> Reply:
    ids = tuple(map(parse_uint, context.require_subpath("Missing range ID").split(",")))
    request = control.RecoverRequest(ids=ids, **context.request_fields())
    return context.json_reply(await context.call(control.RANGE_RECOVER, request))


_CHANGE_SERVERS: Final = ("/v1/operator/raft/peer",)

ROUTES: Final = (
    Route("/v1/operator/range/list", {"GET": list_ranges}, server_decides, originals=("/v1/operator/raft/configuration",)),
    Route(
        "/v1/operator/range/prefix/",
        {"POST": create_ranged_prefix, "PUT": update_ranged_prefix, "DELETE": delete_ranged_prefix},
        server_decides,
        originals=_CHANGE_SERVERS,
    ),
    Route(
        "/v1/operator/range/drain/",
        {"PUT": drain_server, "DELETE": cancel_server_drain},
        server_decides,
        originals=_CHANGE_SERVERS,
    ),
    Route(
        "/v1/operator/range/split/", {"PUT": split_range, "DELETE": cancel_range_split}, server_decides, originals=_CHANGE_SERVERS
    ),
    Route("/v1/operator/range/recover/", {"POST": recover_range}, server_decides, originals=_CHANGE_SERVERS),
)
