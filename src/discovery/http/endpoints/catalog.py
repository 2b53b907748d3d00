"""`/v1/catalog/`: queries for nodes and services, and their registration without an agent."""

from typing import Final

import msgspec

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.http.lookups import service_in_path, services_in_filter
from discovery.http.openapi.operation import CATALOG, COMMON, CONSISTENCY, INSTANCES, READ, documented
from discovery.http.request.cached_reads import read_cached
from discovery.http.request.context import RequestContext
from discovery.http.request.json_body import CATALOG_RULES, Decoder
from discovery.http.request.long_reports import MAX_REPORT_BYTES, cut_outputs
from discovery.http.request.query_string import parse_key_value_pairs
from discovery.http.response.reply import Reply
from discovery.http.routes import Route, without_namespaces
from discovery.model.deregister_everywhere import build_marker
from discovery.model.mesh.gateway_services import CATALOG_GATEWAY_SERVICES, GatewayService, IndexedGatewayServices
from discovery.model.records import Node, Record, ServiceNode
from discovery.model.rpc import methods
from discovery.model.rpc.requests import (
    DCSpecificRequest,
    DeregisterRequest,
    IndexedNodes,
    IndexedNodeServiceList,
    IndexedNodeServices,
    IndexedServiceNodes,
    KVSRequest,
    NodeServiceList,
    NodeServices,
    NodeSpecificRequest,
    QueryOptions,
    RegisterRequest,
    ServiceSpecificRequest,
)
from discovery.syntax.field_names import always
from discovery.tasks import runtime
from discovery.tasks.filtering import (
    apply_filter,
    filter_node_service_list,
    filter_node_services,
    filter_services,
    request_all_instances,
)
from discovery.validation.check_fields import find_catalog_warnings
from discovery.validation.unsupported_fields import find_service_gaps

from .access import server_decides
from .results import ask_for_order, sort_by_distance

MERGE: Final = "merge-central-config"

_register_body: Final = Decoder(RegisterRequest, CATALOG_RULES)


class DeregisterBody(DeregisterRequest, frozen=True, kw_only=True):
    """Body of `catalog/deregister`. The address is accepted but has no effect."""

    address: str = ""


_deregister_body: Final = Decoder(DeregisterBody)


@documented("Registers a node, and optionally a service and checks.", params=COMMON, body=RegisterRequest, reply=bool)
async def register(context: RequestContext) -> Reply:
    body = await context.decode_body(_register_body, to_catalog=True, min_limit=MAX_REPORT_BYTES)
    body = cut_outputs(body, context.api.options.max_body_size)
    context.require_addressable(body.node, body.service.service if body.service else "")
    datacenter = body.datacenter or context.datacenter
    request = msgspec.structs.replace(body, datacenter=datacenter, token=context.token, switched_by="", is_returning=False)
    await context.call(methods.CATALOG_REGISTER, request)
    context.warn(find_service_gaps(body.service))
    context.warn(find_catalog_warnings(body))
    warn_of_owning_agent(context, request)
    return context.boolean_reply(True)


def warn_of_owning_agent(context: RequestContext, request: RegisterRequest) -> None:
    """Add a warning if the node has an agent, whose next sync will undo this registration.

    A service with `EnableTagOverride` gets no such warning, because the agent keeps tags that were written to the catalog.
    """
    agent = context.api.agent
    service = request.service
    has_records = not service.enable_tag_override if service else request.check or request.checks
    if request.datacenter not in ("", agent.datacenter) or not agent.has_living_agent(request.node):
        return
    if has_records and service:
        name = f'the service "{service.id or service.service}"'
        remedy = "/v1/agent/service/register"
    elif has_records:
        name = "the checks"
        remedy = "/v1/agent/check/register"
    elif request.node_meta and not (service or request.skip_node_update):
        name = "NodeMeta"
        remedy = "the key node_meta"
    else:
        return
    text = f'The agent of the node "{request.node}" will undo this write of {name} at its next sync.'
    context.warn([f"{text} Use {remedy} at that agent, or a node without an agent."])


@documented("Deregisters a node, a service or a check.", params=COMMON, body=DeregisterBody, reply=bool)
async def deregister(context: RequestContext) -> Reply:
    body = await context.decode_body(_deregister_body)
    request = DeregisterRequest(
        datacenter=body.datacenter or context.datacenter,
        token=context.token,
        node=body.node,
        service_id=body.service_id,
        check_id=body.check_id,
    )
    await context.call(methods.CATALOG_DEREGISTER, request)
    return context.boolean_reply(True)


