"""Collection of the inputs from which one proxy's resources are built, from the latest results of its queries.

A `Collector` makes one *pass*: it looks up each value that the proxy needs, starts the queries that are missing, and never waits
for a server. The stream makes another pass whenever a result arrives. `queries.py` has an example.

A value can therefore be unknown, and what happens then depends on the value:

- A *required* input, such as the roots or a sidecar's intentions, stops the pass. The proxy gets no update.
- An unknown upstream is left out, and the pass is marked as incomplete. The proxy gets the rest, and keeps what it has for that
  upstream. So one slow upstream cannot delay a new intention.
- A read about a cluster peer is unknown only for its first seconds, and then counts as empty (`_get_peer_value`). Local services
  share listeners and chains with imported ones, and must not depend on a peer. Empty is safe, because these reads only add
  routes. The peers that may call a service arrive in the same reply as its intentions, which are required.
- An upstream or service with unusable settings is *closed*: it passes no traffic, and `problems` gets the reason.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from hashlib import sha256
from typing import Final

from msgspec.structs import replace

from discovery.acl.authorizer import Authorizer
from discovery.acl.permissions import MESH, NODE, SERVICE, Access
from discovery.acl.settings import AccessOptions
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import get_kind, is_no_path_error
from discovery.base.identifiers import fold
from discovery.features.mesh.ca.identity import datacenter_host, service_host
from discovery.features.mesh.chains.checker import find_excess
from discovery.features.mesh.chains.records import ChainTarget, ResolverSubset
from discovery.features.mesh.entries.base import ConfigEntry
from discovery.features.mesh.entries.cluster import Mesh
from discovery.features.mesh.entries.defaults import ExternalDestination, ProxyDefaults, ServiceDefaults
from discovery.features.mesh.entries.gateways import IngressGateway, TerminatingGateway
from discovery.features.mesh.entries.gateways import LinkedService as Link
from discovery.features.mesh.entries.replies import BoundGateway, ProxyChain
from discovery.features.mesh.entries.routing import ServiceResolver
from discovery.features.mesh.entries.stored import Document, StoredEntry, if_set
from discovery.features.mesh.entry_sizes import measure_entry
from discovery.features.mesh.envoy import api_gateway, ingress
from discovery.features.mesh.envoy.access_logs import add_access_logs
from discovery.features.mesh.envoy.inputs import (
    API_GATEWAY,
    INGRESS,
    MESH_GATEWAY,
    SIDECAR,
    TERMINATING,
    CheckPaths,
    Destination,
    Endpoint,
    ExportedService,
    ImportedService,
    Inbound,
    IngressInputs,
    Inputs,
    Intentions,
    LinkedService,
    MeshGatewayInputs,
    Resources,
    SidecarInputs,
    TerminatingInputs,
    TransparentUpstream,
)
from discovery.features.mesh.envoy.mesh_gateway import build_mesh_gateway
from discovery.features.mesh.envoy.sidecar import build_sidecar
from discovery.features.mesh.envoy.terminating import build_terminating
from discovery.features.mesh.envoy.transparent import get_destination_name, list_destination_addresses
from discovery.features.mesh.envoy.values import HTTP2_PROTOCOLS, HTTP_PROTOCOLS, Json, get_flag, get_number, get_protocol
from discovery.features.mesh.schema import IssuedCertificate
from discovery.features.mesh.support import find_ignored_settings, find_overrides, find_refusals
from discovery.model.lookups import Use, list_query_uses
from discovery.model.mesh.central_merge import EntryName, list_entry_names, merge_defaults
from discovery.model.mesh.config_entries import SERVICE_DEFAULTS, WILDCARD
from discovery.model.mesh.peers import MeshPeer
from discovery.model.records import CONSUL_SERVICE, AccessLogs, NodeService, Proxy, Upstream
from discovery.tasks import Pauses

from . import reads
from .budget import TargetBudget, TooManyTargets
from .local_mode import LocalMode
from .queries import Query, QuerySet
from .uses import describe_upstream

type Build = Callable[[], Resources]
"""Function that returns the resources of a proxy. Any thread may call it. Raises `ValueError`."""

type _Defaults = Mapping[str, StoredEntry[ServiceDefaults]]
"""Entries of the kind `service-defaults`, by their folded names."""

_PROXY_DEFAULTS: Final = ("proxy-defaults", "global")
_NO_DEFAULTS: Final = StoredEntry(ServiceDefaults())
_NO_RESOLVER: Final = StoredEntry(ServiceResolver())
_ALL_INSTANCES: Final = ResolverSubset()
_MANY_UPSTREAMS: Final = 1000
_MAX_IMPORTS: Final = 2000
"""Number of one peer's services that a mesh gateway or transparent proxy gets. With too many clusters it would get no updates."""


def get_service_name(service: NodeService) -> str:
    """Return the name in the certificate of a proxy, for which its token needs `service:write`."""
    return (service.kind == SIDECAR and service.proxy.destination_service_name) or service.service


