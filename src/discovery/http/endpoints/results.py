"""Changes to results that several endpoints share: the order for `?near=`, and `null` for empty lists.

Consul's endpoints for transactions, prepared queries and the UI return `null` instead of an empty list of tags or checks.
"""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from discovery.base.identifiers import fold
from discovery.http.request.context import RequestContext
from discovery.model.records import CheckServiceNode, HealthCheck, Node, NodeService, Record
from discovery.model.rpc import methods
from discovery.model.rpc.requests import DCSpecificRequest, QueryMeta, QuerySource, SourcedQuery
from discovery.model.selection.distance import measure_from
from discovery.syntax.field_names import always
from discovery.tasks import in_batches, sort_in_steps


def ask_for_order[QueryT: SourcedQuery](context: RequestContext, request: QueryT) -> QueryT:
    """Let the servers apply `?near`, which saves reading the coordinates of all nodes.

    Not for a read that this agent may answer itself, or whose result callers with different origins may share.
    """
    if "near" not in context.params or request.allow_stale or request.use_cache or request.min_query_index or request.peer_name:
        return request
    context.is_sorted = True
    return replace(request, source=QuerySource(datacenter=context.datacenter, node=context.near))


async def sort_by_distance[T](context: RequestContext, items: list[T], node_of: Callable[[T], str]) -> list[T]:
    """Sort `items` by their distance from the node in `?near`. Return them unchanged without this parameter."""
    if "near" not in context.params or context.is_sorted or not (context.near and items):
        return items
    if context.params.get("peer"):
        context.warn(["The parameter ?near has no effect, because the nodes of a cluster peer have no network coordinates."])
        return items
    request = DCSpecificRequest(datacenter=context.datacenter, token=context.token)
    reply = await context.call(methods.COORDINATE_LIST_NODES, request)
    distance_to = measure_from(context.near, reply.coordinates)
    if distance_to is not None:
        return await sort_in_steps(items, lambda item: distance_to(node_of(item)))
    if not (context.api.identities.enabled and reply.coordinates):
        return items
    # The token may be missing the permission for this node, which Consul does not require. The servers have its coordinate.
    source = QuerySource(datacenter=context.datacenter, node=context.near)
    nodes = (await context.call(methods.CATALOG_LIST_NODES, replace(request, source=source))).nodes or ()
    order = [fold(node.node) async for batch in in_batches(nodes) for node in batch]
    ranks = dict(zip(order, range(len(order)), strict=True))
    return await sort_in_steps(items, lambda item: ranks.get(fold(node_of(item)), len(order)))


def nullify_service_lists(service: NodeService) -> NodeService:
    return service if service.tags else replace(service, tags=None)


def nullify_check_lists(check: HealthCheck) -> HealthCheck:
    return check if check.service_tags else replace(check, service_tags=None)


class MetaInBody(Record, frozen=True, kw_only=True):
    """Base of responses that have the metadata of their query as fields. These follow the fields of a subclass."""

    index: int
    last_contact: int
    known_leader: bool
    consistency_level: str
    not_modified: bool = always(bool)
    backend: int = always(int)
    results_filtered_by_acls: bool = always(bool, name="ResultsFilteredByACLs")


def list_meta_fields(meta: QueryMeta) -> dict[str, Any]:
    """Return `meta` as keyword arguments for `MetaInBody`. An index of 0 becomes 1, as in the header `X-Consul-Index`."""
    fields = {name: getattr(meta, name) for name in QueryMeta.__struct_fields__ if name in MetaInBody.__struct_fields__}
    return fields | {"index": meta.index or 1}


class InstanceWithNullLists(Record, frozen=True):
    """Service instance with its node and checks. Empty lists are null."""

    node: Node
    service: NodeService
    checks: list[HealthCheck] | None


def nullify_instance_lists(item: CheckServiceNode) -> InstanceWithNullLists:
    return InstanceWithNullLists(
        item.node, nullify_service_lists(item.service), [nullify_check_lists(check) for check in item.checks] or None
    )
