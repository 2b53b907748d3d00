"""`/v1/health/`: health checks, and services with their health checks."""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.http.lookups import service_in_path, services_in_filter
from discovery.http.openapi.operation import CATALOG, CHECKS, INSTANCES, documented
from discovery.http.request.cached_reads import ReadResult, read_cached
from discovery.http.request.context import RequestContext
from discovery.http.request.query_string import parse_key_value_pairs
from discovery.http.response.reply import Reply
from discovery.http.routes import Route, without_namespaces
from discovery.model.records import CheckServiceNode, HealthCheck
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import ROW_BYTES
from discovery.model.rpc.requests import (
    ChecksInStateRequest,
    IndexedCheckServiceNodes,
    IndexedHealthChecks,
    NodeSpecificRequest,
    QueryOptions,
    ServiceDumpRequest,
    ServiceSpecificRequest,
)
from discovery.model.selection.instances import Policy, Selection, decide_panic, select_instances
from discovery.syntax.filters.syntax import FilterError
from discovery.tasks import Pauses, in_batches
from discovery.tasks.filtering import apply_filter

from .access import server_decides
from .catalog import MERGE, build_service_request
from .results import ask_for_order, sort_by_distance


@documented(
    "Lists a node's health checks.", subpath="{node}", params=(*CATALOG, "filter", "status-times"), reply=list[HealthCheck]
)
async def list_node_checks(context: RequestContext) -> Reply:
    node = context.require_subpath("Missing node name")
    request = NodeSpecificRequest(node=node, with_times="status-times" in context.params, **context.catalog_options())
    return await _query_checks(context, methods.HEALTH_NODE_CHECKS, request)


@documented("Lists a service's health checks.", subpath="{service}", params=CHECKS, reply=list[HealthCheck])
async def list_service_checks(context: RequestContext) -> Reply:
    # This endpoint has no parameter `tag`, and Consul's servers reject a request with tags.
    request = replace(build_service_request(context), service_tags=None, tag_filter=False, merge_central_config=False)
    return await _query_checks(context, methods.HEALTH_SERVICE_CHECKS, request)


@documented(
    "Lists health checks with the given status.", subpath="{state}", params=(*CHECKS, "status-times"), reply=list[HealthCheck]
)
async def list_checks_in_state(context: RequestContext) -> Reply:
    request = ChecksInStateRequest(
        state=context.require_subpath("Missing check state"),
        with_times="status-times" in context.params,
        node_meta_filters=parse_key_value_pairs(context.params.get_all("node-meta")),
        **context.catalog_options(),
    )
    return await _query_checks(context, methods.HEALTH_CHECKS_IN_STATE, request)


async def _query_checks[QueryT: QueryOptions](
    context: RequestContext, method: methods.Method[QueryT, IndexedHealthChecks], request: QueryT
) -> Reply:
    reply, cache_policy = await context.read(method, request)
    if method == methods.HEALTH_SERVICE_CHECKS and reply.health_checks:
        context.found = (context.subpath,)
    items = await apply_filter(context.params.get("filter"), HealthCheck, reply.health_checks)
    items = await sort_by_distance(context, items, lambda check: check.node)
    return await context.query_reply(items, reply, consistency=True, cache_policy=cache_policy)


@documented(
    "Lists a service's instances and their health checks.",
    subpath="{service}",
    params=(*INSTANCES, "passing", "prefer-zone", "status-times", MERGE),
    reply=list[CheckServiceNode],
)
async def list_instances(context: RequestContext) -> Reply:
    return await _query_instances(context)


@documented(
    "Lists a service's mesh-capable instances and their health checks.",
    subpath="{service}",
    params=(*INSTANCES, "passing", "status-times", MERGE),
    reply=list[CheckServiceNode],
)
async def list_connect_instances(context: RequestContext) -> Reply:
    return await _query_instances(context, connect=True)


@documented(
    "Lists the ingress gateways for a service and their health checks.",
    subpath="{service}",
    params=(*INSTANCES, "passing", MERGE),
    reply=list[CheckServiceNode],
)
async def list_ingress_instances(context: RequestContext) -> Reply:
    return await _query_instances(context, ingress=True)


def _build_policy(context: RequestContext, request: ServiceSpecificRequest) -> Policy | None:
    """Return how to select the instances, or None if the caller wants all of them."""
    only_passing = "passing" in context.params
    if "prefer-zone" not in context.params or request.connect or request.ingress:
        return Policy(only_passing=True) if only_passing else None
    is_local = context.datacenter == context.api.agent.datacenter and not request.peer_name
    return Policy(only_passing, locality=context.api.options.locality if is_local else None)


