"""Collection of the inputs of one proxy from the latest results of its queries."""

from typing import Final, TypeVar

import msgspec

from discovery.acl.authorizer import Authorizer
from discovery.acl.permissions import NODE, SERVICE, Access
from discovery.features.mesh.envoy.ingress import list_certificate_names, list_services
from discovery.features.mesh.envoy.inputs import INGRESS, Destination, Endpoint, IngressInputs, Inputs, Intentions, SidecarInputs
from discovery.features.mesh.envoy.support import find_ignored_settings, find_overrides, find_refusals
from discovery.features.mesh.envoy.values import get_number, get_protocol
from discovery.model.central_merge import list_entry_names, merge_defaults
from discovery.model.config_entries import WILDCARD
from discovery.model.discovery_chain import ChainTarget
from discovery.model.records import NodeService, Upstream
from discovery.tasks import Pauses

from . import reads
from .queries import Query, QuerySet

T = TypeVar("T")

_SERVICE_DEFAULTS: Final = "service-defaults"


def get_service_name(service: NodeService) -> str:
    """Return the name in the certificate of a proxy."""
    return service.service if service.kind == INGRESS else service.proxy.destination_service_name or service.service


class Collector:
    """One pass over the queries of a proxy. It starts the missing ones, and never waits for their results.

    Afterwards, `is_complete` states whether all upstreams were known, and `problems` has warnings for the operator.
    """

    def __init__(self, queries: QuerySet, caller: reads.Caller, authorizer: Authorizer, service: NodeService) -> None:
        self._watch = queries.watch
        self._caller = caller
        self._authorizer = authorizer
        self._service = service
        self._name = get_service_name(service)
        self._pauses = Pauses()
        self.is_complete = True
        self.problems: list[str] = []

    async def collect_sidecar(self, *, allows_by_default: bool) -> SidecarInputs | None:
        """Return the inputs, or None while those of the public listener are unknown."""
        query = self._watch(reads.read_intentions, self._caller, self._name)
        intentions = Intentions([]) if query.is_refused else query.value
        allows_by_default = allows_by_default and not query.is_refused
        common = self._collect_common(())
        if common is None or intentions is None:
            return None
        if intentions.requires_jwt or any(item.get("JWT") for match in intentions.matches for item in match.permissions or ()):
            self.problems.append("JWT requirements are not supported, so the requests that they apply to are refused")
        upstreams = []
        for upstream in common.proxy.upstreams or ():
            await self._pauses.pause_if_due()
            try:
                if destination := self._collect_upstream(upstream, common.roots.trust_domain):
                    upstreams.append((upstream, destination))
            except ValueError as error:
                self.problems.append(f"the upstream {upstream.destination_name} is closed: {error}")
        return SidecarInputs(common=common, intentions=intentions, allows_by_default=allows_by_default, upstreams=upstreams)

    async def collect_ingress(self, dns_domain: str) -> IngressInputs | None:
        """Return the inputs, or None while a chain is unknown: a route table without it would interrupt its service."""
        entry = self._watch(reads.read_entry, self._caller, INGRESS, self._name).value
        if entry is None:
            return None
        common = self._collect_common(list_certificate_names(entry, self._caller.datacenter, dns_domain))
        names = {service["Name"] for service in list_services(entry)}
        if WILDCARD in names:
            names |= self._get_value(self._watch(reads.read_mesh_services, self._caller)) or set()
        destinations = {}
        for name in sorted(names - {WILDCARD}):
            await self._pauses.pause_if_due()
            if destination := self._collect_chain(name, reads.Overrides(), self._service.proxy.mesh_gateway.mode):
                destinations[name] = destination
        return IngressInputs(common=common, entry=entry, destinations=destinations) if common and self.is_complete else None

    def _get_value(self, query: Query[T]) -> T | None:
        """Return a value without which the proxy can work, or None if it is unknown or the token may not read it."""
        if query.is_refused:
            return None
        self.is_complete &= query.value is not None
        return query.value

    def _collect_common(self, dns_names: tuple[str, ...]) -> Inputs | None:
        roots = self._watch(reads.read_roots, self._caller).value
        leaf = self._watch(reads.read_leaf, self._caller, self._name, dns_names).value
        mesh = self._watch(reads.read_entry, self._caller, "mesh", "mesh").value
        entries = {
            (kind, name): self._get_value(self._watch(reads.read_entry, self._caller, kind, name)) or {}
            for kind, name in list_entry_names(self._service)
        }
        if roots is None or leaf is None or mesh is None or not self.is_complete:
            return None
        # The agent's own merge is optional and may lag. A proxy must not start without a protection that these entries request.
        proxy = merge_defaults(self._service, entries)
        settings = msgspec.to_builtins(proxy) | {"RateLimits": entries.get((_SERVICE_DEFAULTS, self._name), {}).get("RateLimits")}
        refusals = list(find_refusals(settings))
        self.problems += [f"all traffic is refused: {refusal}" for refusal in refusals] or find_ignored_settings(settings)
        return Inputs(service=self._service, proxy=proxy, roots=roots, leaf=leaf, mesh=mesh, refusals=refusals)

    def _collect_upstream(self, upstream: Upstream, trust_domain: str) -> Destination | None:
        """Return the destination, or None if it is unknown. Raises `ValueError` for an unusable upstream."""
        name, config = upstream.destination_name, upstream.config
        if override := next(find_overrides(config), None):
            raise ValueError(override)
        if upstream.destination_peer or upstream.destination_port:
            raise ValueError("DestinationPeer and DestinationPort are not supported")
        if not (upstream.local_bind_port or upstream.local_bind_socket_path):
            raise ValueError("it needs a LocalBindPort")
        overrides = reads.Overrides(upstream.datacenter, get_protocol(config), get_number(config, "connect_timeout_ms") or 0)
        if upstream.destination_type == "prepared_query":
            query = self._watch(reads.read_prepared_query, self._caller, name, overrides, trust_domain)
            return None if "Query not found" in str(query.error) else self._get_value(query)
        return self._collect_chain(name, overrides, upstream.mesh_gateway.mode)

    def _collect_chain(self, name: str, overrides: reads.Overrides, gateway_mode: str) -> Destination | None:
        chain = self._get_value(self._watch(reads.read_chain, self._caller, name, overrides))
        if chain is None:
            return None
        return Destination(chain, {key: self._collect_endpoints(target, gateway_mode) for key, target in chain.targets.items()})

    def _collect_endpoints(self, target: ChainTarget, gateway_mode: str) -> list[Endpoint] | None:
        is_remote = target.datacenter != self._caller.datacenter
        if target.peer or (is_remote and (gateway_mode or target.mesh_gateway.mode) in ("local", "remote")):
            self.problems.append(
                f'{target.id} is not used: peers and mesh gateways are not supported, set MeshGateway.Mode to "none"'
            )
            return []
        query = self._watch(reads.read_endpoints, self._caller, target.service, target.datacenter, target.subset)
        if query.value == [] and not all(self._authorizer.allows_all(kind, Access.READ) for kind in (NODE, SERVICE)):
            self.problems.append(
                f"{target.service} has no instance that the token of the proxy may read;"
                " it needs service:read on the service and its sidecars, and node:read on their nodes"
            )
        # Without endpoints, Envoy would wait for them instead of using a failover target.
        return [] if is_remote and query.value is None and query.error else query.value
