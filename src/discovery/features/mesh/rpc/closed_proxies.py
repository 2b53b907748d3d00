"""`Internal.ClosedProxies`: the proxies that reject all traffic because of a protection that is not implemented.

Their checks keep passing, so the catalog alone does not show them.
"""

from collections import Counter
from functools import cache, partial

from discovery.acl.authorizer import Authorizer
from discovery.acl.permissions import SERVICE, Access
from discovery.features.mesh import schema
from discovery.features.mesh.support import find_overrides, find_refusals
from discovery.model.mesh.central_merge import list_entry_names, merge_defaults
from discovery.model.mesh.config_entries import SERVICE_DEFAULTS, SERVICE_INTENTIONS, WILDCARD
from discovery.model.mesh.service_kinds import CONNECT_PROXY, GATEWAYS
from discovery.model.records import NodeService
from discovery.model.rpc.requests import DCSpecificRequest
from discovery.server.access.call import ANY_TOKEN
from discovery.server.context import ServerContext
from discovery.state.config_entries import ConfigEntries
from discovery.state.containers.tables import Steps
from discovery.state.store import StateStore


def install(server: ServerContext) -> None:
    # The handler filters the proxies itself, before it counts them.
    server.add_endpoint(schema.INTERNAL_CLOSED_PROXIES, partial(_read, server), rule=ANY_TOKEN, allow_stale=True)


async def _read(server: ServerContext, request: DCSpecificRequest) -> schema.IndexedClosedProxies:
    authorizer = (await server.identities.resolve(request.token)).authorizer
    index, proxies = await server.reader.read_in_steps(_list_closed, authorizer)
    return server.build_reply(schema.IndexedClosedProxies, request, index or 1, proxies=proxies)


def _list_closed(store: StateStore, authorizer: Authorizer) -> Steps[tuple[int, list[schema.ClosedProxy]]]:
    find_central = cache(partial(_find_central_reason, store.config_entries))
    found: Counter[tuple[str, str]] = Counter()
    for service in list(store.catalog.services.rows.values()):
        yield
        if service.kind in (CONNECT_PROXY, *GATEWAYS) and authorizer.allows(SERVICE, Access.READ, service.service):
            proxy = service.proxy
            # The complete search is too slow for each proxy of a large catalog.
            own = find_refusals(proxy, {}) if proxy.envoy_extensions or any(find_overrides(proxy.config)) else []
            if reason := find_central(service.kind, proxy.destination_service_name or service.service) or next(iter(own), ""):
                found[service.service, reason] += 1
    proxies = [schema.ClosedProxy(name=name, reason=reason, instances=count) for (name, reason), count in sorted(found.items())]
    return store.index, proxies


def _find_central_reason(entries: ConfigEntries, kind: str, name: str) -> str:
    """Return why the config entries make the proxies of the service `name` reject traffic, or an empty text."""
    service = NodeService(service=name)
    defaults = {key: entries.find(*key) or {} for key in list_entry_names(service)}
    if reasons := find_refusals(merge_defaults(service, defaults), dict(defaults[SERVICE_DEFAULTS, name])):
        return f"{reasons[0]} from proxy-defaults or service-defaults"
    if kind == CONNECT_PROXY and any((entries.find(SERVICE_INTENTIONS, each) or {}).get("JWT") for each in (name, WILDCARD)):
        return "JWT is not supported, remove it from the intentions (outgoing traffic still passes)"
    return ""
