"""Endpoints that Consul's client agents need for their proxies and gateways. Our agents read the entries themselves."""

from functools import partial

import msgspec

from discovery.acl.permissions import SERVICE
from discovery.features.mesh import schema
from discovery.local.central_merge import list_entry_names, merge_defaults
from discovery.model import methods
from discovery.model import requests as r
from discovery.model.gateway_services import INGRESS, TERMINATING, GatewayService, has_wildcard, list_gateway_services
from discovery.model.query import QueryResult
from discovery.model.records import NodeService, Proxy, Upstream
from discovery.server.access.call import READ, Call, Rule, keep, requires
from discovery.server.context import ServerContext
from discovery.state.store import StateStore

from . import access


def install(server: ServerContext) -> None:
    server.add_endpoint(
        schema.CONFIG_ENTRY_RESOLVE,
        partial(_resolve, server),
        rule=Rule(check=requires(SERVICE, READ, lambda request: request.name), filter=_filter_upstreams),
        allow_stale=True,
    )
    server.add_endpoint(
        schema.CATALOG_GATEWAY_SERVICES,
        partial(_list_gateway_services, server),
        rule=Rule(
            check=requires(SERVICE, READ, lambda request: request.service_name), filter=keep("services", _sees_linked, SERVICE)
        ),
        allow_stale=True,
    )


async def _resolve(server: ServerContext, request: schema.ServiceConfigRequest) -> schema.ServiceConfig:
    result = await server.blocking_queries.run_request(request, lambda: _merge_entries(server.store, request))
    proxy, meta = result.value
    configs = []
    for name, upstream in zip(request.upstream_service_names, proxy.upstreams or (), strict=True):
        gateway = {"mesh_gateway": {"Mode": upstream.mesh_gateway.mode}} if upstream.mesh_gateway.mode else {}
        if config := {**(upstream.config or {}), **gateway}:
            configs.append(schema.ResolvedUpstream(upstream=name, config=config))
    settings = {name: getattr(proxy, name) for name in schema.ServiceConfig.PROXY_FIELDS}
    return server.build_reply(
        schema.ServiceConfig,
        request,
        result.index or 1,
        proxy_config=proxy.config,
        upstream_configs=configs,
        meta=meta,
        **settings,
    )


def _merge_entries(store: StateStore, request: schema.ServiceConfigRequest) -> QueryResult[tuple[Proxy, dict[str, str] | None]]:
    """Return the settings of a proxy whose registration has none, and the `Meta` of its `service-defaults`."""
    upstreams = [
        Upstream(destination_name=each.service_name.name, destination_peer=each.peer) for each in request.upstream_service_names
    ]
    service = NodeService(service=request.name, proxy=Proxy(upstreams=upstreams, mesh_gateway=request.mesh_gateway))
    results = {name: store.config_entries.get(*name) for name in list_entry_names(service)}
    entries = {name: result.value or {} for name, result in results.items()}
    return QueryResult(
        max(result.index for result in results.values()),
        (merge_defaults(service, entries), entries["service-defaults", request.name].get("Meta")),
        tuple(topic for result in results.values() for topic in result.topics),
    )


async def _filter_upstreams(call: Call, reply: schema.ServiceConfig) -> schema.ServiceConfig:
    access.require_stored_names(call)
    visible = [each for each in reply.upstream_configs if call.allows(SERVICE, READ, each.upstream.service_name.name)]
    return msgspec.structs.replace(reply, upstream_configs=visible)


async def _list_gateway_services(server: ServerContext, request: r.ServiceSpecificRequest) -> schema.IndexedGatewayServices:
    def read() -> QueryResult[dict[str, object] | None]:
        results = [server.store.config_entries.get(kind, request.service_name) for kind in (INGRESS, TERMINATING)]
        entry = next((dict(result.value) for result in results if result.value), None)
        indexes, topics = [result.index for result in results], [topic for result in results for topic in result.topics]
        if entry is not None and has_wildcard(entry):
            summaries = server.store.catalog_reads.service_summaries()
            indexes.append(summaries.index)
            topics += summaries.topics
        return QueryResult(max(indexes), entry, tuple(topics))

    result = await server.blocking_queries.run_request(request, read)
    names = []
    if result.value is not None and has_wildcard(result.value):
        query = r.QueryOptions(token=request.token, allow_stale=request.allow_stale)
        summaries = await server.dispatcher.call(methods.INTERNAL_SERVICE_SUMMARIES, query)
        names = [summary.name for summary in summaries.services if not summary.kind]
    services = [] if result.value is None else list_gateway_services(result.value, names)
    return server.build_reply(schema.IndexedGatewayServices, request, result.index or 1, services=services)


def _sees_linked(call: Call, linked: GatewayService) -> bool:
    return call.allows(SERVICE, READ, linked.service.name) and call.allows(SERVICE, READ, linked.gateway.name)