@documented("Lists datacenters, sorted by estimated round-trip time.", params=(*COMMON, *CONSISTENCY, "cached"), reply=list[str])
async def list_datacenters(context: RequestContext) -> Reply:
    """Return the datacenters that the agent's own datacenter knows. `?dc` has no effect."""
    request = QueryOptions(**context.consistency_options())
    if request.use_cache:
        cached = await context.wait_for_servers(context.api.cache.get_simple(methods.CATALOG_LIST_DATACENTERS, request))
        return context.json_reply(cached.reply, headers=cached.headers())
    return context.json_reply(await context.call(methods.CATALOG_LIST_DATACENTERS, request))


@documented("Lists nodes.", params=(*CATALOG, "filter", "near", "node-meta"), reply=list[Node])
async def list_nodes(context: RequestContext) -> Reply:
    request = ask_for_order(context, _build_datacenter_request(context))
    reply: IndexedNodes
    reply, cache_policy = await context.read(methods.CATALOG_LIST_NODES, request)
    items = await apply_filter(context.params.get("filter"), Node, reply.nodes)
    items = await sort_by_distance(context, items, lambda node: node.node)
    return await context.query_reply(items, reply, consistency=True, cache_policy=cache_policy)


@documented(
    "Lists service names and their tags.",
    params=(*CATALOG, "cached", "node-meta", "filter"),
    reply=dict[str, list[str]],
)
async def list_services(context: RequestContext) -> Reply:
    request = _build_datacenter_request(context)
    if expression := context.params.get("filter"):
        # Reject an invalid expression here, and before any wait.
        await apply_filter(expression, ServiceNode, ())
        request = msgspec.structs.replace(request, filter=expression)
        if request.use_cache or request.min_query_index:
            # All expressions can share this query. Otherwise each change would make a server filter the catalog once for each.
            dump = await read_cached(context, *request_all_instances(request))
            return await dump.to_reply((await filter_services(request, dump.reply)).services)
    result = await read_cached(context, methods.CATALOG_LIST_SERVICES, request)
    return await result.to_reply(result.reply.services)


@documented("Lists a service's instances.", subpath="{service}", params=(*INSTANCES, MERGE), reply=list[ServiceNode])
async def list_instances(context: RequestContext) -> Reply:
    return await _query_instances(context, connect=False)


@documented(
    "Lists a service's mesh-capable instances.",
    subpath="{service}",
    params=(*INSTANCES, MERGE),
    reply=list[ServiceNode],
)
async def list_connect_instances(context: RequestContext) -> Reply:
    return await _query_instances(context, connect=True)


async def _query_instances(context: RequestContext, *, connect: bool) -> Reply:
    request = ask_for_order(context, build_service_request(context, connect=connect))
    result = await read_cached(context, methods.CATALOG_SERVICE_NODES, request)
    reply: IndexedServiceNodes = result.reply
    context.found = (context.subpath,) if reply.service_nodes else ()
    items = await apply_filter(context.params.get("filter"), ServiceNode, reply.service_nodes)
    return await result.to_reply(await sort_by_distance(context, items, lambda instance: instance.node))


@documented(
    "Returns a node and a map of its services, keyed by service ID.",
    subpath="{node}",
    params=(*CATALOG, "filter"),
    reply=NodeServices | None,
)
async def read_node(context: RequestContext) -> Reply:
    request = await _prepare_node_request(context)
    reply: IndexedNodeServices
    reply, cache_policy = await context.read(methods.CATALOG_NODE_SERVICES, request)
    node_services = (await filter_node_services(context.params.get("filter"), reply)).node_services
    return await context.query_reply(node_services, reply, consistency=True, cache_policy=cache_policy)


@documented(
    "Returns a node and a list of its services.", subpath="{node}", params=(*CATALOG, "filter", MERGE), reply=NodeServiceList
)
async def read_node_services(context: RequestContext) -> Reply:
    request = msgspec.structs.replace(await _prepare_node_request(context), merge_central_config=MERGE in context.params)
    reply: IndexedNodeServiceList
    reply, cache_policy = await context.read(methods.CATALOG_NODE_SERVICE_LIST, request)
    node_services = (await filter_node_service_list(context.params.get("filter"), reply)).node_services
    return await context.query_reply(node_services, reply, consistency=True, cache_policy=cache_policy)


@documented("Lists the services that a gateway exposes.", subpath="{gateway}", params=READ, reply=list[GatewayService])
async def list_gateway_services(context: RequestContext) -> Reply:
    reply = await read_gateway_services(context)
    return await context.query_reply(reply.services, reply, consistency=True)


