"""Reads from the cluster, in the form that `QuerySet.watch` needs.

Their values omit what proxies do not need, such as the output of checks, so that such changes cause no update.
Proxies with the same token share a read, so the reads also convert the config entries to records (`entries/stored.py`).
"""

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple, NoReturn, Protocol

import msgspec
from msgspec.structs import replace

from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError, NoPathToDatacenter, RequestFailed
from discovery.base.identifiers import fold
from discovery.dns.addresses import select_named_port
from discovery.dns.names import ServiceLookup
from discovery.features.mesh.ca.identity import peer_host, service_host
from discovery.features.mesh.chains.checker import find_excess
from discovery.features.mesh.chains.records import Chain, ChainNode, ChainResolver, ChainTarget, ResolverSubset
from discovery.features.mesh.entries.base import ConfigEntry
from discovery.features.mesh.entries.kinds import KINDS
from discovery.features.mesh.entries.replies import (
    BoundGateway,
    IntentionsEntry,
    ProxyChain,
    ProxyIntention,
    convert_chain,
    convert_gateway,
    convert_intention,
)
from discovery.features.mesh.entries.stored import Document, StoredEntry, convert_entry
from discovery.features.mesh.entry_sizes import measure_sources
from discovery.features.mesh.envoy.clusters import has_socket_address, list_targets, to_endpoint
from discovery.features.mesh.envoy.inputs import (
    MESH_GATEWAY,
    SIDECAR,
    TERMINATING,
    Destination,
    Endpoint,
    ImportedService,
    Intentions,
)
from discovery.features.mesh.proxy_values import HOST_NAME
from discovery.features.mesh.schema import (
    CONFIG_ENTRY_LIST,
    CONNECT_CA_ROOTS,
    DISCOVERY_CHAIN_GET,
    INTENTION_MATCH,
    INTERNAL_API_GATEWAY,
    INTERNAL_VIRTUAL_IPS,
    CaRoots,
    DiscoveryChainRequest,
    Intention,
    IntentionMatchEntry,
    IntentionQueryMatch,
    IntentionQueryRequest,
    IssuedCertificate,
)
from discovery.model.capabilities import is_unavailable
from discovery.model.mesh.config_entries import SERVICE_INTENTIONS, WILDCARD
from discovery.model.mesh.gateway_services import select_without_sidecar
from discovery.model.mesh.peers import INTERNAL_MESH_PEERS, MeshPeer, MeshPeersRequest
from discovery.model.records import CONSUL_SERVICE, NO_MESH_GATEWAY, CheckServiceNode, Locality, MeshGateway, NodeService
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.delegate import Delegate
from discovery.model.selection.exclusive import STANDBY
from discovery.model.selection.instances import Policy, decide_panic, select_instances
from discovery.model.selection.splits import weigh_parts
from discovery.syntax.duration import Duration
from discovery.syntax.filters.syntax import FilterError
from discovery.tasks import in_batches
from discovery.tasks.filtering import apply_filter
from discovery.telemetry.rate_limited_log import RateLimitedLog

from .local_mode import reduce_registration
from .queries import Query, QuerySet

_log = RateLimitedLog(logging.getLogger("discovery.xds"), burst=10)


KIND_NAMES: Final = {record: kind for kind, record in KINDS.items()}
_BYTES_PER_TARGET: Final = 1024
_WAIT_SECONDS: Final = 600
_POLL_SECONDS: Final = 5.0
"""Time between two reads of the datacenters, of the names of their mesh gateways, and of all proxies."""
_PREPARED_QUERY_SECONDS: Final = 30.0
"""Time between two executions of a prepared query, which cannot block."""
PEER_SECONDS: Final = 5.0
"""Time for which a proxy waits for the first result of a query about a cluster peer."""
_UPGRADE_SECONDS: Final = 30.0
"""Time between two attempts to read the cluster peers from servers that do not support the call."""


class LeafReply(Protocol):
    @property
    def reply(self) -> IssuedCertificate: ...


class Leaves(Protocol):
    """Certificates of the services on this agent."""

    async def get(
        self, service: str | None, token: str, *, min_index: int, wait_seconds: float, dns_names: tuple[str, ...]
    ) -> LeafReply: ...


