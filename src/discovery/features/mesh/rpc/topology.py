"""`Internal.Topology`: the neighbours of a service in the mesh, with their health and the decisions of the intentions.

A *neighbour* is a *caller*, which connects to the service, or an *upstream*, to which the service connects. Neighbours come from
the upstreams of registered proxies, from gateways, and from intentions. A neighbour *is used* if a proxy or gateway is configured
for the connection, and not only mentioned by an intention.

Routers, splitters and resolvers can send the requests for one name to other services. The *discovery chain* of a name combines
these entries. For example, the proxy of `web` has the upstream `api`, and a splitter sends half of its requests to `api-v2`. Then
`web` is a caller of `api-v2`, with `via` set to `api`.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from discovery.acl.authorizer import Authorizer
from discovery.acl.permissions import INTENTION, MESH, NODE, SERVICE, Access
from discovery.base.errors import DiscoveryError, InvalidRequest
from discovery.base.identifiers import fold
from discovery.features.mesh import schema
from discovery.features.mesh.chains.compiler import NO_TRUST_DOMAIN
from discovery.features.mesh.chains.records import Chain, ChainOverrides
from discovery.features.mesh.schema import Decision, EndpointHealth, Intention, Neighbour
from discovery.features.mesh.state import State as MeshState
from discovery.features.mesh.state.intentions import DestinationRules
from discovery.model.mesh.config_entries import CHAIN_KINDS, WILDCARD
from discovery.model.mesh.gateway_services import DESTINATION_KIND, INGRESS, TERMINATING, list_gateway_services
from discovery.model.records import CRITICAL, NO_DEFINITION, PASSING, WARNING, HealthCheck, MeshGateway, NodeService, Upstream
from discovery.model.rpc import methods
from discovery.model.rpc.requests import ServiceDumpRequest
from discovery.server.access.call import READ, Rule, requires
from discovery.server.context import ServerContext
from discovery.state.catalog.central_settings import CentralSettings
from discovery.state.catalog.tables import Key
from discovery.state.config_entries import list_linked_services
from discovery.state.containers.tables import Steps
from discovery.state.store import StateStore

MAX_NEIGHBOURS: Final = 500
"""Maximum number of callers in a reply, and also of upstreams."""
_MAX_OUTPUT: Final = 512
_NAMESPACE: Final = "default"
_PREPARED_QUERY: Final = "prepared_query"
_API_GATEWAY: Final = "api-gateway"
_MESH_GATEWAY: Final = "mesh-gateway"
_GATEWAY_READ_SECONDS: Final = 1.0
_NO_MODE: Final = MeshGateway()
_URGENCY: Final = {CRITICAL: 0, WARNING: 1, PASSING: 2}


def install(server: ServerContext) -> None:
    # The handler filters the neighbours itself, before it counts and limits them.
    rule: Rule[schema.TopologyRequest, schema.IndexedTopology] = Rule(check=requires(SERVICE, READ, lambda request: request.name))
    server.add_endpoint(schema.INTERNAL_TOPOLOGY, partial(_read, server), rule=rule, allow_stale=True)


async def _read(server: ServerContext, request: schema.TopologyRequest) -> schema.IndexedTopology:
    # In the middle of a replay, a stale read would miss denials.
    await server.replica.finish_replay()
    authorizer = (await server.identities.resolve(request.token)).authorizer
    topology = await server.reader.read_in_steps(lambda store: _TopologyReader(store, server, authorizer, request.name).read())
    index = await server.reader.read(lambda store: store.index)
    upstreams = await _add_mesh_gateways(server, request.token, authorizer, topology.upstreams)
    topology = replace(topology, upstreams=_select_first(list(map(_add_status, upstreams))))
    return server.build_reply(schema.IndexedTopology, request, index or 1, topology=topology)


class _Target(NamedTuple):
    """Identity of a neighbour. `datacenter` is empty for the local one."""

    name: str
    datacenter: str = ""
    peer: str = ""
    is_query: bool = False


class _TopologyReader:
    """Reader for one request.

    It pauses for other work, and the store may change meanwhile, so the result may mix several states.
    """

    def __init__(self, store: StateStore, server: ServerContext, authorizer: Authorizer, name: str) -> None:
        self._server = server
        self._authorizer = authorizer
        self._name = name
        self._reads = store.catalog_reads
        self._catalog = store.catalog
        self._entries = store.config_entries
        self._chains = store.feature(MeshState).chains
        self._intentions = store.feature(MeshState).intentions
        self._allows_by_default = server.options.access.connects_by_default(authorizer, is_denied_by_servers=False)

    def read(self) -> Steps[schema.Topology]:
        """Return the topology with all upstreams. They have no status yet, because it depends on other datacenters."""
        proxies = yield from self._list_instances(self._catalog.services.by_connect_name[fold(self._name)])
        is_transparent = any(map(self._is_transparent, {service.proxy.mode for service in proxies.values()}))
        api_gateways = [name for kind, name in self._entries.table.rows if kind == _API_GATEWAY]
        callers = yield from self._list_callers(api_gateways)
        upstreams = yield from self._list_upstreams(proxies.values(), is_transparent=is_transparent)
        sees_all = _sees_all(self._authorizer, SERVICE, NODE, INTENTION)
        return schema.Topology(
            is_enabled=self._server.agent_options.connect.enabled,
            is_filtered=not sees_all or bool(api_gateways and not self._may_read(MESH, "")),
            is_transparent=is_transparent,
            kind=self._find_kind(),
            proxies=len(proxies),
            gateway=self._find_gateway(self._name),
            callers=_select_first(callers),
            upstreams=upstreams,
            total_callers=len(callers),
            total_upstreams=len(upstreams),
        )

    def _find_kind(self) -> str:
        instance = self._catalog.services.any_instance(fold(self._name))
        if instance and instance.kind == _MESH_GATEWAY and self._may_read(SERVICE, instance.service):
            return _MESH_GATEWAY
        kinds = (kind for kind in (INGRESS, TERMINATING, _API_GATEWAY) if self._find_entry(kind, self._name))
        return next(kinds, DESTINATION_KIND if self._is_destination(self._name) else "")

    # --- Callers ------------------------------------------------------------------------------------------------------

    def _list_callers(self, api_gateways: Iterable[str]) -> Steps[list[Neighbour]]:
        found: dict[_Target, Neighbour] = {}
        routed: dict[str, list[str]] = {}
        for gateway in api_gateways:
            yield
            for name in self._list_routed(gateway):
                routed.setdefault(fold(name), []).append(self._entries.table.rows[_API_GATEWAY, gateway]["Name"])
        exposing: dict[str, set[str]] = {}
        for (kind, gateway), row in self._entries.table.rows.items():
            for name in list_linked_services(row) if kind == INGRESS else ():
                exposing.setdefault(fold(name), set()).add(gateway)
        for upstream in (yield from self._list_names_leading_here()):
            yield
            for key in tuple(self._catalog.services.by_upstream[fold(upstream)]):
                yield
                proxy = self._find_instance(key)
                if proxy is None or _Target(name := proxy.proxy.destination_service_name) in found:
                    continue
                if any(fold(each.destination_name) == fold(upstream) and self._leads_here(each) for each in _upstreams(proxy)):
                    found[_Target(name)] = self._use(_Target(name), upstream, self._name)
            gateways = dict.fromkeys(routed.get(fold(upstream), ()), _API_GATEWAY)
            for gateway in {*exposing.get(fold(upstream), ()), *exposing.get(WILDCARD, ())}:
                if (entry := self._find_entry(INGRESS, gateway)) and self._exposes(entry, upstream):
                    gateways[entry["Name"]] = INGRESS
            for gateway, kind in gateways.items() if gateways and self._leads_here(Upstream(destination_name=upstream)) else ():
                found.setdefault(_Target(gateway), replace(self._use(_Target(gateway), upstream, self._name), kind=kind))
        rules = self._intentions.find_rules((_NAMESPACE, self._name))
        for intention in rules.intentions:
            yield
            target = _Target(intention.source_name, peer=intention.source_peer or intention.source_sameness_group)
            if target not in found and self._sees(intention, intention.source_name, self._name):
                decision = None if intention.has_local_source else _to_decision(intention)
                found[target] = Neighbour(name=target.name, peer=target.peer, decision=decision)
        found.setdefault(_Target(WILDCARD), Neighbour(name=WILDCARD))
        callers = []
        for caller in found.values():
            yield
            if caller.name == WILDCARD or self._may_read(SERVICE, caller.name):
                decision = caller.decision or self._decide(rules, caller.name, self._name)
                callers.append(_add_status(replace(caller, decision=decision)))
        return callers

    def _list_names_leading_here(self) -> Steps[list[str]]:
        """Return the service's name, and the names whose routers, splitters and resolvers may send requests to it."""
        names = [self._name]
        expanded = set()
        for name in names:
            if fold(name) not in expanded:
                expanded.add(fold(name))
                yield
                names += self._chains.list_referrers(name)
        return [name for name in dict.fromkeys(names) if self._may_read(SERVICE, name)]

    def _leads_here(self, upstream: Upstream) -> bool:
        return any(each._replace(name=fold(each.name)) == _Target(fold(self._name)) for each in self._resolve(upstream))

    def _exposes(self, gateway: dict[str, Any], name: str) -> bool:
        """Return whether an ingress gateway has a listener for a service. A wildcard covers only its own protocol."""
        services = list_gateway_services(gateway, [name] if self._reads.matches_wildcard(gateway["Kind"], fold(name)) else [])
        listed = (each for each in services if fold(each.service.name) == fold(name))
        chain = self._compile(name, "")
        return any(not each.from_wildcard or (chain is not None and each.protocol == chain.protocol) for each in listed)

    # --- Upstreams ----------------------------------------------------------------------------------------------------

    def _list_upstreams(self, proxies: Iterable[NodeService], *, is_transparent: bool) -> Steps[list[Neighbour]]:
        declared = {_identify(upstream): upstream for upstream in self._list_gateway_upstreams()}
        settings = CentralSettings(self._entries)
        for proxy in proxies:
            yield
            declared.update((_identify(upstream), upstream) for upstream in _upstreams(settings.merge(proxy)))
        found: dict[_Target, Neighbour] = {}
        for upstream in declared.values():
            yield
            name = upstream.destination_name
            targets = self._resolve(upstream) if name == WILDCARD or self._may_read(SERVICE, name) else []
            modes = self._find_modes(upstream) if any(each.datacenter and not each.is_query for each in targets) else {}
            for target in targets:
                if target not in found or target.name == name:
                    found[target] = replace(self._use(target, name, target.name), mesh_gateway=modes.get(target, ""))
        for intention in self._intentions.list_from(self._name):
            yield
            if self._sees(intention, self._name, name := intention.destination_name):
                # A transparent proxy needs no upstream for a service that it may call.
                is_used = is_transparent and intention.action != "deny" and name != WILDCARD
                found.setdefault(_Target(name), Neighbour(name=name, is_used=is_used))
        if is_transparent:
            found.setdefault(_Target(WILDCARD), Neighbour(name=WILDCARD))
        visible = [each for each in found.values() if each.name == WILDCARD or self._may_read(SERVICE, each.name)]
        described: list[Neighbour] = []
        for each in visible:
            described.append((yield from self._describe_upstream(each)))
        return described

    def _list_gateway_upstreams(self) -> Iterator[Upstream]:
        for kind in (INGRESS, TERMINATING):
            if entry := self._find_entry(kind, self._name):
                yield from (Upstream(destination_name=name) for name in list_linked_services(entry))
        yield from (Upstream(destination_name=name) for name in self._list_routed(self._name))

    def _find_modes(self, upstream: Upstream) -> dict[_Target, str]:
        """Return the mode, `local` or `remote`, for each target of an upstream that is reached through mesh gateways."""
        chain = self._compile(upstream.destination_name, upstream.datacenter, upstream.mesh_gateway)
        return {
            _Target(each.service, each.datacenter): each.mesh_gateway.mode
            for each in (chain.targets.values() if chain else ())
            if each.datacenter and each.mesh_gateway.mode in ("local", "remote")
        }

    def _describe_upstream(self, upstream: Neighbour) -> Steps[Neighbour]:
        yield
        name = upstream.name
        if upstream.kind == _PREPARED_QUERY or upstream.peer:
            return upstream
        # A terminating gateway applies the intentions of its callers, and none of its own.
        if not self._find_entry(TERMINATING, self._name):
            upstream = replace(upstream, decision=self._decide(self._intentions.find_rules((_NAMESPACE, name)), self._name, name))
        if upstream.datacenter or name == WILDCARD:
            return upstream
        gateway = self._find_gateway(name)
        kind = DESTINATION_KIND if self._is_destination(name) else ""
        return replace(upstream, kind=kind, gateway=gateway, health=(yield from self._read_health(name, gateway)))

    def _read_health(self, name: str, gateway: str) -> Steps[EndpointHealth | None]:
        """Return the health of the instances that accept connections for a service, or of its terminating `gateway`.

        Return None if the token may read none of the instances that decide the result.
        """
        services = self._catalog.services
        keys = services.by_name[fold(gateway)] if gateway else services.by_connect_name[fold(name)]
        checks = yield from self._list_worst_checks(keys)
        if keys and not checks:
            return None
        # One working instance of a gateway reaches all instances behind it.
        if gateway and keys and _find_state(best := max(checks, key=_rank_check)) != CRITICAL:
            behind = yield from self._list_worst_checks(services.by_name[fold(name)])
            checks = [min(check, best, key=_rank_check) for check in behind]
            if self._is_destination(name):
                checks = [best]
            if not checks:
                return None
        counts = Counter(map(_find_state, checks))
        worst = min(checks, key=_rank_check, default=None)
        problem = replace(worst, output=worst.output[:_MAX_OUTPUT], definition=NO_DEFINITION) if worst else None
        return EndpointHealth(passing=counts[PASSING], warning=counts[WARNING], critical=counts[CRITICAL], problem=problem)

    def _list_worst_checks(self, keys: Iterable[Key]) -> Steps[list[HealthCheck | None]]:
        """Return the worst check of each readable instance, with None for an instance whose checks all pass.

        For a proxy, the checks of the instance behind it count too.
        """
        worst = []
        for key, service in (yield from self._list_instances(keys)).items():
            yield
            destination = (key[0], fold(service.proxy.destination_service_id))
            checks = (*self._list_checks(key), *(self._list_checks(destination) if self._find_instance(destination) else ()))
            worst.append(min(checks, key=_rank_check, default=None))
        return worst

    def _list_checks(self, instance: Key) -> Iterator[HealthCheck]:
        """Yield the checks of an instance that are not passing, those of its node first."""
        checks = self._catalog.checks
        for owner in ((instance[0], ""), instance):
            yield from (checks.rows[key] for key in checks.by_instance[owner] if checks.rows[key].status != PASSING)

    # --- Both sides ---------------------------------------------------------------------------------------------------

    def _resolve(self, upstream: Upstream) -> list[_Target]:
        """Return the services to which the discovery chain of an upstream sends requests. Intentions apply to these."""
        target = _identify(upstream)
        if target.is_query or target.peer:
            return [target]
        targets = [target]
        if any((kind, fold(target.name)) in self._entries.table.rows for kind in CHAIN_KINDS):
            chain = self._compile(target.name, target.datacenter)
            targets = [_Target(each.service, each.datacenter, each.peer) for each in chain.targets.values()] if chain else targets
        local = self._server.options.datacenter
        return [each._replace(datacenter="") if each.datacenter == local else each for each in targets]

    def _compile(self, name: str, datacenter: str, mode: MeshGateway = _NO_MODE) -> Chain | None:
        """Return the discovery chain of a name, or None if it is invalid or too large.

        An error would hide all other neighbours.
        """
        overrides = ChainOverrides(override_mesh_gateway=mode)
        try:
            return self._chains.compile(name, datacenter or self._server.options.datacenter, overrides, NO_TRUST_DOMAIN).value
        except InvalidRequest:
            return None

    def _list_routed(self, gateway: str) -> list[str]:
        """Return the services of the routes that are bound to an API gateway. Routes need `mesh:read`."""
        if not (self._find_entry(_API_GATEWAY, gateway) and self._may_read(MESH, "")):
            return []
        return list((self._entries.get("bound-api-gateway", gateway).value or {}).get("Services") or ())

    def _is_destination(self, name: str) -> bool:
        return self._reads.find_linked_kind(fold(name)) == DESTINATION_KIND and bool(self._find_entry("service-defaults", name))

    @staticmethod
    def _use(target: _Target, upstream: str, destination: str) -> Neighbour:
        """Return the neighbour for a connection to `destination` that a proxy or gateway has under the name `upstream`."""
        return Neighbour(
            name=target.name,
            kind=_PREPARED_QUERY if target.is_query else "",
            datacenter=target.datacenter,
            peer=target.peer,
            is_used=True,
            via=upstream if fold(upstream) != fold(destination) else "",
        )

    def _decide(self, rules: DestinationRules, source: str, destination: str) -> Decision | None:
        """Return the decision about a connection, or None if the token may not read its intentions."""
        intention = rules.find_deciding((_NAMESPACE, source))
        if not self._sees(intention, source, destination):
            return None
        if intention:
            return _to_decision(intention)
        return Decision(action="allow" if self._allows_by_default else "deny")

    def _sees(self, intention: Intention | None, source: str, destination: str) -> bool:
        """Return whether `Intention.Match` would show the token an intention of this connection."""
        if intention is not None and intention.destination_name != WILDCARD:
            destination = intention.destination_name
        names = (source, destination) if intention is None or intention.has_local_source else (destination,)
        return any(name != WILDCARD and self._may_read(INTENTION, name) for name in names)

    def _is_transparent(self, mode: str) -> bool:
        entries = (self._find_entry("service-defaults", self._name), self._find_entry("proxy-defaults", "global"))
        return next(filter(None, (mode, *(entry.get("Mode") for entry in entries if entry))), "") == "transparent"

    def _find_gateway(self, name: str) -> str:
        """Return the terminating gateway of a service without proxies, or an empty text."""
        if self._catalog.services.by_connect_name[fold(name)] or self._find_entry(TERMINATING, name):
            return ""
        entries = (fold(name), WILDCARD) if self._reads.matches_wildcard(TERMINATING, fold(name)) else (fold(name),)
        linked = (gateway for each in entries for gateway in self._entries.gateways_of(TERMINATING, each))
        names = (self._entries.table.rows[TERMINATING, gateway]["Name"] for gateway in linked)
        return next((gateway for gateway in names if self._may_read(SERVICE, gateway)), "")

    def _find_entry(self, kind: str, name: str) -> dict[str, Any] | None:
        entry = self._entries.table.rows.get((kind, fold(name)))
        return dict(entry) if entry and (kind == "proxy-defaults" or self._may_read(SERVICE, entry["Name"])) else None

    def _list_instances(self, keys: Iterable[Key]) -> Steps[dict[Key, NodeService]]:
        instances = {}
        for key in tuple(keys):
            yield
            if service := self._find_instance(key):
                instances[key] = service
        return instances

    def _find_instance(self, key: Key) -> NodeService | None:
        """Return an instance if it still exists and the token may read it."""
        service = self._catalog.services.rows.get(key)
        node = self._catalog.nodes.rows.get(key[0])
        is_readable = service and node and self._may_read(SERVICE, service.service) and self._may_read(NODE, node.node)
        return service if is_readable else None

    def _may_read(self, resource: str, name: str) -> bool:
        return self._authorizer.allows(resource, Access.READ, name)


