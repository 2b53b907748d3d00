"""`/v1/internal/ui/`: queries of Consul's web UI. This API is not public, but other clients use it as well."""

from collections.abc import Sequence
from typing import Any, Final

from msgspec.structs import replace

from discovery.base.errors import RemoteError, is_unknown_method
from discovery.http.openapi.operation import CATALOG, READ, documented
from discovery.http.request.context import RequestContext
from discovery.http.response.cache_policy import CachePolicy
from discovery.http.response.reply import Reply
from discovery.http.routes import Route, without_namespaces
from discovery.model.mesh.gateway_services import INGRESS, GatewayService
from discovery.model.records import CheckServiceNode, GatewayConfig, ServiceSummary
from discovery.model.rpc import methods
from discovery.model.rpc.requests import (
    DCSpecificRequest,
    IndexedCheckServiceNodes,
    IndexedNodeDump,
    NodeInfo,
    NodeSpecificRequest,
    QueryMeta,
    QueryOptions,
    ServiceDumpRequest,
)
from discovery.model.service_summaries import SummaryBuilder
from discovery.tasks import in_batches, join_in_steps
from discovery.tasks.filtering import apply_filter

from .access import server_decides
from .catalog import read_gateway_services
from .results import nullify_check_lists, nullify_service_lists


@documented("Lists nodes with their services and checks.", params=(*CATALOG, "filter"), reply=list[NodeInfo])
async def list_nodes(context: RequestContext) -> Reply:
    reply: IndexedNodeDump
    reply, cache_policy = await context.read(methods.INTERNAL_NODE_DUMP, DCSpecificRequest(**context.catalog_options()))
    nodes = await apply_filter(context.params.get("filter"), NodeInfo, reply.dump)
    nodes = await join_in_steps([_nullify_node_lists(node)] for node in nodes)
    return await context.query_reply(nodes, reply, cache_policy=cache_policy)


@documented("Reads a node with its services and checks.", subpath="{node}", params=CATALOG, reply=NodeInfo)
async def read_node(context: RequestContext) -> Reply:
    request = NodeSpecificRequest(node=context.require_subpath("Missing node name"), **context.catalog_options())
    reply: IndexedNodeDump
    reply, cache_policy = await context.read(methods.INTERNAL_NODE_INFO, request)
    if not reply.dump:
        return context.not_found_reply(reply, cache_policy)
    return await context.query_reply(_nullify_node_lists(reply.dump[0]), reply, cache_policy=cache_policy)


def _nullify_node_lists(node: NodeInfo) -> NodeInfo:
    services = [nullify_service_lists(service) for service in node.services or ()]
    return replace(node, services=services, checks=[nullify_check_lists(check) for check in node.checks or ()])


@documented("Lists service summaries.", params=(*CATALOG, "filter"), reply=list[ServiceSummary])
async def list_services(context: RequestContext) -> Reply:
    expression = context.params.get("filter")
    if not expression and not context.params.get("peer"):
        summaries, meta, cache_policy = await _read_summaries(context, context.query_options())
        return await context.query_reply(summaries, meta, cache_policy=cache_policy)
    reply: IndexedCheckServiceNodes
    reply, cache_policy = await context.read(methods.INTERNAL_SERVICE_DUMP, ServiceDumpRequest(**context.catalog_options()))
    instances = await apply_filter(expression, CheckServiceNode, reply.nodes)
    return await context.query_reply(await summarize_services(instances), reply, cache_policy=cache_policy)


async def _read_summaries(
    context: RequestContext, options: dict[str, Any]
) -> tuple[list[ServiceSummary], QueryMeta, CachePolicy | None]:
    """Return the summaries of all services.

    If the server does not have the RPC method for them, as Consul's servers do, read all instances and compute the summaries
    here.
    """
    try:
        summaries, cache_policy = await context.read(methods.INTERNAL_SERVICE_SUMMARIES, QueryOptions(**options))
        return summaries.services, summaries, cache_policy
    except RemoteError as error:
        if not is_unknown_method(error):
            raise
    reply, cache_policy = await context.read(methods.INTERNAL_SERVICE_DUMP, ServiceDumpRequest(**options))
    return await summarize_services(reply.nodes), reply, cache_policy


@documented(
    "Lists a summary of each service that a gateway exposes.", subpath="{gateway}", params=READ, reply=list[ServiceSummary]
)
async def list_gateway_services(context: RequestContext) -> Reply:
    reply = await read_gateway_services(context)
    all_summaries, _, _ = await _read_summaries(context, context.request_fields())
    summaries = {summary.name: summary for summary in all_summaries}
    exposed = [
        replace(
            summaries.get(service.service.name, ServiceSummary(name=service.service.name)),
            gateway_config=GatewayConfig(addresses=_build_ingress_addresses(context, service)),
        )
        for service in reply.services
    ]
    return await context.query_reply(exposed, reply)


def _build_ingress_addresses(context: RequestContext, service: GatewayService) -> list[str] | None:
    if service.gateway_kind != INGRESS:
        return None
    hosts = service.hosts or [
        f"{service.service.name}.ingress.{context.datacenter}.{context.api.options.dns_domain.rstrip('.')}."
    ]
    return [f"{host}:{service.port}" for host in hosts]


async def summarize_services(instances: Sequence[CheckServiceNode]) -> list[ServiceSummary]:
    """Return one summary for each service name, sorted by name."""
    summaries: dict[str, SummaryBuilder] = {}
    async for batch in in_batches(instances):
        for instance in batch:
            name = instance.service.service
            if name not in summaries:
                summaries[name] = SummaryBuilder(name)
            summaries[name].add(instance)
    return [summaries[name].build() async for batch in in_batches(sorted(summaries)) for name in batch]


ROUTES: Final = without_namespaces(
    Route("/v1/internal/ui/nodes", {"GET": list_nodes}, server_decides, meta_on_error=True),
    Route("/v1/internal/ui/node/", {"GET": read_node}, server_decides, meta_on_error=True),
    Route("/v1/internal/ui/services", {"GET": list_services}, server_decides, meta_on_error=True),
    Route("/v1/internal/ui/gateway-services-nodes/", {"GET": list_gateway_services}, server_decides, meta_on_error=True),
)
