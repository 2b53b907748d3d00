"""Resolution of DNS queries: turns a name such as `web.service.consul` into the addresses of healthy instances.

For that name, the steps are:

1. `names.py` turns the name into a *lookup*, which says what is asked for: here, the healthy instances of `web`.
2. `Resolver` reads the instances of `web` with their checks from the catalog. By default any server may reply (`allow_stale`). If
   that server's last contact with the leader is older than `max_stale`, the read is repeated at the leader.
3. Instances with a critical check are dropped, and with `only_passing` also those with a warning. If the whole service is
   below its panic threshold, unhealthy ones are returned too (`model/selection/instances.py`).
4. `answers.py` builds the records from the instances' addresses. They are returned with the watch of the read, so that the
   response can be cached until the instances change.

If an address is a host name, its record is an *alias* (CNAME). Aliases are followed through the catalog within the agent's
*zones* (its own domains, such as `consul.`), and otherwise through *recursors* (other DNS servers). The last name of the chain
decides the response code (RFC 6604). All these further lookups pass through `Resolver._ask`, which applies the query's
`Budget`.

The hard part is the response without records, because resolvers cache it and draw conclusions from it:

- *NXDOMAIN* says that a name does not exist, and neither does any name below it (RFC 8020). So if a name below exists, the
  response is *no data* (NOERROR without records), which says only that the name has no records of the queried type. Both
  responses have the SOA record of their zone (RFC 2308).
- If the catalog cannot be read, the response is SERVFAIL, never NXDOMAIN, because resolvers would cache NXDOMAIN.

Example: `web` has the tag `eu.v2`, and a client wants `eu.v2.web.service.consul`. Its resolver asks for one more label at a time.

1. The resolver gets to `v2.web.service.consul`, which means the instances of `web` with the tag `v2`. The catalog has none.
2. A second read gets all instances of `web`. The tag `eu.v2` ends with `.v2`, so a name below the queried one exists.
3. The response is "no data". It may be cached in this agent until the result of either read changes.
4. The resolver continues with `eu.v2.web.service.consul`, and gets the addresses.

Responding with NXDOMAIN whenever there are no records would not work: the resolver would stop at `v2.web.service.consul`, and
tell its client that the full name does not exist.
"""

import asyncio
import logging
import random
from collections.abc import Container, Iterable, Sequence
from dataclasses import KW_ONLY, dataclass
from functools import partial
from itertools import islice
from typing import Final, Unpack

import msgspec
from msgspec.structs import replace

from discovery.acl.identity import is_lasting_refusal
from discovery.base.errors import DiscoveryError, NotFound, is_no_path_error
from discovery.base.identifiers import fold
from discovery.model.capabilities import is_unavailable
from discovery.model.mesh.virtual_ips import INTERNAL_VIRTUAL_IP
from discovery.model.records import CONSUL_SERVICE, CheckServiceNode
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import Catalog, Watch
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import (
    DCSpecificRequest,
    IndexedCheckServiceNodes,
    NodeSpecificRequest,
    PreparedQueryExecuteRequest,
    PreparedQueryExecuteResponse,
    QueryArguments,
    QueryMeta,
    QueryOptions,
    QuerySource,
    ServiceSpecificRequest,
)
from discovery.model.selection.instances import Policy, Selection, select_instances
from discovery.model.selection.prepared_queries import may_end_with
from discovery.model.selection.splits import draw_part, weigh_parts
from discovery.reads.dns_reads import KeptReply
from discovery.reads.new_cluster import UnknownToNewCluster
from discovery.syntax.duration import InvalidDuration
from discovery.tasks import in_batches, map_in_batches, runtime
from discovery.telemetry import Metrics
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.validation.dns_names import Name

from .addresses import format_address, pack_address, returned_families, select_named_port
from .answers import (
    LOOKUP_FAILED,
    MAX_NAME_SERVERS,
    NO_DATA,
    NOT_FOUND,
    UNRESOLVED,
    DatacenterView,
    Endpoint,
    RecordGroup,
    RecordSet,
    ResolvedHosts,
    address_record,
    build_name_server_groups,
    build_node_records,
    build_pointer_records,
    build_service_groups,
    build_service_records,
    find_endpoints,
    select_endpoints,
    soa_record,
)
from .budget import Budget, BudgetExhausted
from .names import (
    AddressLookup,
    AliasLookup,
    Lookup,
    NoData,
    NodeLookup,
    PreparedQueryLookup,
    ReverseLookup,
    ServiceLookup,
    VirtualLookup,
    ZoneApex,
    Zones,
    classify,
)
from .options import DnsOptions, parse_ttl, to_ttl
from .recursor import NoResponse, Recursors
from .wire import (
    AAAA,
    ANY,
    CNAME,
    NOERROR,
    NS,
    NXDOMAIN,
    PTR,
    RD,
    SERVFAIL,
    SOA,
    SRV,
    A,
    Query,
    Record,
    Response,
    format_name,
    get_target,
    lowercase,
)