class Caller(NamedTuple):
    """Token and delegate with which the reads call the cluster.

    `permissions` identifies the token's rules. It is a part of each query's key, so all queries start again when the rules
    change. `generation` separates streams that must not share queries (`Source.generation`). It is above 0 if this agent is
    a server that was current when the stream opened.
    """

    delegate: Delegate
    leaves: Leaves
    datacenter: str
    node: str
    token: str = ""
    permissions: str = ""
    generation: int = 0

    def build_options(self, index: int, datacenter: str = "") -> dict[str, Any]:
        """Return the options of a query.

        The first one goes to the leader, because a server that is catching up has old intentions. A server that is known to be
        current reads its own state instead: hundreds of new streams would send the leader more reads than it can answer in time.
        """
        datacenter = datacenter or self.datacenter
        allow_stale = index > 0 or (self.generation > 0 and datacenter == self.datacenter)
        blocking = {"min_query_index": index, "max_query_time": _WAIT_SECONDS * 10**9}
        return {"datacenter": datacenter, "token": self.token, "allow_stale": allow_stale, **blocking}


class Overrides(NamedTuple):
    """Settings of an upstream that replace those of its discovery chain."""

    datacenter: str = ""
    protocol: str = ""
    connect_timeout_ms: int = 0
    gateway_mode: str = ""


class SizedChain(NamedTuple):
    chain: ProxyChain
    size: int
    """Number of its targets, or more if its routes or texts are large."""


class DnsRules(NamedTuple):
    """Options of the agent with which DNS selects instances and addresses."""

    domain: str
    only_passing: bool
    translate_wan_addrs: bool
    alt_domain: str = ""
    locality: Locality | None = None

    @property
    def domains(self) -> tuple[str, ...]:
        return (self.domain, self.alt_domain) if self.alt_domain else (self.domain,)


async def read_roots(index: int, caller: Caller) -> tuple[int, CaRoots]:
    reply = await caller.delegate.call(CONNECT_CA_ROOTS, r.DCSpecificRequest(**caller.build_options(index)))
    if not reply.roots:
        raise RequestFailed("the CA has no root yet")
    return reply.index, CaRoots(trust_domain=reply.trust_domain, roots=reply.roots)


async def read_leaf(index: int, caller: Caller, service: str | None, dns_names: tuple[str, ...]) -> tuple[int, IssuedCertificate]:
    """Read the certificate of a service, or for None that of a mesh gateway."""
    leaf = await caller.leaves.get(service, caller.token, min_index=index, wait_seconds=_WAIT_SECONDS, dns_names=dns_names)
    return leaf.reply.modify_index, leaf.reply


async def read_entry[E: ConfigEntry](index: int, caller: Caller, record: type[E], name: str) -> tuple[int, StoredEntry[E]]:
    """Read the config entry whose kind has the type `record`. The entry is empty if it does not exist."""
    index, document = await _read_document(index, caller, KIND_NAMES[record], name)
    return index, convert_entry(document, record)


async def _read_document(index: int, caller: Caller, kind: str, name: str) -> tuple[int, Document]:
    request = r.ConfigEntryQuery(kind=kind, name=name, **caller.build_options(index))
    reply = await caller.delegate.call(methods.CONFIG_ENTRY_GET, request)
    return reply.index, reply.entries[0] if reply.entries else {}


async def read_entries(index: int, caller: Caller, kind: str) -> tuple[int, dict[str, StoredEntry[Any]]]:
    """Read all entries of a kind that the token may read. The keys are their folded names."""
    reply = await caller.delegate.call(CONFIG_ENTRY_LIST, r.ConfigEntryQuery(kind=kind, **caller.build_options(index)))
    entries = [convert_entry(each, KINDS[kind]) async for batch in in_batches(reply.entries or ()) for each in batch]
    return reply.index, {fold(entry.record.name): entry for entry in entries}


async def read_api_gateway(index: int, caller: Caller, name: str) -> tuple[int, StoredEntry[BoundGateway]]:
    """Read an API gateway with its routes and certificates. The result is empty if the gateway has no entry."""
    reply = await caller.delegate.call(INTERNAL_API_GATEWAY, r.ConfigEntryQuery(name=name, **caller.build_options(index)))
    return reply.index, convert_gateway(reply.entries[0] if reply.entries else {})


async def read_virtual_ips(index: int, caller: Caller, peer: str = "") -> tuple[int, dict[str, list[str]]]:
    """Read the addresses of all services of the mesh, or of those that are imported from a cluster peer."""
    reply = await caller.delegate.call(INTERNAL_VIRTUAL_IPS, r.DCSpecificRequest(peer_name=peer, **caller.build_options(index)))
    return reply.index, {each.name: [each.address, *each.manual] for each in reply.services}


