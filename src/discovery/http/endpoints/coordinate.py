"""`/v1/coordinate/`: network coordinates of nodes."""

import math
from typing import Final

from discovery.base.errors import DiscoveryError, InvalidRequest
from discovery.http.openapi.operation import COMMON, READ, documented
from discovery.http.request.context import DONE, RequestContext
from discovery.http.request.json_body import Decoder
from discovery.http.response.reply import Reply
from discovery.http.routes import Route
from discovery.model.records import NodeCoordinate
from discovery.model.rpc import methods
from discovery.model.rpc.requests import (
    CoordinateUpdateRequest,
    DatacenterMap,
    DCSpecificRequest,
    Empty,
    IndexedCoordinates,
    NodeSpecificRequest,
)

from .access import server_decides

DIMENSIONS: Final = 8
"""Length of the vector in Consul's network coordinates."""
_update_body: Final = Decoder(CoordinateUpdateRequest)


def _check_enabled(context: RequestContext) -> None:
    if not context.api.options.coordinates:
        raise DiscoveryError("Coordinate support disabled", status=401)


@documented("Lists WAN coordinates for the servers in all datacenters.", params=COMMON, reply=list[DatacenterMap])
async def list_datacenters(context: RequestContext) -> Reply:
    _check_enabled(context)
    return context.json_reply(await context.call(methods.COORDINATE_LIST_DATACENTERS, Empty()))


@documented("Lists LAN coordinates for all nodes.", params=(*READ, "segment"), reply=list[NodeCoordinate])
async def list_nodes(context: RequestContext) -> Reply:
    _check_enabled(context)
    reply: IndexedCoordinates
    reply, cache_policy = await context.read(methods.COORDINATE_LIST_NODES, DCSpecificRequest(**context.query_options()))
    return await context.query_reply(_filter_by_segment(context, reply), reply, cache_policy=cache_policy)


@documented("Reads a node's LAN coordinates.", subpath="{node}", params=(*READ, "segment"), reply=list[NodeCoordinate])
async def read_node(context: RequestContext) -> Reply:
    _check_enabled(context)
    reply: IndexedCoordinates
    reply, cache_policy = await context.read(
        methods.COORDINATE_NODE, NodeSpecificRequest(node=context.subpath, **context.query_options())
    )
    coordinates = _filter_by_segment(context, reply)
    if not coordinates:
        return context.not_found_reply(reply, cache_policy)
    return await context.query_reply(coordinates, reply, cache_policy=cache_policy)


def _filter_by_segment(context: RequestContext, reply: IndexedCoordinates) -> list[NodeCoordinate]:
    segment = context.params.get("segment")
    return [entry for entry in reply.coordinates if "segment" not in context.params or entry.segment == segment]


@documented("Updates a node's LAN coordinate.", params=COMMON, body=CoordinateUpdateRequest)
async def update_node(context: RequestContext) -> Reply:
    _check_enabled(context)
    body = await context.decode_body(_update_body)
    coord = body.coord
    if coord is None or len(coord.vec) != DIMENSIONS:
        raise InvalidRequest("incompatible coordinate")
    if not all(map(math.isfinite, (*coord.vec, coord.error, coord.adjustment, coord.height))):
        raise InvalidRequest("invalid coordinate")
    request = CoordinateUpdateRequest(node=body.node, segment=body.segment, coord=coord, **context.request_fields())
    await context.call(methods.COORDINATE_UPDATE, request)
    return DONE


ROUTES: Final = (
    Route("/v1/coordinate/datacenters", {"GET": list_datacenters}, server_decides),
    Route("/v1/coordinate/nodes", {"GET": list_nodes}, server_decides, meta_on_error=True),
    Route("/v1/coordinate/node/", {"GET": read_node}, server_decides, meta_on_error=True),
    Route("/v1/coordinate/update", {"PUT": update_node}, server_decides),
)