_limited_log = RateLimitedLog(logging.getLogger(__name__))

STALE_AFTER_NS: Final = 5 * 10**9
"""Nanoseconds since the last contact with the leader, above which a reply counts as stale."""
MAX_ALIASES: Final = 16
"""Maximum length of a chain of aliases (CNAME records). A longer chain results in SERVFAIL."""
_MAX_RESOLVED_HOSTS: Final = 16
"""Maximum number of host names that are resolved for one response."""
_PANIC_CACHE_SECONDS: Final = 1.0
"""Maximum time to cache a response that includes unhealthy instances because of the service's panic threshold.

It is short because cache hits do not increment the panic metric, which must keep rising while the condition lasts.
"""


class LookupResult(msgspec.Struct, frozen=True):
    """Records of a lookup.

    They are valid until `watch` fires, and for at most `valid_seconds`. Without a watch they must not be cached.
    """

    record_set: RecordSet
    watch: Watch | None = None
    valid_seconds: float = 0.0
    is_forwarded: bool = False
    """Whether the query may also be forwarded to the recursors, as for a reverse name that the catalog does not have."""
    endpoints: Sequence[Endpoint] = ()
    """Instances in `datacenter` from which the records were built. Only `status` reads this field and the next ones."""
    datacenter: str = ""
    selection: Selection | None = None
    is_stale: bool = False
    """Whether the records come from an earlier reply, because the catalog cannot be read."""
    error: DiscoveryError | None = None


class _WatchPair(msgspec.Struct, frozen=True):
    """Watch of a result that depends on two reads."""

    first: Watch
    second: Watch

    @property
    def fired(self) -> bool:
        return self.first.fired or self.second.fired


class _Search(msgspec.Struct, frozen=True):
    """State that a lookup passes on to the lookups that it causes."""

    budget: Budget
    merged_hosts: set[Name] | None = None
    """Host names, in lower case, whose addresses are being collected for one answer. Each is needed only once."""