async def read_decisions(index: int, caller: Caller, source: str) -> tuple[int, dict[str, bool]]:
    """Read whether the intentions let `source` call a destination, by its folded name or `*`. Permissions count as allowed."""
    match = IntentionQueryMatch(type="source", entries=[IntentionMatchEntry("default", source)])
    reply = await caller.delegate.call(INTENTION_MATCH, IntentionQueryRequest(match=match, **caller.build_options(index)))
    matches = sorted(reply.matches[0] if reply.matches else [], key=lambda intention: intention.precedence)
    local = (each for each in matches if each.has_local_source and each.source_name in (source, WILDCARD))
    return reply.index, {fold(each.destination_name): each.action == "allow" or bool(each.permissions) for each in local}


async def read_intentions(index: int, caller: Caller, service: str) -> tuple[int, Intentions]:
    """Read the intentions together with their entries, so that none takes effect before its JWT requirement."""
    match = IntentionQueryMatch(type="destination", entries=[IntentionMatchEntry("default", service)])
    request = IntentionQueryRequest(match=match, peers_for=service, **caller.build_options(index))
    reply = await caller.delegate.call(INTENTION_MATCH, request)
    matches = reply.matches[0] if reply.matches else []
    names = {intention.destination_name for intention in matches}
    documents = [(await _read_document(0, caller, SERVICE_INTENTIONS, name))[1] for name in names]
    requires_jwt = any(entry.error or entry.record.jwt for entry in (convert_entry(each, IntentionsEntry) for each in documents))
    problems: list[str] = []
    if excess := find_excess(measure_sources([each.permissions for each in matches if each.permissions], {})):
        problems.append(f"sources with Permissions are rejected: the entry of the intentions {excess}")
        matches = [_deny(each) if each.permissions else each for each in matches]
    converted = [_convert_or_deny(each, problems) async for batch in in_batches(matches) for each in batch]
    if requires_jwt or any(permission.jwt for each in converted for permission in each.permissions):
        problems.append("JWT requirements are not supported, so the requests that they apply to are rejected")
    peers = [peer for peer in reply.peers or () if peer.services]
    return reply.index, Intentions(converted, requires_jwt, reply.denies_by_default, problems, peers, bool(reply.peers))


def _convert_or_deny(intention: Intention, problems: list[str]) -> ProxyIntention:
    try:
        return convert_intention(intention)
    except ValueError as error:
        problems.append(f"the source {intention.source_name} is rejected because of its Permissions: {error}")
        return ProxyIntention(_deny(intention))


def _deny(intention: Intention) -> Intention:
    return replace(intention, action="deny", permissions=None)


async def read_peers(index: int, caller: Caller, service: str, *, with_exports: bool) -> tuple[int, dict[str, MeshPeer]]:
    """Read the cluster peers by name. `service` is that of the proxy."""
    request = MeshPeersRequest(service_name=service, with_exports=with_exports, **caller.build_options(index))
    try:
        reply = await caller.delegate.call(INTERNAL_MESH_PEERS, request)
    except DiscoveryError as error:
        if not is_unavailable(error):
            raise
        if index:
            await asyncio.sleep(_UPGRADE_SECONDS)
        return 1, {}
    return reply.index, {peer.name: peer for peer in reply.peers}


async def wait_until_overdue(index: int, _query: object) -> tuple[int, bool]:
    """Return True when a query about a cluster peer has had its time for a first result. The argument identifies the timer."""
    await asyncio.sleep(_WAIT_SECONDS if index else PEER_SECONDS)
    return 1, True


async def read_imports(index: int, caller: Caller, peer: str, service: str) -> tuple[int, list[ImportedService]]:
    """Read one mesh service of a cluster peer, or for an empty name all of them. Pass the result to `select_in_domain`."""
    options = {"peer_name": peer, **caller.build_options(index)}
    if service:
        request = r.ServiceSpecificRequest(service_name=service, connect=True, **options)
        reply = await caller.delegate.call(methods.HEALTH_SERVICE_NODES, request)
    else:
        dump = r.ServiceDumpRequest(service_kind=SIDECAR, use_service_kind=True, **options)
        reply = await caller.delegate.call(methods.INTERNAL_SERVICE_DUMP, dump)
    found: dict[str, ImportedService] = {}
    async for batch in in_batches(reply.nodes):
        for node in batch:
            meta = node.service.connect.peer_meta
            name = meta.sni[0].lower() if meta and meta.sni else ""
            if meta and HOST_NAME.fullmatch(name):
                destination = node.service.proxy.destination_service_name
                uris = tuple(meta.spiffe_id or ())
                imported = found.setdefault(name, ImportedService(destination, name, uris, meta.protocol.lower(), []))
                endpoint = to_endpoint(node, only_passing=False, is_remote=True)
                imported.endpoints.append(endpoint._replace(is_gateway=True, is_last_resort=bool(reply.peer_last_contact)))
    return reply.index, [found[name] for name in sorted(found)]


