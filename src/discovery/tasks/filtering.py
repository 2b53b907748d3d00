"""Filter expressions on the event loop, for the HTTP API and for RPC. `syntax.filters` parses and evaluates them."""

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from discovery.model.records import NodeService, ServiceNode, build_service_node
from discovery.model.rpc.methods import INTERNAL_SERVICE_DUMP, Method
from discovery.model.rpc.requests import (
    DCSpecificRequest,
    IndexedCheckServiceNodes,
    IndexedNodeServiceList,
    IndexedNodeServices,
    IndexedServices,
    QueryMeta,
    QueryOptions,
    ServiceDumpRequest,
)
from discovery.syntax.filters.evaluation import compile_filter
from discovery.tasks import in_batches, load_module, map_in_batches


async def load_parser() -> None:
    """Create the parser in a thread, unless this has been done. Call it before `compile_filter` on the event loop."""
    await load_module("discovery.syntax.filters.parser")


async def apply_filter[T](expression: str, record_type: type, items: Sequence[T]) -> list[T]:
    """Return the items that match `expression`, or all items if it is empty.

    Other tasks can run while a long list is filtered.
    """
    if not expression:
        return list(items)
    await load_parser()
    matches = compile_filter(expression, record_type)
    return await map_in_batches(lambda batch: list(filter(matches, batch)), items)


async def filter_node_services(expression: str, reply: IndexedNodeServices) -> IndexedNodeServices:
    """Return the node with its matching services. An invalid expression is an error even if the node does not exist."""
    found = reply.node_services
    matching = await apply_filter(expression, NodeService, list(((found and found.services) or {}).values()))
    if found is None or not expression:
        return reply
    return replace(reply, node_services=replace(found, services={service.id: service for service in matching}))


async def filter_node_service_list(expression: str, reply: IndexedNodeServiceList) -> IndexedNodeServiceList:
    """Return the node with its matching services, like `filter_node_services`, for a reply that has them as a list."""
    found = reply.node_services
    matching = await apply_filter(expression, NodeService, found.services or ())
    return reply if found.services is None else replace(reply, node_services=replace(found, services=matching))


def request_all_instances(request: DCSpecificRequest) -> tuple[Method[Any, Any], ServiceDumpRequest]:
    """Return the method and request whose reply `filter_services` needs to answer a filtered `Catalog.ListServices`."""
    options = {name: getattr(request, name) for name in QueryOptions.__struct_fields__ if name != "filter"}
    return INTERNAL_SERVICE_DUMP, ServiceDumpRequest(peer_name=request.peer_name, **options)


async def filter_services(request: DCSpecificRequest, dump: IndexedCheckServiceNodes) -> IndexedServices:
    """Return the names and tags of the instances that match both the request's expression and its node metadata.

    The expression may refer to the fields of `ServiceNode`.
    """
    await load_parser()
    matches = compile_filter(request.filter, ServiceNode)
    wanted_meta = (request.node_meta_filters or {}).items()
    tags_by_service: dict[str, dict[str, None]] = {}
    async for batch in in_batches(dump.nodes or ()):
        for item in batch:
            node = item.node
            service = item.service
            if (not wanted_meta or wanted_meta <= (node.meta or {}).items()) and matches(build_service_node(node, service)):
                tags_by_service.setdefault(service.service, {}).update(dict.fromkeys(service.tags))
    meta = {name: getattr(dump, name) for name in QueryMeta.__struct_fields__}
    return IndexedServices(services={name: list(tags) for name, tags in tags_by_service.items()}, **meta)