@dataclass(eq=False)
class Resolver:
    """Resolver of names within the agent's zones, and of reverse lookups of IP addresses. `rng` shuffles the records."""

    catalog: Catalog
    options: DnsOptions
    zones: Zones
    recursors: Recursors
    _: KW_ONLY
    node_name: str
    datacenter: str
    metrics: Metrics
    rng: random.Random

    async def resolve(self, query: Query, lookup: Lookup, budget: Budget) -> LookupResult:
        """Return the records for `query`, whose name means `lookup`.

        Failures, including an exhausted budget, result in `LOOKUP_FAILED` with the error.
        """
        try:
            return await budget.limit_query(self._resolve_with_aliases(query, lookup, _Search(budget)))
        except DiscoveryError as error:
            return LookupResult(LOOKUP_FAILED, error=error)

    async def _resolve_with_aliases(self, query: Query, lookup: Lookup, search: _Search) -> LookupResult:
        if isinstance(lookup, AliasLookup):
            response = await self._follow_aliases(query, lookup.response, search)
            return LookupResult(_with_response(RecordSet(authoritative=False), response))
        result = await self._look_up(query, lookup, search)
        groups = result.record_set.groups
        if groups and groups[0].records[0].type == CNAME and query.type != CNAME:
            return await self._resolve_alias(query, result, search)
        return result

    async def _look_up(self, query: Query, lookup: Lookup, search: _Search) -> LookupResult:
        """Return the records of the queried name without following aliases, or a negative response with an SOA record."""
        if search.budget.uses is not None:
            search.budget.uses.add(lookup)
        try:
            result = await self._find_records(query, lookup, search)
        except DiscoveryError as error:
            if not is_no_path_error(error):
                raise
            result = LookupResult(NOT_FOUND)
        if result.record_set.groups or result.record_set.rcode == SERVFAIL:
            return result
        rcode = NOERROR if self.zones.has_zone_below(query.name) else result.record_set.rcode
        return replace(result, record_set=replace(result.record_set, rcode=rcode, authority=(self._soa_record(query, lookup),)))

    async def _find_records(self, query: Query, lookup: Lookup, search: _Search) -> LookupResult:
        match lookup:
            case ServiceLookup():
                return await self._resolve_service(query, lookup, search)
            case NodeLookup():
                return await self._resolve_node(query, lookup)
            case VirtualLookup():
                return await self._resolve_virtual_ip(query, lookup, search)
            case PreparedQueryLookup():
                return await self._resolve_prepared_query(query, lookup, search)
            case ReverseLookup():
                return await self._resolve_reverse_name(query, lookup)
            case AddressLookup(address) if len(address) in returned_families(query.type):
                record = address_record(lowercase(query.name), address, to_ttl(self.options.node_ttl))
                return LookupResult(RecordSet(groups=[RecordGroup((record,))]))
            case ZoneApex() if query.type in (SOA, NS, ANY):
                return await self._resolve_name_servers(query, lookup, search)
            case NoData(datacenter) if datacenter not in ("", self.datacenter):
                return await self._resolve_datacenter(datacenter, search)
            case NoData() | ZoneApex() | AddressLookup():
                return LookupResult(NO_DATA)
            case _:
                return LookupResult(NOT_FOUND)

    def _soa_record(self, query: Query, lookup: Lookup) -> Record:
        zone = self._find_zone(query)
        return soa_record(lookup.network if isinstance(lookup, ReverseLookup) else zone, zone, self.options, int(runtime.time()))

    def _find_zone(self, query: Query) -> Name:
        """Return the zone to use for names in the response: the zone that contains the queried name, or else the primary zone."""
        return self.zones.find(query.name) or self.zones.primary

    # --- Catalog reads -----------------------------------------------------------------------------------------------

    async def _read[QueryT: QueryOptions, MetaT: QueryMeta](
        self, method: Method[QueryT, MetaT], request: QueryT
    ) -> tuple[MetaT, Watch | None, float]:
        """Call `method`. Return the reply, its watch, and the number of seconds for which `max_stale` allows its use."""
        result = await self.catalog.call_watched(method, request)
        last_contact = result.reply.last_contact
        if self.options.allows_stale_reads and last_contact / 1e9 > self.options.max_stale:
            result = await self.catalog.call_watched(method, replace(request, allow_stale=False))
            last_contact = 0
        elif last_contact > STALE_AFTER_NS or (isinstance(result, KeptReply) and result.watch is None):
            self.metrics.dns_stale_queries.inc()
        return result.reply, result.watch, max(0, self.options.max_stale - last_contact / 1e9)

    def _query_options(self, datacenter: str) -> QueryArguments:
        options = self.options
        return {"datacenter": datacenter or self.datacenter, "token": options.token, "allow_stale": options.allows_stale_reads}

    def _view(self, query: Query, datacenter: str, peer: str = "") -> DatacenterView:
        datacenter = datacenter or self.datacenter
        if peer:
            own_peer = peer if datacenter == self.datacenter else ""
            return DatacenterView(self._find_zone(query), "", self.options.translate_wan_addrs, own_peer)
        use_wan = self.options.translate_wan_addrs and datacenter != self.datacenter
        return DatacenterView(self._find_zone(query), datacenter, use_wan)

    # --- Nodes, services and prepared queries ------------------------------------------------------------------------

    async def _resolve_node(self, query: Query, lookup: NodeLookup) -> LookupResult:
        options = self._query_options(lookup.datacenter)
        reply, watch, valid_seconds = await self._read(
            methods.CATALOG_NODE_SERVICES, NodeSpecificRequest(node=lookup.node, peer_name=lookup.peer, **options)
        )
        node = reply.node_services.node if reply.node_services is not None else None
        if node is None:
            suffix = fold(f".{lookup.node}")
            request = DCSpecificRequest(node_suffix=suffix, only_one=True, peer_name=lookup.peer, **options)
            below, other_watch, _ = await self._read(methods.CATALOG_LIST_NODES, request)
            exists = any(fold(each.node).endswith(suffix) for each in below.nodes or ())
            return LookupResult(NO_DATA if exists else NOT_FOUND, _join_watches(watch, other_watch), valid_seconds)
        record_set = build_node_records(query, node, self._view(query, lookup.datacenter, lookup.peer), self.options)
        return LookupResult(record_set, watch, valid_seconds)

    async def _resolve_virtual_ip(self, query: Query, lookup: VirtualLookup, search: _Search) -> LookupResult:
        """Return the virtual IP of a service. As in Consul, an unknown service gets an empty response instead of NXDOMAIN."""
        # The addresses of another datacenter belong to other services here. So its name can only be that of a cluster peer.
        other = "" if lookup.datacenter == self.datacenter else lookup.datacenter
        if other and lookup.peer:
            return LookupResult(NOT_FOUND)
        peer = lookup.peer or other
        request = ServiceSpecificRequest(service_name=lookup.service, peer_name=peer, **self._query_options(""))
        try:
            reply, watch, valid_seconds = await self._read(INTERNAL_VIRTUAL_IP, request)
        except DiscoveryError as error:
            if not is_unavailable(error):
                raise
            return LookupResult(NOT_FOUND if peer else NO_DATA)
        if peer and not reply.services:
            return LookupResult(NOT_FOUND, watch, valid_seconds)
        if reply.services and search.budget.uses is not None:
            search.budget.uses.add_instances(lookup)
        addresses = [pack_address(each.address) for each in reply.services] if query.type in (A, ANY) else []
        records = [address_record(query.name, address, to_ttl(self.options.node_ttl)) for address in addresses]
        return LookupResult(RecordSet(groups=[RecordGroup((record,)) for record in records]), watch, valid_seconds)

    async def _resolve_service(self, query: Query, lookup: ServiceLookup, search: _Search) -> LookupResult:
        reply, watch, valid_seconds = await self._read_instances(lookup, search)
        view = self._view(query, lookup.datacenter, lookup.peer)

        def find_usable(healthy: list[CheckServiceNode]) -> list[CheckServiceNode]:
            with_port = list(select_named_port(healthy, lookup.port_name)) if lookup.port_name else healthy
            found = find_endpoints(query, with_port, view)
            # As in `select_endpoints`, a host name is only returned if no instance has an IP address.
            return [each.instance for each in found if each.address or query.type == SRV] or [each.instance for each in found]

        is_plain = lookup.datacenter in ("", self.datacenter) and not (lookup.peer or lookup.connect or lookup.ingress)
        policy = Policy(self.options.only_passing, locality=self.options.locality if is_plain else None, find_usable=find_usable)
        selection, valid_seconds = self._select(reply, policy, valid_seconds)
        instances = selection.instances
        if reply.nodes and search.budget.uses is not None:
            search.budget.uses.add_instances(lookup)
        if lookup.port_name:
            instances = [item async for batch in in_batches(instances) for item in select_named_port(batch, lookup.port_name)]
        if not instances:
            # Any `_<tag>` may have names of the form `_<service>._<tag>` below it.
            exists = lookup.service.startswith("_") and not lookup.tag
            if lookup.tag or lookup.port_name:
                try:
                    whole, other_watch, _ = await self._read_instances(replace(lookup, tag=""), search)
                except UnknownToNewCluster:
                    # The queried name is known to be empty, but names below it may exist.
                    return LookupResult(NO_DATA)
                exists = await _has_name_below(whole.nodes, lookup)
                watch = _join_watches(watch, other_watch)
                if whole.nodes and search.budget.uses is not None:
                    search.budget.uses.add_instances(lookup)
            return LookupResult(NO_DATA if exists else NOT_FOUND, watch, valid_seconds)
        ttl = self.options.service_ttl_seconds(lookup.service)
        result, has_resolved = await self._resolve_instances(query, instances, view, ttl, search, shuffled=True)
        return replace(result, watch=None if has_resolved else watch, valid_seconds=valid_seconds, selection=selection)

    async def _read_instances(
        self, lookup: ServiceLookup, search: _Search
    ) -> tuple[IndexedCheckServiceNodes, Watch | None, float]:
        options = self._query_options(lookup.datacenter)
        # A client agent then waits for its subscription, instead of asking the leader for each lookup.
        options["max_stale_duration"] = int(self.options.max_stale * 1e9)
        request = build_instances_request(lookup, **options)
        reply, watch, valid_seconds = await self._read(methods.HEALTH_SERVICE_NODES, request)
        search.budget.count_instances(len(reply.nodes or ()))
        return reply, watch, valid_seconds

    def _select(self, reply: IndexedCheckServiceNodes, policy: Policy, valid_seconds: float) -> tuple[Selection, float]:
        """Return the instances for a response, and the seconds for which it may be cached."""
        selection = select_instances(reply.nodes, policy, reply.panic)
        if selection.is_panic:
            self.metrics.health_service_panic.of(selection.instances[0].service.service).inc()
            valid_seconds = min(valid_seconds, _PANIC_CACHE_SECONDS)
        return selection, valid_seconds

    async def _resolve_prepared_query(self, query: Query, lookup: PreparedQueryLookup, search: _Search) -> LookupResult:
        subnet = query.edns.subnet_address() if query.edns is not None else b""
        source = format_address(subnet) if subnet else search.budget.client
        request = PreparedQueryExecuteRequest(
            query_id_or_name=lookup.query,
            source=QuerySource(datacenter=self.datacenter, ip=source),
            agent=QuerySource(datacenter=self.datacenter, node=self.node_name),
            all_splits=True,
            **self._query_options(lookup.datacenter),
        )
        try:
            reply, _, _ = await self._read(methods.PREPARED_QUERY_EXECUTE, request)
        except NotFound:
            reply = None
        if reply is not None and search.budget.uses is not None:
            search.budget.uses.add_query_result(lookup, reply)
        if reply is None or not reply.nodes:
            return LookupResult(NO_DATA if await self._has_query_below(lookup) else NOT_FOUND)
        search.budget.count_instances(len(reply.nodes))
        if reply.is_panic:
            self.metrics.health_service_panic.of(reply.service).inc()
        view = self._view(query, reply.datacenter or lookup.datacenter, reply.peer_name)
        ttl = self._prepared_query_ttl(reply)
        if reply.splits:
            result = await self._resolve_splits(query, reply, view, ttl, search)
        else:
            result, _ = await self._resolve_instances(query, reply.nodes, view, ttl, search, shuffled=False)
        selection = Selection(reply.nodes, reply.is_panic)
        return replace(result, record_set=replace(result.record_set, subnet_scoped=True), selection=selection)

    async def _resolve_splits(
        self, query: Query, reply: PreparedQueryExecuteResponse, view: DatacenterView, ttl: int, search: _Search
    ) -> LookupResult:
        """Return the SRV records of all parts of a split, or the addresses of one part."""
        if query.type == SRV:
            result, _ = await self._resolve_instances(query, weigh_parts(reply).nodes or (), view, ttl, search, shuffled=False)
            # The weights of a subset give other shares, so the client must repeat a truncated query over TCP.
            return replace(result, record_set=replace(result.record_set, allow_partial=False))
        endpoints = await map_in_batches(lambda batch: find_endpoints(query, batch, view), reply.nodes or ())
        usable = {id(each.instance) for each in endpoints}
        drawn = draw_part(reply, self.rng.random(), is_usable=lambda instance: id(instance) in usable)
        result, _ = await self._resolve_instances(query, drawn.nodes or (), view, ttl, search, shuffled=False)
        return replace(result, endpoints=endpoints)

    async def _has_query_below(self, lookup: PreparedQueryLookup) -> bool:
        """Return whether a prepared query may exist whose DNS name lies below the queried name.

        The response is then not NXDOMAIN.
        """
        name, _, last = lookup.query.rpartition(".")
        if last.startswith("_") and not name:
            return True
        suffixes = (f".{lookup.query}", f".{name}") if last.startswith("_") else (f".{lookup.query}",)
        request = DCSpecificRequest(query_suffixes=suffixes, only_one=True, **self._query_options(lookup.datacenter))
        try:
            reply, _, _ = await self._read(methods.PREPARED_QUERY_LIST, request)
        except DiscoveryError as error:
            if is_lasting_refusal(error):
                return False
            raise
        return any(may_end_with(each, suffixes) for each in reply.queries)

    def _prepared_query_ttl(self, reply: PreparedQueryExecuteResponse) -> int:
        if reply.dns.ttl:
            try:
                return parse_ttl(reply.dns.ttl)
            except InvalidDuration as error:
                _limited_log.warning("prepared query has an invalid TTL", service=reply.service, error=error)
        return self.options.service_ttl_seconds(reply.service)

    async def _resolve_instances(
        self,
        query: Query,
        instances: Sequence[CheckServiceNode],
        view: DatacenterView,
        ttl: int,
        search: _Search,
        *,
        shuffled: bool,
    ) -> tuple[LookupResult, bool]:
        """Return the records for `instances`, and whether host names were resolved for them.

        If so, the response must not be cached, because no watch reports a change of those names.
        """
        candidates = await map_in_batches(lambda batch: find_endpoints(query, batch, view), instances)
        endpoints = select_endpoints(query, candidates)
        # Some instances have only addresses of the other family. A resolver that caches an alias would hide them.
        if query.type in (A, AAAA) and len(candidates) < len(instances) and endpoints and endpoints[0].host:
            hosts = self._select_hosts(endpoints, search.merged_hosts or ())
            found = await self._merge_addresses(query, hosts, search)
            records = {record.data: replace(record, name=query.name, ttl=min(ttl, record.ttl)) for record in found}
            addresses = [RecordGroup((record,)) for record in records.values()]
            record_set = build_service_records(query, (), addresses, self.options, shuffled=shuffled)
            return LookupResult(record_set, endpoints=candidates, datacenter=view.datacenter), bool(hosts)
        resolved_hosts: ResolvedHosts = {}
        if query.type == SRV and (hosts := self._select_hosts(endpoints)):
            results = await asyncio.gather(*(self._resolve_host(host, search) for host in hosts))
            resolved_hosts = {host: self._limit_own_ttl(found, ttl) for host, found in zip(hosts, results, strict=True)}
        build = partial(build_service_groups, query, view=view, options=self.options, ttl=ttl, resolved_hosts=resolved_hosts)
        groups = await map_in_batches(build, endpoints)
        record_set = build_service_records(query, endpoints, groups, self.options, shuffled=shuffled)
        return LookupResult(record_set, endpoints=candidates, datacenter=view.datacenter), bool(resolved_hosts)

    # --- Zones and datacenters ---------------------------------------------------------------------------------------

    async def _resolve_name_servers(self, query: Query, lookup: ZoneApex, search: _Search) -> LookupResult:
        reply, watch, valid_seconds = await self._read_instances(ServiceLookup(CONSUL_SERVICE), search)
        servers, valid_seconds = self._select(reply, Policy(self.options.only_passing), valid_seconds)
        groups = build_name_server_groups(servers.instances, self._view(query, ""), self.options)
        if query.type == NS:
            return LookupResult(RecordSet(groups=groups, shuffled=True, max_groups=MAX_NAME_SERVERS), watch, valid_seconds)
        groups = self.rng.sample(groups, min(len(groups), MAX_NAME_SERVERS))
        record_set = RecordSet(
            groups=[RecordGroup((self._soa_record(query, lookup),))],
            authority=tuple(record for group in groups for record in group.records),
            additional=tuple(record for group in groups for record in group.additional),
        )
        return LookupResult(record_set, watch, valid_seconds)

    async def _resolve_datacenter(self, datacenter: str, search: _Search) -> LookupResult:
        """Return an empty response for a name such as `service.dc2.consul`.

        Raise `DiscoveryError` if the datacenter is unknown.
        """
        try:
            _, watch, valid_seconds = await self._read_instances(ServiceLookup(CONSUL_SERVICE, datacenter=datacenter), search)
        except DiscoveryError as error:
            if is_no_path_error(error):
                raise
            # After SERVFAIL, a resolver would not ask for the names below, which may have stale data.
            return LookupResult(NO_DATA)
        return LookupResult(NO_DATA, watch, valid_seconds)

    # --- Reverse lookups ---------------------------------------------------------------------------------------------

    async def _resolve_reverse_name(self, query: Query, lookup: ReverseLookup) -> LookupResult:
        if len(lookup.network) == len(query.name):
            groups = [RecordGroup((self._soa_record(query, lookup),))] if query.type == SOA else []
            return LookupResult(RecordSet(groups=groups), is_forwarded=True)
        targets, ttl = await self._names_of_address(lookup.address, self._view(query, "")) if lookup.address else ([], 0)
        if not targets:
            # The agent is not authoritative for this name. After NXDOMAIN, a client would not ask its next server.
            return LookupResult(UNRESOLVED, is_forwarded=True)
        return LookupResult(build_pointer_records(query, targets, ttl) if query.type in (PTR, ANY) else NO_DATA)

    async def _names_of_address(self, address: bytes, view: DatacenterView) -> tuple[list[Name], int]:
        """Return the DNS name of the node with this IP address, or else the names of the services with it, and their TTL."""
        by_address = DCSpecificRequest(node_address=format_address(address), only_one=True, **self._query_options(""))
        reply, _, _ = await self._read(methods.CATALOG_LIST_NODES, by_address)
        for node in reply.nodes or ():
            if pack_address(node.address) == address:
                name = view.node_name(node.node)
                return [name] if name is not None else [], to_ttl(self.options.node_ttl)
        request = ServiceSpecificRequest(service_address=format_address(address), **self._query_options(""))
        services, _, _ = await self._read(methods.CATALOG_SERVICE_NODES, request)
        names = {service.service_name: view.service_name(service.service_name) for service in services.service_nodes or ()}
        return [name for name in names.values() if name is not None], 0

    # --- Aliases -----------------------------------------------------------------------------------------------------

    def _can_resolve(self, host: Name) -> bool:
        return bool(self.recursors or self.zones.find(host))

    async def _resolve_alias(self, query: Query, result: LookupResult, search: _Search) -> LookupResult:
        """Resolve the CNAME record with which `result` begins, and add its target's records.

        The extended result has no watch and is not cached, because nothing reports a change of the target.
        """
        record_set = result.record_set
        # Each instance of a service has its own alias. A node has one, and its other groups are metadata.
        aliases = [group.records[0] for group in record_set.groups if group.records[0].type == CNAME]
        metadata = record_set.groups[len(aliases) :]
        if not any(self._can_resolve(get_target(alias)) for alias in aliases):
            return result
        if record_set.shuffled:
            self.rng.shuffle(aliases)
        for alias in aliases:
            if query.type == ANY:
                response = _create_response([alias, *await self._resolve_host(get_target(alias), search)])
            else:
                response = await self._follow_aliases(query, _create_response([alias]), search)
            if response.rcode != NXDOMAIN:
                break
        if record_set.allow_partial:
            response.answer = self._limit_own_ttl(response.answer, alias.ttl)
        response.answer += [record for group in metadata for record in group.records]
        return replace(result, record_set=_with_response(record_set, response), watch=None)

    def _limit_own_ttl(self, records: Sequence[Record], ttl: int) -> list[Record]:
        """Limit the TTL of the records in the agent's zones. Those from recursors do not depend on the health of a service."""
        return [replace(record, ttl=min(ttl, record.ttl)) if self.zones.find(record.name) else record for record in records]

    def _select_hosts(self, endpoints: Sequence[Endpoint], known: Container[Name] = ()) -> list[Name]:
        """Return the host names to resolve for one response, except those whose lower case is in `known`."""
        hosts = dict.fromkeys(endpoint.host for endpoint in endpoints if endpoint.host)
        resolvable = (host for host in hosts if lowercase(host) not in known and self._can_resolve(host))
        return list(islice(resolvable, _MAX_RESOLVED_HOSTS))

    async def _merge_addresses(self, query: Query, hosts: Sequence[Name], search: _Search) -> list[Record]:
        """Return the records of the queried type that `hosts` have.

        Raise `DiscoveryError` if none was found but a host could not be resolved, because "no data" might then be wrong.
        """
        merged_hosts = search.merged_hosts or set()
        merged_hosts.update(map(lowercase, hosts))
        search = _Search(search.budget, merged_hosts)
        results = await asyncio.gather(*(self._find_addresses(host, query.type, search) for host in hosts))
        found = [record for records in results for record in records or () if record.type == query.type]
        if not found and None in results:
            raise DiscoveryError("the host name of an instance could not be resolved")
        return found

    async def _find_addresses(self, host: Name, record_type: int, search: _Search) -> list[Record] | None:
        """Return the A or AAAA records of `host`, with the aliases that lead to them. Return None if the lookup fails."""
        query = Query(0, RD, host, record_type)
        try:
            response = await self._follow_aliases(query, await self._ask(query, search), search)
        except DiscoveryError as error:
            _limited_log.warning("target of a DNS alias could not be resolved", name=format_name(host), error=error)
            return None
        if response.rcode == SERVFAIL and not _is_circular(response.answer):
            return None
        return response.answer if any(record.type == record_type for record in response.answer) else []

    async def _resolve_host(self, host: Name, search: _Search) -> list[Record]:
        """Return the IPv4 and IPv6 address records of `host`, with the aliases that lead to them.

        Return an empty list if the name cannot be resolved, because the caller's response is valid without these records.
        """
        results = await asyncio.gather(self._find_addresses(host, A, search), self._find_addresses(host, AAAA, search))
        ipv4, ipv6 = (records or [] for records in results)
        # Both chains of aliases usually agree. If not, the IPv6 addresses belong to a name that the response does not contain.
        has_same_end = bool(ipv4 and ipv6) and lowercase(ipv4[-1].name) == lowercase(ipv6[-1].name)
        return ipv4 + [record for record in ipv6 if record.type == AAAA] if has_same_end else ipv4 or ipv6

    async def _follow_aliases(self, query: Query, response: Response, search: _Search) -> Response:
        """Follow the CNAME records in `response` to their end.

        Return a response with the whole chain and the last name's records. Names within the agent's zones are always looked up in
        the catalog, even if a recursor has supplied records for them. Source: RFC 1034, section 4.3.2.
        """
        name = lowercase(query.name)
        aliases: dict[Name, Record] = {}
        while alias := next(iter(_select_records(response, name, CNAME)), None):
            if name in aliases or len(aliases) == MAX_ALIASES:
                _limited_log.warning("chain of DNS aliases is circular or too long", name=format_name(query.name))
                return _create_response(aliases.values(), SERVFAIL)
            aliases[name] = alias
            name = lowercase(get_target(alias))
            is_final = response.rcode != NOERROR or response.authority
            if self.zones.find(name) or not (is_final or any(lowercase(record.name) == name for record in response.answer)):
                response = await self._ask(replace(query, name=get_target(alias)), search)
        if records := _select_records(response, name, query.type):
            return _create_response([*aliases.values(), *records])
        return replace(response, answer=list(aliases.values()))

    async def _ask(self, query: Query, search: _Search) -> Response:
        """Resolve one name: in the catalog if it is within the agent's zones, and otherwise at a recursor.

        If no recursor can be used, return an empty response, so that the client resolves the name itself.
        Raise `DiscoveryError` if the catalog cannot be read, or the budget does not allow it.
        """
        if self.zones.find(query.name):
            async with search.budget.spend_lookup():
                record_set = (await self._look_up(query, classify(query.name, self.zones), search)).record_set
            groups = self.rng.sample(record_set.groups, len(record_set.groups)) if record_set.shuffled else record_set.groups
            records = [record for group in groups[: record_set.max_groups or None] for record in group.records]
            return _create_response(records, record_set.rcode, () if records else record_set.authority)
        if not self.recursors or query.type not in (A, AAAA):
            return _create_response(())
        try:
            async with search.budget.spend_lookup():
                return await self.recursors.look_up(query.name, query.type)
        except BudgetExhausted as error:
            _limited_log.warning("target of a DNS alias could not be resolved", name=format_name(query.name), error=error)
        except NoResponse:
            pass
        # A client that does not ask for recursion is a resolver, and needs only the alias.
        return _create_response((), SERVFAIL if query.flags & RD else NOERROR)