async def _add_mesh_gateways(
    server: ServerContext, token: str, authorizer: Authorizer, upstreams: list[Neighbour]
) -> list[Neighbour]:
    """Return `upstreams` with the number of healthy mesh gateways in each datacenter whose gateways their connections pass.

    In the mode `local`, these are both datacenters. In the mode `remote`, it is only that of the upstream.
    """

    def list_datacenters(upstream: Neighbour) -> list[str]:
        own = server.options.datacenter
        return {"local": [own, upstream.datacenter], "remote": [upstream.datacenter]}.get(upstream.mesh_gateway, [])

    names = sorted({name for upstream in upstreams for name in list_datacenters(upstream)})
    count_gateways = partial(_count_mesh_gateways, server, token, authorizer)
    counts = dict(zip(names, await asyncio.gather(*map(count_gateways, names)), strict=True))
    known = {name: count for name, count in counts.items() if count is not None}
    return [
        replace(each, healthy_gateways={name: known[name] for name in list_datacenters(each) if name in known} or None)
        for each in upstreams
    ]


async def _count_mesh_gateways(server: ServerContext, token: str, authorizer: Authorizer, datacenter: str) -> int | None:
    """Return the number of mesh gateways in a datacenter that are not critical.

    Return None if the datacenter does not reply, or if none was found but the token might not be allowed to see them.
    """
    request = ServiceDumpRequest(
        datacenter=datacenter, token=token, allow_stale=True, service_kind=_MESH_GATEWAY, use_service_kind=True
    )
    try:
        async with asyncio.timeout(_GATEWAY_READ_SECONDS):
            reply = await server.dispatcher.call(methods.INTERNAL_SERVICE_DUMP, request)
    except DiscoveryError, TimeoutError:
        return None
    count = sum(all(check.status != CRITICAL for check in each.checks) for each in reply.nodes)
    return count if count or (_sees_all(authorizer, SERVICE, NODE) and not reply.results_filtered_by_acls) else None