async def read_proxies(index: int, caller: Caller, kind: str) -> tuple[int, list[NodeService]]:
    """Read the different registrations of the local proxies of one kind, as `reduce_registration` returns them."""
    if index:
        # Each change of a check ends the query, and the reply may be large.
        await asyncio.sleep(_POLL_SECONDS)
    dump = r.ServiceDumpRequest(service_kind=kind, use_service_kind=True, **caller.build_options(index))
    reply = await caller.delegate.call(methods.INTERNAL_SERVICE_DUMP, dump)
    found: dict[bytes, NodeService] = {}
    async for batch in in_batches(reply.nodes):
        found |= {msgspec.msgpack.encode(each): each for each in (reduce_registration(node.service) for node in batch)}
    return reply.index, [found[key] for key in sorted(found)]


def select_in_domain(imports: list[ImportedService], domain: str) -> list[ImportedService]:
    """Return the imports whose server names are in their peer's trust domain.

    A peer chooses the server names. With any other, a mesh gateway would send it the connections for a local service, or for
    another peer.
    """
    suffix = peer_host(domain.lower(), "")
    return [each for each in imports if each.server_name.endswith(suffix) and domain.count(".") == 1]


async def read_mesh_services(index: int, caller: Caller) -> tuple[int, set[str]]:
    """Read the names of the services that a gateway can serve."""
    reply = await caller.delegate.call(methods.INTERNAL_SERVICE_SUMMARIES, r.QueryOptions(**caller.build_options(index)))
    names: set[str] = set()
    async for batch in in_batches(reply.services):
        names.update(name for summary in batch for name in (summary.proxy_for or () if summary.kind else [summary.name]))
    return reply.index, names - {CONSUL_SERVICE}


