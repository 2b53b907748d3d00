"""Services that a gateway exposes, from the gateway's configuration entry."""

from typing import Any

from discovery.acl.permissions import SERVICE
from discovery.http.request.context import RequestContext
from discovery.model import methods
from discovery.model.gateway_services import INGRESS, TERMINATING, GatewayService, has_wildcard, list_gateway_services
from discovery.model.requests import (
    ConfigEntryQuery,
    IndexedConfigEntries,
    QueryMeta,
    ServiceDumpRequest,
)

from .access import readable


async def read_gateway_services(context: RequestContext, gateway: str) -> tuple[list[GatewayService] | None, QueryMeta]:
    """Return the readable services that `gateway` exposes, sorted by name, or None if it has no configuration entry."""
    reply = await _read_gateway_entry(context, gateway)
    if not reply.entries:
        return None, reply
    entry: dict[str, Any] = reply.entries[0]
    services = list_gateway_services(entry, await _list_service_names(context) if has_wildcard(entry) else ())
    return await readable(context, SERVICE, services, lambda service: service.service.name), reply


async def _read_gateway_entry(context: RequestContext, gateway: str) -> IndexedConfigEntries:
    """Read the configuration entry of an ingress or terminating gateway.

    A blocking query can only watch one kind. Watch the existing entry, or the kind ingress gateway if there is none.
    """
    for kind in (INGRESS, TERMINATING):
        reply = await _read_entry(context, kind, gateway, context.request_fields())
        if reply.entries:
            return await _read_entry(context, kind, gateway, context.query_options())
    return await _read_entry(context, INGRESS, gateway, context.query_options())


async def _read_entry(context: RequestContext, kind: str, name: str, options: dict[str, Any]) -> IndexedConfigEntries:
    return await context.call(methods.CONFIG_ENTRY_GET, ConfigEntryQuery(kind=kind, name=name, **options))


async def _list_service_names(context: RequestContext) -> list[str]:
    """Return the names that a wildcard matches: all services except proxies and gateways."""
    request = ServiceDumpRequest(use_service_kind=True, **context.request_fields())
    reply = await context.call(methods.INTERNAL_SERVICE_DUMP, request)
    return [instance.service.service for instance in reply.nodes]
