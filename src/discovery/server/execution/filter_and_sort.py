"""Filter expressions and sorting by distance for reads. Consul's agents leave both to the servers; ours apply them themselves.

The first server that receives the request removes the filter and the *origin*, which is the node from which distances are
measured. It executes this *plain* request, and then filters and sorts the reply. So an expression sees only what the token may
read, and queries with different expressions share one read. It also works if the leader or the other datacenter runs a release
that ignores filters. Only a reply from another datacenter is sorted there, because that datacenter has the coordinates.

Source: the RPC endpoints of Consul. Its other methods ignore `Filter` and `Source`, although its agents send them.
"""

from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.base.structs import name_field
from discovery.model.records import CRITICAL, MAINTENANCE, PASSING, CheckServiceNode, NodeCoordinate
from discovery.model.rpc.delegate import WatchedReply
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import (
    IndexedCheckServiceNodes,
    QueryMeta,
    QueryOptions,
    QuerySource,
    ServiceSpecificRequest,
    SourcedQuery,
)
from discovery.model.selection.distance import measure_from
from discovery.replication.store_reader import StoreReader
from discovery.state.catalog_state import CatalogState
from discovery.tasks import in_batches, release_in_steps, sort_in_steps
from discovery.tasks.filtering import apply_filter

_NO_FILTER: Final = {"filter": "", "health_filter_type": 0}
_HEALTH_FILTERS: Final = {
    1: f"not Checks.Status == {CRITICAL} and not Checks.Status == {MAINTENANCE}",
    2: f"not Checks.Status != {PASSING}",
}
"""Expression for each value of `ServiceSpecificRequest.health_filter_type`."""


class FilterAndSort[Request, Reply](msgspec.Struct, frozen=True):
    """Describes how the reply of one RPC method is filtered by an expression and sorted by distance.

    `filter` takes the request and the unfiltered reply, and returns the filtered reply. `node_of` returns the node of a row, if
    the method sorts by distance. `find_source` is set if the method's own reply does not have fields that an expression can use.
    It returns a different method and request, whose reply `filter` then gets.
    """

    filter: Callable[[Request, Any], Awaitable[Reply]]
    node_of: Callable[[Any], str] | None = None
    find_source: Callable[[Request], tuple[Method[Any, Any], Any]] | None = None


def filter_rows[ReplyT: QueryMeta](
    get_list: Callable[[ReplyT], object], row_type: type
) -> Callable[[QueryOptions, object], Awaitable[ReplyT]]:
    """Return a function that filters one list of a reply by the request's expression on the fields of `row_type`."""
    field = name_field(get_list)

    async def filter_reply(request: QueryOptions, reply: Any) -> Any:
        return replace(reply, **{field: await apply_filter(request.filter, row_type, getattr(reply, field))})

    return filter_reply


async def filter_instances(request: ServiceSpecificRequest, reply: IndexedCheckServiceNodes) -> IndexedCheckServiceNodes:
    """Filter service instances by the request's expression and by its health filter. Raises `InvalidRequest`."""
    nodes = await apply_filter(request.filter, CheckServiceNode, reply.nodes)
    if kind := request.health_filter_type:
        if kind not in _HEALTH_FILTERS:
            raise InvalidRequest(f"unknown HealthFilterType {kind}, expected 0, 1 or 2")
        nodes = await apply_filter(_HEALTH_FILTERS[kind], CheckServiceNode, nodes)
    return replace(reply, nodes=nodes)


def needs_filter_or_sort(request: object, datacenter: str) -> bool:
    """Return whether a request has a filter expression, or asks a server of `datacenter` to sort the result by distance."""
    return isinstance(request, QueryOptions) and bool(_has_filter(request) or _find_origin(request, datacenter))


def _has_filter(request: QueryOptions) -> bool:
    return bool(request.filter or getattr(request, "health_filter_type", 0))


def _find_origin(request: QueryOptions, datacenter: str) -> str:
    if not isinstance(request, SourcedQuery) or not request.source.node or request.peer_name:
        # The nodes of a cluster peer have no coordinates, even if local nodes have the same names.
        return ""
    return request.source.node if {request.datacenter, request.source.datacenter} <= {"", datacenter} else ""


async def read_filtered_and_sorted(
    call: Callable[[Method[Any, Any], Any], Awaitable[WatchedReply[Any]]],
    method: Method[Any, Any],
    request: Any,
    *,
    filter_and_sort: FilterAndSort[Any, Any],
    field: str,
    datacenter: str,
    reader: StoreReader,
) -> WatchedReply[Any]:
    """Execute the request without its filter and sorting by `call`, then filter and sort the reply's list `field`.

    Raises `DiscoveryError`.
    """
    origin = _find_origin(request, datacenter)
    has_filter = _has_filter(request)
    plain = replace(request, source=QuerySource()) if origin else request
    if has_filter:
        plain = replace(plain, **{name: empty for name, empty in _NO_FILTER.items() if hasattr(plain, name)})
        if filter_and_sort.find_source is not None:
            method, plain = filter_and_sort.find_source(plain)
        if request.min_query_index:
            # An invalid expression must fail before the wait.
            await filter_and_sort.filter(request, method.reply_type())
    watched = await call(method, plain)
    reply = await filter_and_sort.filter(request, watched.reply) if has_filter else watched.reply
    if filter_and_sort.node_of is not None and origin:
        rows = await _sort(getattr(reply, field), filter_and_sort.node_of, origin, reader)
        reply = reply if rows is getattr(reply, field) else replace(reply, **{field: rows})
    if reply is watched.reply:
        return watched
    await release_in_steps(watched.reply, keep=reply)
    # The shared encodings of the plain result do not fit this reply, and its watch does not cover the coordinates.
    return WatchedReply(reply, None if origin else watched.watch)


def _list_coordinates(store: CatalogState, nodes: Iterable[str]) -> list[NodeCoordinate]:
    return [each for node in nodes for each in store.coordinates.list_for_node(node).value]


async def _sort(rows: list[Any], node_of: Callable[[Any], str], origin: str, reader: StoreReader) -> list[Any]:
    known = await reader.catalog.read(_list_coordinates, [origin])
    if not known:
        return rows
    async for batch in in_batches(rows):
        known += await reader.catalog.read(_list_coordinates, map(node_of, batch))
    distance_to = measure_from(origin, known)
    return rows if distance_to is None else await sort_in_steps(rows, lambda row: distance_to(node_of(row)))