async def _query_instances(context: RequestContext, *, connect: bool = False, ingress: bool = False) -> Reply:
    request = build_service_request(context, connect=connect, ingress=ingress)
    if "status-times" in context.params:
        request = replace(request, with_times=True)
    # For a request with tags, Consul's servers return the instances of the service instead of its gateways.
    if gateway_tags := request.list_required_tags() if ingress else []:
        request = replace(request, service_tags=None, tag_filter=False)
    policy = _build_policy(context, request)
    result = await read_cached(context, methods.HEALTH_SERVICE_NODES, ask_for_order(context, request))
    reply: IndexedCheckServiceNodes = result.reply
    context.found = (context.subpath,) if reply.nodes else ()
    key = context.find_list_key(result.cache_policy) if policy or "filter" in context.params else None
    is_shared = key is not None or context.shared is not None

    async def select() -> Selection:
        items = await apply_filter(context.params.get("filter"), CheckServiceNode, reply.nodes)
        if gateway_tags:
            items = [item async for batch in in_batches(items) for item in batch if _matches(item, gateway_tags, {})]
        if policy:
            is_whole = len(items) == len(reply.nodes)
            return select_instances(items, policy, reply.panic or (None if is_whole else decide_panic(reply.nodes)))
        # The list of the reply is emptied after the response, so a shared selection needs a copy.
        return Selection(list(items) if is_shared else items)

    if key is not None:
        selection = await context.api.watched_lists.select_once(key, reply.nodes, (reply.index, reply.panic), select)
    elif context.shared is None:
        selection = await select()
    else:
        selection = await context.compute_once("selection", select, lambda found: len(found.instances) * ROW_BYTES)
    items, is_panic, *_ = selection
    items = await sort_by_distance(context, items, lambda item: item.node.node)
    return await result.to_reply(items, services_in_panic=[items[0].service.service] if is_panic else ())


@documented(
    "Lists all services with their instances and checks.", params=(*INSTANCES, "passing"), reply=dict[str, list[CheckServiceNode]]
)
async def list_services(context: RequestContext) -> Reply:
    """Return the instances of all services by service name. Consul does not have this endpoint."""
    result, by_name, services_in_panic = await read_services(context)
    return await result.to_reply(by_name, services_in_panic=services_in_panic)


async def read_services(
    context: RequestContext, *, names: Sequence[str] = ()
) -> tuple[ReadResult, dict[str, list[CheckServiceNode]], list[str]]:
    """Read the instances of all services, and select those that match the query parameters and, if given, the service `names`.

    Return the unfiltered result, a map from service name to selected instances, and the names of the services in panic (so few of
    their instances are healthy that unhealthy ones are returned too). Raises `DiscoveryError`.
    """
    folded_names = set(map(fold, names))
    filters = parse_key_value_pairs(context.params.get_all("node-meta"))
    tags = context.params.get_all("tag")
    only_passing = "passing" in context.params
    request = ServiceDumpRequest(with_times=True, **context.catalog_options())
    result = await read_cached(context, methods.INTERNAL_SERVICE_DUMP, request)
    reply: IndexedCheckServiceNodes = result.reply
    try:
        items = await apply_filter(context.params.get("filter"), CheckServiceNode, reply.nodes)
    except FilterError as error:
        raise InvalidRequest(str(error)) from None
    matching = [item async for batch in in_batches(items) for item in batch if _matches(item, tags, filters or {})]
    by_name: dict[str, list[CheckServiceNode]] = {}
    async for batch in in_batches(await sort_by_distance(context, matching, lambda item: item.node.node)):
        for item in batch:
            if not folded_names or fold(item.service.service) in folded_names:
                by_name.setdefault(item.service.service, []).append(item)
    context.found = list(by_name)
    return result, by_name, await _remove_failing(by_name, reply.nodes) if only_passing else []


async def _remove_failing(by_name: dict[str, list[CheckServiceNode]], catalog: Sequence[CheckServiceNode]) -> list[str]:
    """Remove the instances that `?passing` excludes, and the services that have no instance left.

    Return the names of the services in panic: so few of their instances are healthy that unhealthy ones are returned too.
    """
    whole: dict[str, list[CheckServiceNode]] = {fold(name): [] for name in by_name}
    async for batch in in_batches(catalog):
        for item in batch:
            whole.get(fold(item.service.service), []).append(item)
    services_in_panic = []
    pauses = Pauses()
    for name in list(by_name):
        await pauses.pause_if_due()
        by_name[name], is_panic, *_ = select_instances(by_name[name], Policy(only_passing=True), decide_panic(whole[fold(name)]))
        if is_panic:
            services_in_panic.append(name)
        elif not by_name[name]:
            del by_name[name]
    return services_in_panic


def _matches(item: CheckServiceNode, tags: list[str], node_meta: dict[str, str]) -> bool:
    present = {tag.lower() for tag in item.service.tags} if tags else set()
    meta = item.node.meta or {}
    return all(tag.lower() in present for tag in tags) and all(meta.get(key) == value for key, value in node_meta.items())


ROUTES: Final = without_namespaces(
    Route("/v1/health/node/", {"GET": list_node_checks}, server_decides, meta_on_error=True, uses=services_in_filter),
    Route("/v1/health/checks/", {"GET": list_service_checks}, server_decides, meta_on_error=True, uses=service_in_path),
    Route("/v1/health/state/", {"GET": list_checks_in_state}, server_decides, meta_on_error=True, uses=services_in_filter),
    Route("/v1/health/service/", {"GET": list_instances}, server_decides, uses=service_in_path),
    Route(
        "/v1/health/services",
        {"GET": list_services},
        server_decides,
        meta_on_error=True,
        originals=("/v1/catalog/services", "/v1/health/service/"),
        uses=services_in_filter,
    ),
    Route("/v1/health/connect/", {"GET": list_connect_instances}, server_decides, uses=service_in_path),
    Route("/v1/health/ingress/", {"GET": list_ingress_instances}, server_decides, uses=service_in_path),
)