def build_instances_request(lookup: ServiceLookup, **options: Unpack[QueryArguments]) -> ServiceSpecificRequest:
    """Return the request for all instances that `lookup` selects, whatever their health."""
    return ServiceSpecificRequest(
        service_name=lookup.service,
        service_tag=lookup.tag,
        service_tags=[lookup.tag] if lookup.tag else None,
        tag_filter=bool(lookup.tag),
        connect=lookup.connect,
        ingress=lookup.ingress,
        peer_name=lookup.peer,
        **options,
    )


def _create_response(answer: Iterable[Record], rcode: int = NOERROR, authority: Iterable[Record] = ()) -> Response:
    return Response(rcode=rcode, answer=list(answer), authority=list(authority), additional=[])


def _with_response(record_set: RecordSet, response: Response) -> RecordSet:
    groups = [RecordGroup(tuple(response.answer))]
    return replace(record_set, groups=groups, rcode=response.rcode, authority=tuple(response.authority))


def _select_records(response: Response, name: Name, record_type: int) -> list[Record]:
    return [record for record in response.answer if record.type == record_type and lowercase(record.name) == name]


def _is_circular(aliases: Sequence[Record]) -> bool:
    """Return whether the last of a chain of CNAME records leads back into the chain."""
    return any(lowercase(alias.name) == lowercase(get_target(aliases[-1])) for alias in aliases)


def _join_watches(first: Watch | None, second: Watch | None) -> Watch | None:
    return None if first is None or second is None else _WatchPair(first, second)


async def _has_name_below(instances: Sequence[CheckServiceNode], lookup: ServiceLookup) -> bool:
    """Return whether a DNS name exists below that of `lookup`, because of a named port or a tag with dots.

    For example, the tag `eu.v2` creates `eu.v2.web.service.consul`, which is below `v2.web.service.consul`.
    """
    suffix = fold(f".{lookup.port_name}.port" if lookup.port_name else f".{lookup.tag}")
    async for batch in in_batches(instances):
        for instance in batch:
            names = (*instance.service.tags, *(f"{port.name}.port" for port in instance.service.ports or ()))
            if any(fold(name).endswith(suffix) for name in names):
                return True
    return False