class Collector:
    """One pass over the queries of a proxy. It starts the missing ones, and never waits for their results.

    Afterwards, `is_complete` states whether all services were known, and `problems` has warnings for the operator.
    """

    def __init__(
        self, queries: QuerySet, caller: reads.Caller, authorizer: Authorizer, service: NodeService, *, access: AccessOptions
    ) -> None:
        self._queries = queries
        self._watch = queries.watch
        self._derive = queries.derive
        self._caller = caller
        self._authorizer = authorizer
        self._service = service
        self._access = access
        self._name = get_service_name(service)
        self._pauses = Pauses()
        self.budget = TargetBudget(queries, caller)
        self._access_logs: AccessLogs | None = None
        self._unreadable: dict[EntryName, str] = {}
        """Errors of the `proxy-defaults` and `service-defaults` entries that cannot be converted."""
        self._imports: dict[tuple[str, str], ImportedService] = {}
        """Services that `_read_all_imports` has found, by peer and folded name. They need no query of their own."""
        self._peer_clusters: dict[tuple[str, str], str] = {}
        """Settings of the clusters that lead to imported services, by the prefix and the rest of their names."""
        self._is_computing = False
        """Whether a result that needs no server is about to arrive."""
        self.is_complete = True
        self.problems: list[str] = []
        self.uses: dict[Use, bool] | None = None
        """If this is set, it gets the services to which the proxy may send traffic, each with whether it has instances.

        Terminating and mesh gateways only pass on the connections of other proxies, so their services are not among them.
        """

    async def collect(self, dns_domains: Sequence[str], checks: CheckPaths) -> Build | None:
        """Return the function that builds the resources, or None while a required input is unknown."""
        if self._service.kind == INGRESS:
            build = await self._collect_ingress(dns_domains)
        elif self._service.kind == API_GATEWAY:
            build = await self._collect_api_gateway()
        elif self._service.kind == TERMINATING:
            build = await self._collect_terminating()
        elif self._service.kind == MESH_GATEWAY:
            build = await self._collect_mesh_gateway()
        else:
            build = await self._collect_sidecar(checks)
        return None if build is None else partial(_build_with_logs, build, self._access_logs)

    # --- All kinds ----------------------------------------------------------------------------------------------------

    def _get_value[T](self, query: Query[T]) -> T | None:
        """Return the value of a query without which the proxy can work, or None if it is unknown or the token may not read it.

        An unknown value marks the pass as incomplete. A rejected value does not, because it will not arrive.
        """
        if query.is_refused:
            return None
        self.is_complete &= query.value is not None
        return query.value

    def _get_valid[T](self, query: Query[T]) -> T | None:
        """Return a value like `_get_value`, but do not mark the pass as incomplete if the servers have reported it as invalid."""
        return None if query.is_invalid else self._get_value(query)

    def _get_peer_value[T](self, query: Query[T], empty: T) -> T | None:
        """Return the value of a query about cluster peers. Without one, return None at first, and `empty` once it is overdue.

        The delay lets a proxy that reconnects keep its connections to the peer. An overdue query continues.
        """
        if query.value is not None:
            return query.value
        if query.is_refused or self._watch(reads.wait_until_overdue, query).value:
            self.problems.append("some services of cluster peers are not used, because a query about them has no result")
            return empty
        self.is_complete = False
        return None

    def _add_use(self, service: str, datacenter: str = "", peer: str = "", *, found: bool = False) -> None:
        if self.uses is not None and service:
            use = describe_upstream(self._caller.datacenter, service, datacenter, peer, source=self._name)
            self.uses[use] = found or self.uses.get(use, False)

    def _add_targets(self, destination: Destination) -> None:
        if self.uses is not None:
            for key, target in destination.chain.targets.items():
                self._add_use(target.service, target.datacenter, target.peer, found=bool(destination.endpoints.get(key)))

    def _read_entry[E: ConfigEntry](self, record: type[E], name: str) -> StoredEntry[E]:
        return self._get_value(self._watch(reads.read_entry, self._caller, record, name)) or StoredEntry(record())

    def _read_entries[E: ConfigEntry](self, record: type[E]) -> Mapping[str, StoredEntry[E]]:
        return self._get_value(self._watch(reads.read_entries, self._caller, reads.KIND_NAMES[record])) or {}

    def _collect_common(self, dns_names: tuple[str, ...] | None) -> Inputs | None:
        """Return the inputs that all proxies need, or None while one is unknown.

        `dns_names` are the names in the proxy's own certificate. None means that the proxy needs no certificate.
        """
        roots = self._watch(reads.read_roots, self._caller).value
        leaf = None if dns_names is None else self._watch(reads.read_leaf, self._caller, self._name, dns_names).value
        mesh = self._watch(reads.read_entry, self._caller, Mesh, "mesh").value
        entries = self._select_defaults(self._service)
        if roots is None or (leaf is None and dns_names is not None) or mesh is None or not self.is_complete:
            return None
        # The agent's own merge is optional and may lag. A proxy must not start without a protection that these entries request.
        proxy, refusals = self._merge(self._service, entries)
        # A mesh gateway uses the `mesh` entry only for exported services.
        if mesh.error and self._service.kind != MESH_GATEWAY:
            refusals.append(mesh.error)
        self._access_logs = proxy.access_logs
        self.problems += [f"all traffic is rejected: {each}" for each in refusals] or find_ignored_settings(proxy)
        return Inputs(
            service=self._service,
            datacenter=self._caller.datacenter,
            proxy=proxy,
            roots=roots,
            leaf=leaf,
            mesh=mesh.record,
            refusals=refusals,
        )

    def _select_defaults(self, service: NodeService, defaults: _Defaults | None = None) -> dict[EntryName, Document]:
        """Return the entries that `merge_defaults` needs. Without `defaults`, read each `service-defaults` entry separately.

        An unreadable entry is empty in the result, and `_unreadable` gets its error.
        """
        documents = {}
        entry: StoredEntry[ProxyDefaults] | StoredEntry[ServiceDefaults]
        for kind, name in list_entry_names(service):
            if kind != SERVICE_DEFAULTS:
                entry = self._read_entry(ProxyDefaults, name)
            else:
                entry = self._read_entry(ServiceDefaults, name) if defaults is None else defaults.get(fold(name), _NO_DEFAULTS)
            documents[kind, name] = entry.document
            if entry.error:
                self._unreadable[kind, name] = entry.error
        return documents

    def _merge(self, service: NodeService, entries: Mapping[EntryName, Document]) -> tuple[Proxy, list[str]]:
        """Return the effective settings of a service, and the reasons why it must pass no traffic."""
        proxy = merge_defaults(service, entries)
        own = (SERVICE_DEFAULTS, get_service_name(service))
        errors = [self._unreadable[key] for key in (_PROXY_DEFAULTS, own) if key in self._unreadable]
        return proxy, errors + find_refusals(proxy, entries.get(own, {}))

    def _allows_by_default(self, intentions: Intentions) -> bool:
        return self._access.connects_by_default(self._authorizer, is_denied_by_servers=intentions.denies_by_default)

    def _to_inbound(self, config: Json | None, intentions: Intentions, *, allows_by_default: bool) -> Inbound:
        self.problems += intentions.problems
        return Inbound(config, intentions, allows_by_default)

    # --- Sidecars -----------------------------------------------------------------------------------------------------

    async def _collect_sidecar(self, checks: CheckPaths) -> Build | None:
        # The service depends on its upstreams even if they are closed, or no server can be reached.
        for upstream in self._service.proxy.upstreams or ():
            if upstream.destination_type != "prepared_query" and not upstream.centrally_configured:
                self._add_use(upstream.destination_name, upstream.datacenter, upstream.destination_peer)
        query = self._watch(reads.read_intentions, self._caller, self._name)
        intentions = Intentions([]) if query.is_refused else query.value
        common = self._collect_common(())
        if common is None or intentions is None:
            return None
        inbound = self._to_inbound(
            common.proxy.config, intentions, allows_by_default=self._allows_by_default(intentions) and not query.is_refused
        )
        if common.refusals:
            return partial(build_sidecar, SidecarInputs(common=common, inbound=inbound, upstreams=[]))
        is_transparent = common.proxy.mode == "transparent"
        explicit = []
        for upstream in common.proxy.upstreams or ():
            if upstream.local_bind_port or upstream.local_bind_socket_path:
                explicit.append(upstream)
            elif not (is_transparent and _has_virtual_ip(upstream, common.datacenter)):
                self.problems.append(f"the upstream {upstream.destination_name} is closed: it needs a LocalBindPort")
        upstreams = await self._collect_upstreams(explicit, common)
        transparent = await self._collect_transparent(common, intentions) if is_transparent else None
        if common.proxy.expose.checks and not common.proxy.destination_service_id:
            self.problems.append("Expose.Checks has no effect, set DestinationServiceID")
        elif common.proxy.expose.checks and checks.problem:
            self.problems.append(f"Expose.Checks {checks.problem}")
        inputs = SidecarInputs(common=common, inbound=inbound, upstreams=upstreams, transparent=transparent, checks=checks)
        return partial(build_sidecar, inputs)

    async def _collect_transparent(self, common: Inputs, intentions: Intentions) -> list[TransparentUpstream] | None:
        """Return the upstreams of a transparent proxy, which are all services that the intentions allow it to call.

        Return None while any of them is unknown. They share one listener, so an update without one would end its connections.
        """
        was_complete = self.is_complete
        self.is_complete = True
        services = self._get_value(self._watch(reads.read_virtual_ips, self._caller)) or {}
        decisions = self._get_value(self._watch(reads.read_decisions, self._caller, self._name))
        defaults = self._read_entries(ServiceDefaults)
        names = []
        if decisions is not None and self.is_complete:
            for_others = decisions.get(WILDCARD, self._allows_by_default(intentions))
            names = [
                name for name in services if name not in (self._name, CONSUL_SERVICE) and decisions.get(fold(name), for_others)
            ]
        if len(names) > _MANY_UPSTREAMS:
            self.problems.append(f"it has over {_MANY_UPSTREAMS} upstreams, which slows each update; allow fewer by intentions")
        # A registered upstream of the same service has its settings.
        registered = {
            (each.destination_name, each.destination_peer): each
            for each in self._service.proxy.upstreams or ()
            if _has_virtual_ip(each, common.datacenter)
        }
        addresses = {(name, ""): services[name] for name in names}
        if intentions.has_peers:
            addresses |= self._list_imported_ips(services)
        implicit = [registered.get(key) or Upstream(destination_name=key[0], destination_peer=key[1]) for key in addresses]
        service = replace(self._service, proxy=replace(self._service.proxy, upstreams=implicit))
        merged = merge_defaults(service, self._select_defaults(service, defaults)).upstreams or ()
        externals = self._select_externals(names, defaults)
        upstreams = []
        for each, found in await self._collect_upstreams(merged, common):
            name = each.destination_name
            if each.destination_peer:
                upstreams.append(TransparentUpstream(each, found, addresses[name, each.destination_peer], None, []))
                continue
            instances = self._get_valid(self._watch(reads.read_endpoints, self._caller, name, common.datacenter, _ALL_INSTANCES))
            upstreams.append(TransparentUpstream(each, found, services[name], externals.get(name), instances or []))
        is_known = self.is_complete
        self.is_complete = self.is_complete and was_complete
        return upstreams if is_known else None

    def _list_imported_ips(self, local: Mapping[str, list[str]]) -> dict[tuple[str, str], list[str]]:
        """Return the virtual IPs of all imported mesh services, by name and peer. Only a peer knows which ones it allows.

        A failing query keeps its last value, whose addresses may have been reassigned. So an address that a `local` service or
        another import has too is left out.
        """
        found: dict[tuple[str, str], list[str]] = {}
        for peer in (self._read_peers() or {}).values():
            self._read_all_imports(peer)
            services = self._get_peer_value(self._watch(reads.read_virtual_ips, self._caller, peer.name), {}) or {}
            found |= {(name, peer.name): addresses for name, addresses in services.items()}
        owners = Counter(address for addresses in (*local.values(), *found.values()) for address in addresses)
        return {
            (name, peer): [address for address in addresses if owners[address] == 1]
            for (name, peer), addresses in found.items()
            if (peer, fold(name)) in self._imports
        }

    def _read_imports(self, peer: MeshPeer, service: str) -> list[ImportedService] | None:
        # The trust domain is not part of the query, or a peer could restart it forever by changing the domain.
        imports = self._get_peer_value(self._watch(reads.read_imports, self._caller, peer.name, service), [])
        return imports and reads.select_in_domain(imports, peer.trust_domain)

    def _read_all_imports(self, peer: MeshPeer) -> list[ImportedService]:
        imports = self._read_imports(peer, "") or []
        if len(imports) > _MAX_IMPORTS:
            self.problems.append(f"only {_MAX_IMPORTS} services of the peer {peer.name} are used, it must export fewer")
        self._imports |= {(peer.name, fold(each.name)): each for each in imports[:_MAX_IMPORTS]}
        return imports[:_MAX_IMPORTS]

    def _select_externals(self, names: list[str], defaults: _Defaults) -> dict[str, ExternalDestination]:
        """Return the field `Destination`, with addresses outside the catalog, of each service that a terminating gateway links.

        A destination that no gateway links is left out, because the proxy could only refuse the connections to its addresses.
        """
        externals = {
            name: external for name in names if (external := if_set(defaults.get(fold(name), _NO_DEFAULTS).record.destination))
        }
        # If the token may not read the entry with the link, the traffic must still not avoid the gateway.
        if not externals or not self._authorizer.allows_all(SERVICE, Access.READ):
            return externals
        gateways = self._read_entries(TerminatingGateway).values()
        linked = set(map(fold, _list_links(gateways)))
        if self.is_complete and WILDCARD not in linked and not any(gateway.error for gateway in gateways):
            for name in [name for name in externals if fold(name) not in linked]:
                self.problems.append(f"the Destination of {name} has no effect, link it to a terminating gateway")
                del externals[name]
        return externals

    async def _collect_upstreams(self, upstreams: Iterable[Upstream], common: Inputs) -> list[tuple[Upstream, Destination]]:
        found = []
        for upstream in upstreams:
            await self._pauses.pause_if_due()
            try:
                if destination := self._collect_upstream(upstream, common.roots.trust_domain):
                    found.append((upstream, self._separate_clusters(upstream, destination)))
                    self._add_targets(destination)
            except ValueError as error:
                self.problems.append(f"the upstream {upstream.destination_name} is closed: {error}")
        return found

    def _separate_clusters(self, upstream: Upstream, destination: Destination) -> Destination:
        """Give a chain clusters of its own if an earlier upstream reaches the same imported service with other settings."""
        chain = destination.chain
        for resolver in (node.resolver for node in chain.nodes.values() if node.resolver):
            if (target := chain.targets[resolver.target]).peer:
                is_local = target.mesh_gateway.mode == "local"
                settings = repr((chain.protocol in HTTP2_PROTOCOLS, is_local, resolver.connect_timeout, upstream.config))
                if self._peer_clusters.setdefault((chain.customization_hash, target.name), settings) != settings:
                    prefix = sha256(f"{chain.service_name} {chain.customization_hash} {settings}".encode()).hexdigest()[:8]
                    return replace(destination, chain=replace(chain, customization_hash=prefix))
        return destination

    def _collect_upstream(self, upstream: Upstream, trust_domain: str) -> Destination | None:
        """Return the destination, or None if it is unknown. Raises `ValueError` for an unusable upstream."""
        name = upstream.destination_name
        config = upstream.config
        if override := next(find_overrides(config), None):
            raise ValueError(override)
        if upstream.destination_port:
            raise ValueError("DestinationPort is not supported")
        timeout = get_number(config, "connect_timeout_ms") or 0
        overrides = reads.Overrides(upstream.datacenter, get_protocol(config), timeout, upstream.mesh_gateway.mode)
        if upstream.destination_type == "prepared_query":
            if upstream.destination_peer:
                raise ValueError("a prepared query has no DestinationPeer, set Service.Peer in the query")
            query = self._watch(reads.read_prepared_query, self._caller, name, overrides, trust_domain)
            result = None if get_kind(query.error) is ErrorKind.QUERY_NOT_FOUND else self._get_value(query)
            if result:
                # After a failover, the target is not the place where the query looks first.
                self._add_use(result.chain.targets[name].service, upstream.datacenter)
            elif query.error:
                for use in list_query_uses(name, None, "", ""):
                    self._add_use(use.service, upstream.datacenter)
            return self._collect_targets(result.chain) if result and result.chain.targets[name].peer else result
        self._add_use(name, upstream.datacenter, upstream.destination_peer)
        if upstream.destination_peer:
            found = self._collect_targets(reads.build_peer_chain(name, upstream.destination_peer, overrides))
            return found and _apply_import(found)
        if error := self._unreadable.get((SERVICE_DEFAULTS, name)):
            raise ValueError(error)
        return self._collect_chain(name, overrides)

    def _collect_chain(self, name: str, overrides: reads.Overrides) -> Destination | None:
        """Return the destination, or None if it is unknown. Raises `TooManyTargets`."""
        chain = self._read_chain(name, overrides)
        return None if chain is None else self._collect_targets(chain)

    def _read_chain(self, name: str, overrides: reads.Overrides) -> ProxyChain | None:
        query = self.budget.watch_chain(name, overrides)
        self.is_complete &= query is not None
        return None if query is None or (sized := self._get_valid(query)) is None else sized.chain

    def _collect_targets(self, chain: ProxyChain) -> Destination | None:
        """Return a chain with its endpoints, or None while the TLS settings for a target in a cluster peer are unknown."""
        has_choice = len(chain.targets) > 1
        is_known = True
        targets = dict(chain.targets)
        endpoints: dict[str, list[Endpoint] | None] = {}
        imported: dict[str, tuple[MeshPeer, ImportedService]] = {}
        for key, target in chain.targets.items():
            if not target.peer:
                found = endpoints[key] = self._route_to(target, has_choice=has_choice)
                if found and self._is_cut_off(target):
                    endpoints[key] = [each._replace(is_last_resort=True) for each in found]
                continue
            peers = self._read_peers()
            peer = (peers or {}).get(target.peer)
            offers = self._list_imports(peer, target.service) if peer else []
            targets[key] = _name_import(target, peer)
            endpoints[key] = []
            if peers is None or offers is None:
                is_known = False
            elif peer is None:
                self.problems.append(f"{target.id} is not used: no peering with the name {target.peer} is known")
            elif not offers:
                self.problems.append(f"{target.id} is not used: the peer must export it, and have a mesh gateway")
            else:
                imported[key] = (peer, offers[0])
                gateways = offers[0].endpoints
                is_local = target.mesh_gateway.mode == "local"
                endpoints[key] = self._pass_gateways(target, self._caller.datacenter, gateways) if is_local else gateways
        return Destination(replace(chain, targets=targets), endpoints, imported) if is_known else None

    def _read_peers(self) -> dict[str, MeshPeer] | None:
        return self._get_peer_value(self._watch(reads.read_peers, self._caller, self._name, with_exports=False), {})

    def _list_imports(self, peer: MeshPeer, service: str) -> list[ImportedService] | None:
        """Return what a cluster peer offers for a service, or None while that is unknown."""
        known = self._imports.get((peer.name, fold(service)))
        return [known] if known else self._read_imports(peer, service)

    def _watch_endpoints(self, service: str, datacenter: str, subset: ResolverSubset) -> Query[list[Endpoint]]:
        return reads.watch_if_known(
            self._queries,
            self._caller,
            datacenter,
            lambda: self._watch(reads.read_endpoints, self._caller, service, datacenter, subset),
        )

    def _is_cut_off(self, target: ChainTarget) -> bool:
        """Return whether the datacenter of a target has no reachable server. Its last instances may or may not still run."""
        error = self._watch_endpoints(target.service, target.datacenter, target.subset).error
        return error is not None and is_no_path_error(error)

    def _route_to(self, target: ChainTarget, *, has_choice: bool) -> list[Endpoint] | None:
        """Return the endpoints for a target: its instances, or the mesh gateways that lead to them."""
        endpoints = self._collect_endpoints(target.service, target.datacenter, target.subset, has_choice=has_choice)
        mode = target.mesh_gateway.mode
        if not endpoints or target.datacenter == self._caller.datacenter or mode not in ("local", "remote"):
            return endpoints
        gateways = self._pass_gateways(target, target.datacenter if mode == "remote" else self._caller.datacenter, endpoints)
        if mode == "local" and has_choice:
            # The token need not be able to read the gateways of the target, so an empty list means nothing.
            further = self._derive(reads.derive_mesh_gateways, self._caller, target.datacenter).value
            return _lead_to(gateways, further) if further else gateways
        return gateways

    def _pass_gateways(self, target: ChainTarget, datacenter: str, behind: list[Endpoint]) -> list[Endpoint] | None:
        """Return the mesh gateways of a datacenter, which lead to the endpoints `behind` of a target."""
        query = self._derive(reads.derive_mesh_gateways, self._caller, datacenter)
        if query.value == []:
            self.problems.append(
                f"{target.id} is not used: {datacenter} has no mesh gateway that the token of the proxy may read"
            )
        return [] if query.value is None and query.error else _lead_to(query.value, behind)

    def _collect_endpoints(
        self, service: str, datacenter: str, subset: ResolverSubset, *, has_choice: bool
    ) -> list[Endpoint] | None:
        """Return the sidecars and terminating gateways of a service. `has_choice` means that the chain has other targets."""
        query = self._watch_endpoints(service, datacenter, subset)
        if query.value is None:
            # Without endpoints, Envoy would wait for them instead of using a failover target.
            return [] if datacenter != self._caller.datacenter and query.error else None
        if not query.value and not all(self._authorizer.allows_all(kind, Access.READ) for kind in (NODE, SERVICE)):
            self.problems.append(
                f"{service} has no instance that the token of the proxy may read;"
                " it needs service:read on the service and its sidecars, and node:read on their nodes"
            )
        gateways = [endpoint for endpoint in query.value if endpoint.is_gateway]
        if not gateways or (len(gateways) == len(query.value) and not has_choice):
            return query.value
        behind = self._derive(reads.derive_linked_instances, self._caller, service, datacenter, subset)
        if behind.value is None:
            return query.value
        return [endpoint for endpoint in query.value if not endpoint.is_gateway] + (_lead_to(gateways, behind.value) or [])

    # --- Gateways -----------------------------------------------------------------------------------------------------

    async def _collect_ingress(self, dns_domains: Sequence[str]) -> Build | None:
        if (stored := self._watch(reads.read_entry, self._caller, IngressGateway, self._name).value) is None:
            return None
        if stored.document and (excess := find_excess(measure_entry(stored.document))):
            stored = StoredEntry(IngressGateway(), error=f"its entry {excess}")
        entry = self._get_gateway(stored)
        common = self._collect_common(ingress.list_certificate_names(entry, self._caller.datacenter, dns_domains))
        names = {service.name for service in ingress.list_services(entry)}
        if WILDCARD in names:
            names |= self._get_value(self._watch(reads.read_mesh_services, self._caller)) or set()
        if common is None or (destinations := await self._collect_destinations(common, names)) is None:
            return None
        return partial(ingress.build_ingress, IngressInputs(common=common, entry=entry, destinations=destinations))

    async def _collect_api_gateway(self) -> Build | None:
        query = self._watch(reads.read_api_gateway, self._caller, self._name)
        if (stored := StoredEntry(BoundGateway()) if query.is_refused else query.value) is None:
            return None
        entry = self._get_gateway(stored)
        common = self._collect_common(())
        names = {service.name for service in api_gateway.list_services(entry)}
        if common is None or (destinations := await self._collect_destinations(common, names)) is None:
            return None
        return partial(api_gateway.build_api_gateway, IngressInputs(common=common, entry=entry, destinations=destinations))

    def _get_gateway[E: ConfigEntry](self, stored: StoredEntry[E]) -> E:
        """Return the record of the gateway's own entry. That of an unreadable entry has no listeners and no services."""
        if stored.error:
            self.problems.append(f"all ports are closed: {stored.error}")
        return stored.record

    async def _collect_destinations(self, common: Inputs, names: set[str]) -> dict[str, Destination] | None:
        """Return the chain and endpoints of each service of a gateway, or None while a chain is unknown.

        An update whose routes do not have that chain would interrupt its service.
        """
        # The chain applies the mode of `proxy-defaults` itself, after that of its service.
        destinations = {}
        overrides = reads.Overrides(gateway_mode=self._service.proxy.mesh_gateway.mode)
        for name in sorted(names - {WILDCARD}):
            await self._pauses.pause_if_due()
            self._add_use(name)
            try:
                if destination := self._collect_chain(name, overrides):
                    destinations[name] = destination
                    self._add_targets(destination)
            except TooManyTargets as error:
                self.problems.append(f"the service {name} is closed: {error}")
        return destinations if self.is_complete or common.refusals else None

    async def _collect_terminating(self) -> Build | None:
        entry = self._get_gateway(self._read_entry(TerminatingGateway, self._name))
        defaults = self._read_entries(ServiceDefaults)
        resolvers = self._read_entries(ServiceResolver)
        links = {fold(link.name): link for link in entry.services or ()}
        for name in (link.name for key, link in links.items() if key != WILDCARD):
            await self._pauses.pause_if_due()
            if self._derive(reads.derive_has_instances_in_mesh, self._caller, name).value:
                self.problems.append(
                    f"instances of {name} that have a sidecar or are native are not served; run or deregister their sidecars"
                )
        if wildcard := links.pop(WILDCARD, None):
            names = self._get_value(self._watch(reads.read_mesh_services, self._caller)) or set()
            names = names | {each.record.name for each in defaults.values() if each.error or if_set(each.record.destination)}
            links = {fold(name): replace(wildcard, name=name) for name in sorted(names)} | links
        if (common := self._collect_common(None)) is None:
            return None
        services = []
        for key, link in links.items():
            await self._pauses.pause_if_due()
            try:
                if service := self._collect_linked(common, link, defaults, resolvers.get(key, _NO_RESOLVER)):
                    services.append(service)
            except ValueError as error:
                self.problems.append(f"the service {link.name} is closed: {error}")
        return None if self._is_computing else partial(build_terminating, TerminatingInputs(common=common, services=services))

    def _collect_linked(
        self, common: Inputs, link: Link, defaults: _Defaults, resolver: StoredEntry[ServiceResolver]
    ) -> LinkedService | None:
        """Return a service of a terminating gateway, or None if it is unknown. Raises `ValueError` if it must pass no traffic."""
        name = link.name
        domain = common.roots.trust_domain
        # The agent returns a cached certificate without a call to the servers, which would check the token.
        if not self._authorizer.allows(SERVICE, Access.WRITE, name):
            raise ValueError("the token of the gateway needs service:write on it")
        service = NodeService(service=name)
        proxy, refusals = self._merge(service, self._select_defaults(service, defaults))
        if refusals or resolver.error:
            raise ValueError(resolver.error or refusals[0])
        leaf = self._get_value(self._watch(reads.read_leaf, self._caller, name, ()))
        intentions = self._get_value(self._watch(reads.read_intentions, self._caller, name))
        endpoints: dict[str, list[Endpoint]] = {}
        if external := if_set(defaults.get(fold(name), _NO_DEFAULTS).record.destination):
            for address in list_destination_addresses(external):
                host = get_destination_name(address, service_host(domain, common.datacenter, name))
                endpoints[host] = [Endpoint(address, external.port, is_healthy=True, weight=1)]
        else:
            for label, subset in self._list_subsets(name, resolver.record):
                query = self._derive(reads.derive_linked_instances, self._caller, name, common.datacenter, subset)
                if (found := self._get_value(query)) is not None:
                    endpoints[service_host(domain, common.datacenter, name, label)] = found
                elif endpoints and query.error is None:
                    # The filter is new, and the instances are known. An update without this subset would end its connections.
                    self._is_computing = True
        if leaf is None or intentions is None:
            return None
        inbound = self._to_inbound(proxy.config, intentions, allows_by_default=self._allows_by_default(intentions))
        return LinkedService(name, link, leaf, inbound, resolver.record, endpoints, is_destination=bool(external))

    def _list_subsets(self, name: str, resolver: ServiceResolver) -> list[tuple[str, ResolverSubset]]:
        """Return the subset of all instances, and the named ones if they fit in the budget."""
        named = resolver.subsets or {}
        try:
            self.budget.take(1 + len(named))
        except TooManyTargets as error:
            self.problems.append(f"the subsets of {name} are closed: {error}")
            named = {}
        return [("", _ALL_INSTANCES), *named.items()]

    async def _collect_mesh_gateway(self) -> Build | None:
        names = self._get_value(self._watch(reads.read_mesh_services, self._caller)) or set()
        datacenters = self._get_value(self._watch(reads.read_datacenters, self._caller)) or []
        resolvers = self._read_entries(ServiceResolver)
        terminating = self._read_entries(TerminatingGateway)
        peers_query = self._watch(reads.read_peers, self._caller, self._name, with_exports=True)
        if (common := self._collect_common(None)) is None:
            return None
        names = names | _list_links(terminating.values()) - {WILDCARD}
        unreadable = {key: entry.error for key, entry in resolvers.items() if entry.error}
        for error in (*unreadable.values(), *(entry.error for entry in terminating.values() if entry.error)):
            self.problems.append(f"the services of an entry are not forwarded: {error}")
        domain = common.roots.trust_domain
        endpoints: dict[str, list[Endpoint] | None] = {}
        by_host: dict[str, ServiceResolver] = {}
        subsets = [
            (label, name, subset)
            for name in sorted(names)
            if fold(name) not in unreadable
            for label, subset in self._list_subsets(name, resolvers.get(fold(name), _NO_RESOLVER).record)
        ]
        for label, name, subset in sorted(subsets, key=lambda item: item[:2]):
            await self._pauses.pause_if_due()
            query = self._watch(reads.read_endpoints, self._caller, name, common.datacenter, subset)
            value = self._get_value(query)
            # While a changed filter is read, Envoy continues with the instances that it has.
            if value or (value is None and label and service_host(domain, common.datacenter, name) in endpoints):
                found = self._collect_endpoints(name, common.datacenter, subset, has_choice=False)
                host = service_host(domain, common.datacenter, name, label)
                endpoints.setdefault(host, found)
                by_host.setdefault(host, resolvers.get(fold(name), _NO_RESOLVER).record)
        for datacenter in datacenters:
            if datacenter != common.datacenter:
                # While they are unknown, Envoy continues with the gateways that it has.
                gateways = self._derive(reads.derive_mesh_gateways, self._caller, datacenter).value
                endpoints[f"*.{datacenter_host(domain, datacenter)}"] = gateways
        peers = list((self._get_peer_value(peers_query, {}) or {}).values())
        if not get_flag(common.proxy.config, "envoy_gateway_no_imported_services"):
            for peer in await self._select_called(peers, resolvers.values()):
                endpoints |= {each.server_name: each.endpoints for each in self._read_all_imports(peer)}
        exports = await self._collect_exports(peers)
        if any(each.destination.chain.protocol in HTTP_PROTOCOLS for each in exports):
            common = replace(common, leaf=self._read_gateway_leaf())
            exports = [each for each in exports if common.leaf or each.destination.chain.protocol not in HTTP_PROTOCOLS]
        inputs = MeshGatewayInputs(common=common, endpoints=endpoints, resolvers=by_host, exports=exports)
        return partial(build_mesh_gateway, inputs)

    async def _select_called(self, peers: list[MeshPeer], resolvers: Iterable[StoredEntry[ServiceResolver]]) -> list[MeshPeer]:
        """Return the peers that proxies call through this gateway. `local_mode.py` explains why the others get no routes."""
        # The list of all proxies is costly, and is not needed without imports.
        if not (peers := [peer for peer in peers if self._read_imports(peer, "")]):
            return []
        if not all(self._authorizer.allows_all(kind, Access.READ) for kind in (NODE, SERVICE)):
            self.problems.append(
                "proxies that the token of the gateway may not read cannot call cluster peers in the mode local;"
                " it needs service:read and node:read on them"
            )
        local_mode = LocalMode(
            [peer.name for peer in peers],
            self._read_entry(ProxyDefaults, "global"),
            self._read_entries(ServiceDefaults),
            (entry.record for entry in resolvers),
        )
        called: set[str] = set()
        for kind in (SIDECAR, INGRESS, API_GATEWAY):
            for service in self._get_peer_value(self._watch(reads.read_proxies, self._caller, kind), []) or ():
                await self._pauses.pause_if_due()
                called.update(local_mode.list_peers(service))
        return [peer for peer in peers if peer.name in called]

    async def _collect_exports(self, peers: list[MeshPeer]) -> list[ExportedService]:
        """Return the services that cluster peers may call. Only the targets in this datacenter get their traffic."""
        consumers: dict[str, list[MeshPeer]] = {}
        for peer in peers:
            for name in peer.services:
                consumers.setdefault(name, []).append(peer)
        exports = []
        datacenter = self._caller.datacenter
        for name in sorted(consumers):
            await self._pauses.pause_if_due()
            try:
                chain = self._read_chain(name, reads.Overrides())
            except TooManyTargets as error:
                self.problems.append(f"the exported service {name} is closed: {error}")
                continue
            if chain is None:
                continue
            endpoints: dict[str, list[Endpoint] | None] = {}
            for key, target in chain.targets.items():
                is_local = target.datacenter == datacenter
                endpoints[key] = self._route_to(target, has_choice=len(chain.targets) > 1) if is_local else []
                if is_local and fold(target.service) != fold(name):
                    # Nothing else shows that the peers reach this service, since it need not be exported.
                    self._add_use(target.service, found=bool(endpoints[key]))
                if not is_local:
                    self.problems.append(f"peers that call {name} do not reach {key}, because it is not in this datacenter")
            exports.append(ExportedService(name, Destination(chain, endpoints), consumers[name]))
        return exports

    def _read_gateway_leaf(self) -> IssuedCertificate | None:
        """Return the certificate with which a mesh gateway serves exported HTTP services, or None if it cannot serve them."""
        problem = self._read_entry(Mesh, "mesh").error
        # The agent returns a cached certificate without a call to the servers, which would check the token.
        if not self._authorizer.allows(MESH, Access.WRITE, ""):
            problem = "the token of the gateway needs mesh:write"
        if problem:
            self.problems.append(f"the exported HTTP services are closed: {problem}")
            return None
        return self._get_value(self._watch(reads.read_leaf, self._caller, None, ()))