async def read_chain(index: int, caller: Caller, service: str, overrides: Overrides) -> tuple[int, SizedChain]:
    request = DiscoveryChainRequest(
        name=service,
        evaluate_in_datacenter=overrides.datacenter,
        override_mesh_gateway=MeshGateway(overrides.gateway_mode),
        override_protocol=overrides.protocol,
        override_connect_timeout=overrides.connect_timeout_ms * 10**6,
        **caller.build_options(index),
    )
    reply = await caller.delegate.call(DISCOVERY_CHAIN_GET, request)
    if reply.chain is None:
        raise RequestFailed(f"the servers have sent no discovery chain for {service}")
    chain = convert_chain(reply.chain)
    # A failover target gets a cluster for each resolver that names it.
    targets = sum(len(list_targets(chain, node)) for node in chain.nodes.values() if node.resolver)
    size = max(1, targets, len(msgspec.msgpack.encode(reply.chain, enc_hook=str)) // _BYTES_PER_TARGET)
    return reply.index, SizedChain(chain, size)


async def read_endpoints(
    index: int, caller: Caller, service: str, datacenter: str, subset: ResolverSubset
) -> tuple[int, list[Endpoint]]:
    index, nodes = await _read_health(index, caller, service, datacenter, connect=True)
    # A terminating gateway applies the filter itself, to the instances behind it.
    gateways = [node for node in nodes if node.service.kind == TERMINATING]
    instances = [node for node in nodes if node.service.kind != TERMINATING] if gateways else nodes
    instances = [*await _select_subset(service, subset, instances), *gateways]
    return index, await _to_endpoints(instances, only_passing=subset.only_passing, is_remote=datacenter != caller.datacenter)


async def _select_subset(service: str, subset: ResolverSubset, instances: Sequence[CheckServiceNode]) -> list[CheckServiceNode]:
    """Return the instances of a subset. An invalid filter selects none: Envoy would delay all other updates until it has some."""
    try:
        return await apply_filter(subset.filter, CheckServiceNode, instances)
    except FilterError as error:
        _log.warning("subset has no instances, correct its Filter in the service-resolver", service=service, error=error.text)
        return []


async def _read_health(
    index: int, caller: Caller, service: str, datacenter: str, *, connect: bool
) -> tuple[int, list[CheckServiceNode]]:
    request = r.ServiceSpecificRequest(service_name=service, connect=connect, **caller.build_options(index, datacenter))
    try:
        reply = await caller.delegate.call(methods.HEALTH_SERVICE_NODES, request)
    except DiscoveryError as error:
        if error.kind is not ErrorKind.PERMISSION_DENIED:
            raise
        # A hidden service has no instances. After an error, Envoy would keep its old ones, or wait for the first.
        if index == 1:
            await asyncio.sleep(_POLL_SECONDS)
        return 1, []
    return reply.index, list(reply.nodes)


async def derive_linked_instances(
    queries: QuerySet, _previous: object, caller: Caller, service: str, datacenter: str, subset: ResolverSubset
) -> list[Endpoint] | None:
    """Return the instances to which a terminating gateway connects."""
    plain, meshed = (queries.watch(_read_health, caller, service, datacenter, connect=connect) for connect in (False, True))
    instances = plain.get()
    proxies = meshed.get()
    if instances is None or proxies is None:
        return None
    selected = await _select_subset(service, subset, select_without_sidecar(instances, proxies))
    return await _to_endpoints(selected, only_passing=subset.only_passing, is_remote=False)


async def derive_has_instances_in_mesh(queries: QuerySet, _previous: object, caller: Caller, service: str) -> bool | None:
    """Return whether `derive_linked_instances` omits an instance of a local service."""
    plain, meshed = (queries.watch(_read_health, caller, service, caller.datacenter, connect=each) for each in (False, True))
    instances = plain.get()
    proxies = meshed.get()
    return None if instances is None or proxies is None else len(select_without_sidecar(instances, proxies)) < len(instances)


async def _read_gateway_names(index: int, caller: Caller, datacenter: str) -> tuple[int, list[str]]:
    """Poll the names of the mesh gateways. A blocking query would return for each change of the catalog."""
    if index:
        await asyncio.sleep(_POLL_SECONDS)
    options = {**caller.build_options(0, datacenter), "allow_stale": index > 0}
    request = r.ServiceDumpRequest(service_kind=MESH_GATEWAY, use_service_kind=True, **options)
    reply = await caller.delegate.call(methods.INTERNAL_SERVICE_DUMP, request)
    return 1, sorted({node.service.service for node in reply.nodes})


async def derive_mesh_gateways(queries: QuerySet, _previous: object, caller: Caller, datacenter: str) -> list[Endpoint] | None:
    """Return the mesh gateways of a datacenter. The gateways of a remote datacenter have their WAN addresses."""
    names = queries.watch(_read_gateway_names, caller, datacenter).get()
    results = [queries.watch(_read_health, caller, name, datacenter, connect=False).get() for name in names or ()]
    if names is None or None in results:
        return None
    gateways = [node for nodes in results for node in nodes or () if node.service.kind == MESH_GATEWAY]
    return await _to_endpoints(gateways, only_passing=False, is_remote=datacenter != caller.datacenter)


async def read_datacenters(index: int, caller: Caller) -> tuple[int, list[str]]:
    if index:
        await asyncio.sleep(_POLL_SECONDS)
    names = await caller.delegate.call(methods.CATALOG_LIST_DATACENTERS, r.QueryOptions(**caller.build_options(0)))
    return 1, sorted(names)


def watch_if_known[T](queries: QuerySet, caller: Caller, datacenter: str, watch: Callable[[], Query[T]]) -> Query[T]:
    """Return the result of `watch` if the datacenter is known, and otherwise a shared query without a value.

    A chain can have thousands of targets in datacenters that do not exist, and each query for one would fail and retry.
    """
    if datacenter == caller.datacenter:
        return watch()
    known: Query[Any] = queries.derive(_derive_known_datacenters, caller)
    if known.value is None:
        return known
    return watch() if datacenter in known.value else queries.watch(_refuse_unknown_datacenter)


async def _derive_known_datacenters(queries: QuerySet, previous: set[str] | None, caller: Caller) -> set[str] | None:
    """Return the datacenters, including those that have disappeared, because proxies retain their last instances."""
    names = queries.watch(read_datacenters, caller).get()
    return None if names is None else {*names, *(previous or ())}


async def _refuse_unknown_datacenter(_index: int) -> NoReturn:
    raise NoPathToDatacenter


async def read_instances(
    index: int, caller: Caller, lookup: ServiceLookup, subset: ResolverSubset, rules: DnsRules
) -> tuple[int, list[Endpoint]]:
    """Read the instances that DNS would return, with their own ports. Only the panic threshold adds unhealthy ones."""
    tags = [lookup.tag] if lookup.tag else None
    options = caller.build_options(index, lookup.datacenter)
    request = r.ServiceSpecificRequest(service_name=lookup.service, service_tags=tags, tag_filter=bool(tags), **options)
    reply = await caller.delegate.call(methods.HEALTH_SERVICE_NODES, request)
    matching = await apply_filter(subset.filter, CheckServiceNode, reply.nodes)
    only_passing = rules.only_passing or subset.only_passing

    def find_usable(healthy: list[CheckServiceNode]) -> Iterator[CheckServiceNode]:
        for each in select_named_port(healthy, lookup.port_name) if lookup.port_name else healthy:
            if has_socket_address(to_endpoint(each, only_passing=False, is_remote=False)):
                yield each

    locality = rules.locality if lookup.datacenter in ("", caller.datacenter) else None
    policy = Policy(only_passing, locality=locality, find_usable=find_usable)
    instances, is_panic, *_ = select_instances(matching, policy, reply.panic or decide_panic(reply.nodes))
    if lookup.port_name:
        instances = list(select_named_port(instances, lookup.port_name))
    is_remote = rules.translate_wan_addrs and lookup.datacenter != caller.datacenter
    endpoints = await _to_endpoints(instances, only_passing=only_passing, is_remote=is_remote)
    # A weight of 0 excludes an instance too.
    return reply.index, [endpoint for endpoint in endpoints if endpoint.is_healthy or is_panic]


async def read_prepared_query(
    index: int, caller: Caller, name: str, overrides: Overrides, domain: str
) -> tuple[int, Destination]:
    """Execute a prepared query. Return its result as a chain with one target. `domain` is the trust domain."""
    if index:
        await asyncio.sleep(_PREPARED_QUERY_SECONDS)
    datacenter = overrides.datacenter or caller.datacenter
    source = r.QuerySource(datacenter=caller.datacenter, node=caller.node)
    request = r.PreparedQueryExecuteRequest(
        query_id_or_name=name, connect=True, agent=source, all_splits=True, **caller.build_options(0, datacenter)
    )
    reply = await caller.delegate.call(methods.PREPARED_QUERY_EXECUTE, request)
    if reply.splits:
        reply = weigh_parts(reply)
    cluster = f"{name}.default.{datacenter}.query.{domain}"
    target = ChainTarget(
        id=name, service=reply.service, namespace="default", datacenter=reply.datacenter, mesh_gateway=NO_MESH_GATEWAY,
        subset=ResolverSubset(), sni=service_host(domain, reply.datacenter, reply.service), name=cluster,
        peer=next((node.service.peer_name for node in reply.nodes or ()), ""),
    )  # fmt: skip
    chain = _build_plain_chain(name, target, overrides._replace(datacenter=datacenter))
    endpoints = await _to_endpoints(reply.nodes or (), only_passing=False, is_remote=reply.datacenter != caller.datacenter)
    # The query has selected the instances by its own rules, which may ignore checks.
    return 1, Destination(chain, {name: sorted(endpoint._replace(is_healthy=True) for endpoint in endpoints)})


def build_peer_chain(service: str, peer: str, overrides: Overrides) -> ProxyChain:
    """Return the chain of an upstream with `DestinationPeer`. It has no datacenter, and no local entry applies to it."""
    target = ChainTarget(
        id=f"{service}.default.{peer}.external", service=service, namespace="default", datacenter="", peer=peer,
        mesh_gateway=MeshGateway(overrides.gateway_mode), subset=ResolverSubset(), sni="", name="",
    )  # fmt: skip
    return _build_plain_chain(service, target, overrides._replace(datacenter=""))


def _build_plain_chain(name: str, target: ChainTarget, overrides: Overrides) -> ProxyChain:
    resolver = ChainResolver(connect_timeout=Duration((overrides.connect_timeout_ms or 5000) * 10**6), target=target.id)
    chain = Chain(
        service_name=name, namespace="default", datacenter=overrides.datacenter, protocol=overrides.protocol, start_node=name,
        nodes={name: ChainNode(type="resolver", name=name, resolver=resolver)}, targets={target.id: target},
    )  # fmt: skip
    return convert_chain(chain)


async def _to_endpoints(instances: Sequence[CheckServiceNode], *, only_passing: bool, is_remote: bool) -> list[Endpoint]:
    return [
        to_endpoint(item, only_passing=only_passing, is_remote=is_remote)
        async for batch in in_batches(instances)
        for item in batch
        if item.exclusive != STANDBY
    ]