def _sees_all(authorizer: Authorizer, *resources: str) -> bool:
    return all(authorizer.allows_all(each, Access.READ) for each in resources)


def _upstreams(proxy: NodeService) -> list[Upstream]:
    return proxy.proxy.upstreams or []


def _identify(upstream: Upstream) -> _Target:
    is_query = upstream.destination_type == _PREPARED_QUERY
    return _Target(upstream.destination_name, upstream.datacenter, upstream.destination_peer, is_query)


def _to_decision(intention: Intention) -> Decision:
    rules = len(intention.permissions or ())
    return Decision(action=intention.action, source=intention.source_name, destination=intention.destination_name, rules=rules)


def _find_state(check: HealthCheck | None) -> str:
    if check is None:
        return PASSING
    return CRITICAL if check.status == CRITICAL else WARNING


def _rank_check(check: HealthCheck | None) -> int:
    return _URGENCY[_find_state(check)]


def _add_status(neighbour: Neighbour) -> Neighbour:
    """Set the status. A denial or a failed instance is a problem only if a proxy or gateway uses the connection."""
    decision = neighbour.decision
    health = neighbour.health
    if not neighbour.is_used or neighbour.name == WILDCARD:
        return neighbour
    if 0 in (neighbour.healthy_gateways or {}).values():
        return replace(neighbour, status=CRITICAL)
    if (decision and decision.action == "deny") or (health and (health.critical or not health.passing + health.warning)):
        return replace(neighbour, status=CRITICAL)
    return replace(neighbour, status=WARNING) if health and health.warning else neighbour


def _select_first(neighbours: list[Neighbour]) -> list[Neighbour]:
    """Return at most `MAX_NEIGHBOURS` neighbours: first those with problems, then the used ones.

    The wildcard is kept, and is last.
    """
    others = [each for each in neighbours if each.name == WILDCARD and not each.peer]
    named = [each for each in neighbours if each.name != WILDCARD or each.peer]
    named.sort(key=lambda each: (_URGENCY[each.status], not each.is_used, each.name, each.datacenter, each.peer))
    return named[: MAX_NEIGHBOURS - len(others)] + others
