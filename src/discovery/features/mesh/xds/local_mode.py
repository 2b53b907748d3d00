"""Choice of the cluster peers to which a mesh gateway forwards connections. Pure.

A proxy in the mode `local` reaches an imported service through a mesh gateway of its own datacenter. The gateway routes by server
name and checks no certificate, and the peer chooses the addresses behind each route. So a peer that reaches the gateway can use
those routes as a relay into our network.

The rule: a gateway has routes to a peer only while a registered proxy may call that peer in the mode `local`. Nothing that a peer
sends can change that. Where only a discovery chain could tell, the proxy is assumed to call the peer, because a missing route
would break its calls. Prepared queries use no local gateway.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from discovery.base.identifiers import fold
from discovery.features.mesh.entries.defaults import ProxyDefaults, ServiceDefaults
from discovery.features.mesh.entries.routing import ServiceResolver
from discovery.features.mesh.entries.stored import StoredEntry
from discovery.model.mesh.central_merge import list_entry_names, merge_defaults
from discovery.model.mesh.config_entries import SERVICE_DEFAULTS, WILDCARD
from discovery.model.mesh.service_kinds import CONNECT_PROXY
from discovery.model.records import NodeService, Proxy, Upstream

_LOCAL: Final = "local"
_NO_DEFAULTS: Final = StoredEntry(ServiceDefaults())


def reduce_registration(service: NodeService) -> NodeService:
    """Return only the settings that `LocalMode` reads. They are usually equal for all instances of a service."""
    proxy = service.proxy
    upstreams = [
        Upstream(
            destination_type=each.destination_type,
            destination_name=each.destination_name,
            destination_peer=each.destination_peer,
            mesh_gateway=each.mesh_gateway,
        )
        for each in proxy.upstreams or ()
    ]
    reduced = Proxy(mode=proxy.mode, mesh_gateway=proxy.mesh_gateway, upstreams=upstreams)
    return NodeService(kind=service.kind, service=proxy.destination_service_name or service.service, proxy=reduced)


class LocalMode:
    """Config entries that decide which of `peers` a proxy calls through the local gateway.

    `defaults` has the `service-defaults` entries by their folded names.
    """

    def __init__(
        self,
        peers: Collection[str],
        common: StoredEntry[ProxyDefaults],
        defaults: Mapping[str, StoredEntry[ServiceDefaults]],
        resolvers: Iterable[ServiceResolver],
    ) -> None:
        self._peers = peers
        self._common = common
        self._defaults = defaults
        targets = [target for resolver in resolvers for target in _list_targets(resolver) if target[1]]
        self._in_chains = {peer for _, peer in targets}
        self._local_in_chains = {peer for service, peer in targets if self._find_default_mode(service) == _LOCAL}

    def list_peers(self, service: NodeService) -> Iterator[str]:
        """Yield the peers that a sidecar, an ingress gateway or an API gateway may call in the mode `local`."""
        if service.kind != CONNECT_PROXY:
            yield from self._list_in_chains(service.proxy.mesh_gateway.mode)
            return
        proxy = self._merge(service)
        if proxy.mode == "transparent":
            # It calls all services. Only those with an override have other settings than the wildcard.
            settings = self._get_defaults(service.service).record.upstream_config
            names = [(WILDCARD, peer) for peer in ("", *self._peers)]
            names += [(each.name, each.peer) for each in settings.overrides or ()] if settings else []
            implicit = [Upstream(destination_name=name, destination_peer=peer) for name, peer in names]
            upstreams = [*(service.proxy.upstreams or ()), *implicit]
            proxy = self._merge(replace(service, proxy=replace(service.proxy, upstreams=upstreams)))
        for upstream in proxy.upstreams or ():
            mode = upstream.mesh_gateway.mode
            if upstream.destination_type == "prepared_query":
                continue
            if not upstream.destination_peer:
                yield from self._list_in_chains(mode)
            elif mode == _LOCAL:
                yield upstream.destination_peer

    def _merge(self, service: NodeService) -> Proxy:
        entries = {
            (kind, name): self._get_defaults(name).document if kind == SERVICE_DEFAULTS else self._common.document
            for kind, name in list_entry_names(service)
        }
        return merge_defaults(service, entries)

    def _list_in_chains(self, mode: str) -> Collection[str]:
        """Return the peers that a chain may reach in the mode `local`. A proxy's `mode` overrides those of the targets."""
        if not mode:
            return self._local_in_chains
        return self._in_chains if mode == _LOCAL else ()

    def _find_default_mode(self, service: str) -> str:
        return self._get_defaults(service).record.mesh_gateway.mode or self._common.record.mesh_gateway.mode

    def _get_defaults(self, service: str) -> StoredEntry[ServiceDefaults]:
        return self._defaults.get(fold(service), _NO_DEFAULTS)


def _list_targets(resolver: ServiceResolver) -> Iterator[tuple[str, str]]:
    """Yield the service and the peer of the redirect and of each failover target."""
    failovers = (target for failover in (resolver.failover or {}).values() for target in failover.targets or ())
    for target in filter(None, (resolver.redirect, *failovers)):
        yield target.service or resolver.name, target.peer
