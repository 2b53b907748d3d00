"""Reads for gateways, and the settings that Consul's client agents need for their proxies."""

from functools import partial
from typing import Any

from discovery.acl.permissions import SERVICE
from discovery.base.identifiers import fold
from discovery.base.structs import replace
from discovery.features.mesh import schema
from discovery.features.mesh.entry_sizes import find_size_problems, measure_entry
from discovery.features.mesh.state import State as MeshState
from discovery.model.mesh.central_merge import list_entry_names, merge_defaults
from discovery.model.mesh.config_entries import SERVICE_DEFAULTS, find_protocol
from discovery.model.mesh.gateway_services import (
    CATALOG_GATEWAY_SERVICES,
    TERMINATING,
    GatewayService,
    IndexedGatewayServices,
    has_wildcard,
    list_gateway_services,
)
from discovery.model.query_results import QueryResult
from discovery.model.records import NodeService, Proxy, Upstream
from discovery.model.rpc import requests as r
from discovery.server.access.call import READ, Call, Rule, keep, requires
from discovery.server.context import ServerContext
from discovery.state.containers.tables import Steps
from discovery.state.store import StateStore
from discovery.validation.problems import refuse_added

from . import access


def install(server: ServerContext) -> None:
    server.add_read(
        schema.INTERNAL_API_GATEWAY,
        lambda reply: reply.entries,
        lambda s, q: s.feature(MeshState).api_gateways.read_for_proxy(q.name),
        rule=Rule(check=access.check_api_gateway, filter=access.filter_api_gateway),
    )
    server.add_endpoint(
        schema.CONFIG_ENTRY_RESOLVE,
        partial(_resolve, server),
        rule=Rule(check=requires(SERVICE, READ, lambda request: request.name), filter=_filter_upstreams),
        allow_stale=True,
    )
    server.add_endpoint(
        CATALOG_GATEWAY_SERVICES,
        partial(_list_gateway_services, server),
        rule=Rule(
            check=requires(SERVICE, READ, lambda request: request.service_name),
            filter=keep(lambda reply: reply.services, _sees_linked, SERVICE),
        ),
        allow_stale=True,
    )


async def _resolve(server: ServerContext, request: schema.ServiceConfigRequest) -> schema.ServiceConfig:
    result = await server.blocking_queries.run_request(request, lambda store: _merge_entries(store, request))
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


async def _filter_upstreams(call: Call[schema.ServiceConfigRequest], reply: schema.ServiceConfig) -> schema.ServiceConfig:
    await call.reader.read(access.require_stored_names, call)
    visible = [each for each in reply.upstream_configs if call.allows(SERVICE, READ, each.upstream.service_name.name)]
    return replace(reply, upstream_configs=visible)


async def _list_gateway_services(server: ServerContext, request: r.ServiceSpecificRequest) -> IndexedGatewayServices:
    """List the services with pauses. A change during them raises the index, so the next blocking query returns at once."""
    result = await server.blocking_queries.run_request(
        request, lambda store: store.catalog_reads.gateway_entry(request.service_name)
    )
    services = await server.reader.read_in_steps(_list_linked, dict(result.value)) if result.value else []
    return server.build_reply(IndexedGatewayServices, request, result.index or 1, services=services)


def _list_linked(store: StateStore, entry: dict[str, Any]) -> Steps[list[GatewayService]]:
    refuse_added(find_size_problems(entry["Kind"], entry["Name"], measure_entry(entry)))
    names = []
    services = []
    for name in _list_known_names(store) if has_wildcard(entry) else ():
        yield
        if store.catalog_reads.matches_wildcard(entry["Kind"], fold(name)):
            names.append(name)
    for linked in list_gateway_services(entry, names):
        yield
        # The wildcard of an ingress listener covers only the services of its protocol.
        protocol = find_protocol(store.config_entries.find, linked.service.name)
        if linked.from_wildcard and linked.protocol not in ("", protocol):
            continue
        kind = store.catalog_reads.find_linked_kind(fold(linked.service.name)) if entry["Kind"] == TERMINATING else ""
        services.append(replace(linked, service_kind=kind))
    return services


def _list_known_names(store: StateStore) -> list[str]:
    """Return the names of all services that have instances or `service-defaults`."""
    services = store.catalog.services
    rows = store.config_entries.table.rows.items()
    others = (entry["Name"] for (kind, name), entry in rows if kind == SERVICE_DEFAULTS and not services.by_name[name])
    return [*services.tag_counts, *others]


def _sees_linked(call: Call[object], linked: GatewayService) -> bool:
    return call.allows(SERVICE, READ, linked.service.name) and call.allows(SERVICE, READ, linked.gateway.name)