def _build_with_logs(build: Build, settings: AccessLogs | None) -> Resources:
    return add_access_logs(build(), settings)


def _name_import(target: ChainTarget, peer: MeshPeer | None) -> ChainTarget:
    """Give a target in a cluster peer Consul's name for its cluster, from which Envoy derives the labels of its metrics.

    The target of a prepared query keeps the query's name, wherever the query leads.
    """
    domain = peer.trust_domain if peer else "unknown.consul"
    return replace(target, name=target.name or f"{target.service}.default.{target.peer}.external.{domain}")


def _apply_import(destination: Destination) -> Destination:
    """Give an upstream with `DestinationPeer` the protocol that the peer reports."""
    chain = destination.chain
    for _, service in destination.imported.values():
        chain = replace(chain, protocol=service.protocol)
    return replace(destination, chain=chain)


def _list_links(gateways: Iterable[StoredEntry[TerminatingGateway]]) -> set[str]:
    return {link.name for gateway in gateways for link in gateway.record.services or ()}


def _has_virtual_ip(upstream: Upstream, datacenter: str) -> bool:
    return upstream.destination_type != "prepared_query" and upstream.datacenter in ("", datacenter)


def _lead_to(gateways: list[Endpoint] | None, instances: list[Endpoint]) -> list[Endpoint] | None:
    """Return `gateways`, marked as unhealthy or as a last resort if none of the `instances` behind them is better.

    Otherwise Envoy would keep using the healthy gateways, and would never fail over to another target.
    """
    healthy = [instance for instance in instances if instance.is_healthy]
    if gateways is None or any(not instance.is_last_resort for instance in healthy):
        return gateways
    return [gateway._replace(is_last_resort=True) if healthy else gateway._replace(is_healthy=False) for gateway in gateways]