async def read_gateway_services(context: RequestContext) -> IndexedGatewayServices:
    """Return the readable services of the gateway in the path."""
    request = ServiceSpecificRequest(service_name=context.require_subpath("Missing gateway name"), **context.query_options())
    return await context.call(CATALOG_GATEWAY_SERVICES, request)


async def _prepare_node_request(context: RequestContext) -> NodeSpecificRequest:
    """Return the RPC request for the node in the path. For the agent's own node, first wait briefly for the agent's first sync.

    Otherwise an application that starts together with the agent could find the node missing or without services.
    """
    request = NodeSpecificRequest(node=context.require_subpath("Missing node name"), **context.catalog_options())
    agent = context.api.agent
    is_local = request.datacenter == agent.datacenter and not request.peer_name
    if is_local and fold(request.node) in (fold(agent.node_name), fold(agent.node_id)):
        await context.wait_for_servers(agent.wait_for_first_sync())
    return request


def _build_datacenter_request(context: RequestContext) -> DCSpecificRequest:
    filters = parse_key_value_pairs(context.params.get_all("node-meta"))
    return DCSpecificRequest(node_meta_filters=filters, **context.catalog_options())


def build_service_request(context: RequestContext, *, connect: bool = False, ingress: bool = False) -> ServiceSpecificRequest:
    """Return the request for the instances or checks of a service that the parameters describe."""
    tags = context.params.get_all("tag")
    return ServiceSpecificRequest(
        service_name=context.require_subpath("Missing service name"),
        service_tags=tags or None,
        tag_filter=bool(tags),
        connect=connect,
        ingress=ingress,
        merge_central_config=MERGE in context.params,
        node_meta_filters=parse_key_value_pairs(context.params.get_all("node-meta")),
        **context.catalog_options(),
    )


class DeregisterEverywhereBody(Record, frozen=True, kw_only=True):
    """Service to deregister."""

    datacenter: str = always(str)
    node: str = always(str)
    service_id: str = always(str)


_everywhere_body: Final = Decoder(DeregisterEverywhereBody)


@documented(
    "Deregisters a service from both the catalog and its agent.", params=COMMON, body=DeregisterEverywhereBody, reply=bool
)
async def deregister_everywhere(context: RequestContext) -> Reply:
    """Write a marker to the KV store (`model.deregister_everywhere`), and then deregister the service.

    Otherwise its agent would register it again. The agent finds the marker later, so it need not run now.
    """
    body = await context.decode_body(_everywhere_body)
    if not body.node or not body.service_id:
        raise InvalidRequest("Must provide Node and ServiceID")
    common = {"datacenter": body.datacenter or context.datacenter, "token": context.token}
    marker = build_marker(body.node, body.service_id, runtime.time())
    await context.call(methods.KVS_APPLY, KVSRequest(op="set", dir_ent=marker, **common))
    await context.call(methods.CATALOG_DEREGISTER, DeregisterRequest(node=body.node, service_id=body.service_id, **common))
    return context.boolean_reply(True)


ROUTES: Final = (
    Route("/v1/catalog/datacenters", {"GET": list_datacenters}, server_decides),
    Route("/v1/catalog/nodes", {"GET": list_nodes}, server_decides, meta_on_error=True),
    *without_namespaces(
        Route("/v1/catalog/register", {"PUT": register}, server_decides),
        Route("/v1/catalog/deregister", {"PUT": deregister}, server_decides),
        Route(
            "/v1/catalog/deregister-everywhere",
            {"PUT": deregister_everywhere},
            server_decides,
            originals=("/v1/catalog/deregister", "/v1/agent/service/deregister/"),
        ),
        Route("/v1/catalog/services", {"GET": list_services}, server_decides, meta_on_error=True, uses=services_in_filter),
        Route("/v1/catalog/service/", {"GET": list_instances}, server_decides, meta_on_error=True, uses=service_in_path),
        Route("/v1/catalog/connect/", {"GET": list_connect_instances}, server_decides, meta_on_error=True, uses=service_in_path),
        Route("/v1/catalog/node/", {"GET": read_node}, server_decides, meta_on_error=True, uses=services_in_filter),
        Route(
            "/v1/catalog/node-services/", {"GET": read_node_services}, server_decides, meta_on_error=True, uses=services_in_filter
        ),
        Route("/v1/catalog/gateway-services/", {"GET": list_gateway_services}, server_decides, meta_on_error=True),
    ),
)
