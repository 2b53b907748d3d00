"""Resolution of DNS queries: reads the catalog, and calls recursors for host names of other zones.

Lookups are stale by default (`allow_stale`): any server may respond, unless its last contact with the leader is older than
`max_stale`. If the catalog cannot be read, the response is SERVFAIL, never NXDOMAIN, because resolvers would cache that.
"""

import asyncio
import logging
import random
from collections.abc import Sequence
from typing import Any, Final, TypeVar

import msgspec

from discovery.model import methods
from discovery.model.delegate import Watch
from discovery.model.dns_name import Name
from discovery.model.duration import InvalidDuration
from discovery.model.errors import DiscoveryError, NoPathToDatacenter, NotFound
from discovery.model.methods import Method
from discovery.model.panic_threshold import apply_panic_threshold
from discovery.model.records import CONSUL_SERVICE, CheckServiceNode
from discovery.model.requests import (
    DCSpecificRequest,
    NodeSpecificRequest,
    PreparedQueryExecuteRequest,
    PreparedQueryExecuteResponse,
    QueryMeta,
    QuerySource,
    ServiceSpecificRequest,
)
from discovery.tasks import in_batches
from discovery.telemetry import Metrics
from discovery.telemetry.rate_limited_log import RateLimitedLog

from .addresses import format_address, select_named_port
from .answers import (
    LOOKUP_FAILED,
    NO_DATA,
    NOT_FOUND,
    UNRESOLVED,
    DatacenterView,
    Endpoint,
    RecordGroup,
    RecordSet,
    ResolvedHosts,
    address_record,
    build_name_server_records,
    build_node_records,
    build_pointer_records,
    build_service_groups,
    build_service_records,
    filter_healthy,
    find_endpoints,
    node_host_name,
    select_endpoints,
)
from .catalog import Catalog, QueryT
from .names import AddressLookup, Lookup, NoData, NodeLookup, PreparedQueryLookup, ReverseLookup, ServiceLookup, Zones, classify
from .options import DnsOptions, parse_ttl, to_ttl
from .recursor import Recursors
from .response_builder import response_limits
from .wire import AAAA, ANY, CNAME, NS, SOA, SRV, TXT, A, Query, Record, format_name, lowercase

_limited_log = RateLimitedLog(logging.getLogger(__name__))

STALE_AFTER_NS: Final = 5 * 10**9
"""Nanoseconds since the last contact with the leader, above which a reply counts as stale."""
MAX_ALIASES: Final = 3
"""Length of a chain of aliases within the agent's zones."""
_MAX_RESOLVED_HOSTS: Final = 16
"""Host names that are resolved for one response."""
_PANIC_CACHE_SECONDS: Final = 1.0
"""Lifetime of a cached response with unhealthy instances. Their metric must continue to rise, and the cache does not count."""
_NO_PATH_TEXT: Final = NoPathToDatacenter().text

MetaT = TypeVar("MetaT", bound=QueryMeta)


class LookupResult(msgspec.Struct, frozen=True):
    """Records of a lookup.

    They are valid until `watch` fires, and for at most `valid_seconds`. Without a watch they must not be cached.
    """

    record_set: RecordSet
    watch: Watch | None = None
    valid_seconds: float = 0.0


class Resolver:
    """Resolver of names within the agent's zones, and of addresses. `rng` shuffles the records."""

    def __init__(
        self,
        catalog: Catalog,
        options: DnsOptions,
        zones: Zones,
        recursors: Recursors,
        *,
        node_name: str,
        datacenter: str,
        metrics: Metrics,
        rng: random.Random,
    ) -> None:
        self._catalog = catalog
        self._options = options
        self._zones = zones
        self._recursors = recursors
        self._node_name = node_name
        self._datacenter = datacenter
        self._metrics = metrics
        self._rng = rng

    async def resolve(self, query: Query, lookup: Lookup, client: str) -> LookupResult:
        """Return the records for `query`, whose name means `lookup`. `client` is the IP address of the client.

        Failures are logged, and result in `LOOKUP_FAILED`.
        """
        try:
            return await self._resolve(query, lookup, client, MAX_ALIASES)
        except DiscoveryError as error:
            if _is_unknown_datacenter(error):
                return LookupResult(NOT_FOUND)
            _limited_log.warning("DNS lookup failed", name=format_name(query.name), error=error)
            return LookupResult(LOOKUP_FAILED)

    async def _resolve(self, query: Query, lookup: Lookup, client: str, aliases_left: int) -> LookupResult:
        if isinstance(lookup, ReverseLookup):
            return await self._resolve_reverse_name(query, lookup)
        if query.type in (SOA, NS):
            return await self._resolve_name_servers(query)
        match lookup:
            case NodeLookup():
                return await self._resolve_node(query, lookup, aliases_left)
            case ServiceLookup():
                return await self._resolve_service(query, lookup, aliases_left)
            case PreparedQueryLookup():
                return await self._resolve_prepared_query(query, lookup, client, aliases_left)
            case AddressLookup(address):
                record = address_record(lowercase(query.name), address, to_ttl(self._options.node_ttl))
                return LookupResult(RecordSet(groups=[RecordGroup((record,))]))
            case NoData():
                return LookupResult(NO_DATA)
            case _:
                return LookupResult(NOT_FOUND)

    # --- Catalog reads -----------------------------------------------------------------------------------------------

    async def _read(self, method: Method[QueryT, MetaT], request: QueryT) -> tuple[MetaT, Watch | None, float]:
        """Call `method`. Return the reply, its watch, and the number of seconds for which `max_stale` allows its use."""
        result = await self._catalog.call_watched(method, request)
        last_contact = result.reply.last_contact
        if self._options.allows_stale_reads and last_contact > self._options.max_stale:
            result = await self._catalog.call_watched(method, msgspec.structs.replace(request, allow_stale=False))
            last_contact = 0
        elif last_contact > STALE_AFTER_NS:
            self._metrics.dns_stale_queries.inc()
        return result.reply, result.watch, max(0, self._options.max_stale - last_contact) / 1e9

    def _query_options(self, datacenter: str) -> dict[str, Any]:
        options = self._options
        return {
            "datacenter": datacenter or self._datacenter,
            "token": options.token,
            "allow_stale": options.allows_stale_reads,
            "use_cache": options.use_cache,
            "max_age": options.cache_max_age,
        }

    def _view(self, datacenter: str) -> DatacenterView:
        datacenter = datacenter or self._datacenter
        use_wan = self._options.translate_wan_addrs and datacenter != self._datacenter
        return DatacenterView(self._zones.primary, datacenter, use_wan)

    # --- Nodes, services and prepared queries ------------------------------------------------------------------------

    async def _resolve_node(self, query: Query, lookup: NodeLookup, aliases_left: int) -> LookupResult:
        if query.type not in (A, AAAA, ANY, TXT):
            return LookupResult(NO_DATA)
        request = NodeSpecificRequest(node=lookup.node, **self._query_options(lookup.datacenter))
        reply, watch, valid_seconds = await self._read(methods.CATALOG_NODE_SERVICES, request)
        node = reply.node_services.node if reply.node_services is not None else None
        if node is None:
            return LookupResult(NOT_FOUND, watch, valid_seconds)
        view = self._view(lookup.datacenter)
        host = node_host_name(node, query.type, view)
        resolved_hosts = await self._resolve_hosts([host] if host else [], aliases_left)
        record_set = build_node_records(query, node, view, self._options, resolved_hosts)
        return LookupResult(record_set, None if resolved_hosts else watch, valid_seconds)

    async def _resolve_service(self, query: Query, lookup: ServiceLookup, aliases_left: int) -> LookupResult:
        instances, watch, valid_seconds = await self._read_instances(lookup)
        if lookup.port_name:
            instances = [item async for batch in in_batches(instances) for item in select_named_port(batch, lookup.port_name)]
        if not instances:
            return LookupResult(NOT_FOUND, watch, valid_seconds)
        ttl = self._options.service_ttl_seconds(lookup.service)
        view = self._view(lookup.datacenter)
        record_set, resolved_hosts = await self._resolve_instances(query, instances, view, ttl, aliases_left, shuffled=True)
        return LookupResult(record_set, None if resolved_hosts else watch, valid_seconds)

    async def _read_instances(self, lookup: ServiceLookup) -> tuple[list[CheckServiceNode], Watch | None, float]:
        request = ServiceSpecificRequest(
            service_name=lookup.service,
            service_tag=lookup.tag,
            service_tags=[lookup.tag] if lookup.tag else None,
            tag_filter=bool(lookup.tag),
            connect=lookup.connect,
            ingress=lookup.ingress,
            **self._query_options(lookup.datacenter),
        )
        reply, watch, valid_seconds = await self._read(methods.HEALTH_SERVICE_NODES, request)
        matching = reply.nodes or ()
        instances, is_panic = apply_panic_threshold(matching, filter_healthy(matching, only_passing=self._options.only_passing))
        if is_panic:
            self._metrics.health_service_panic.of(instances[0].service.service).inc()
            valid_seconds = min(valid_seconds, _PANIC_CACHE_SECONDS)
        return instances, watch, valid_seconds

    async def _resolve_prepared_query(
        self, query: Query, lookup: PreparedQueryLookup, client: str, aliases_left: int
    ) -> LookupResult:
        subnet = query.edns.subnet_address() if query.edns is not None else b""
        source = format_address(subnet) if subnet else client
        request = PreparedQueryExecuteRequest(
            query_id_or_name=lookup.query,
            source=QuerySource(datacenter=self._datacenter, ip=source),
            agent=QuerySource(datacenter=self._datacenter, node=self._node_name),
            **self._query_options(lookup.datacenter),
        )
        try:
            reply, _, _ = await self._read(methods.PREPARED_QUERY_EXECUTE, request)
        except NotFound:
            return LookupResult(NOT_FOUND)
        if not reply.nodes:
            return LookupResult(NOT_FOUND)
        if reply.is_panic:
            self._metrics.health_service_panic.of(reply.service).inc()
        view = self._view(reply.datacenter or lookup.datacenter)
        ttl = self._prepared_query_ttl(reply)
        record_set, _ = await self._resolve_instances(query, reply.nodes, view, ttl, aliases_left, shuffled=False)
        return LookupResult(msgspec.structs.replace(record_set, subnet_scoped=True))

    def _prepared_query_ttl(self, reply: PreparedQueryExecuteResponse) -> int:
        if reply.dns.ttl:
            try:
                return parse_ttl(reply.dns.ttl)
            except InvalidDuration as error:
                _limited_log.warning("prepared query has an invalid TTL", service=reply.service, error=error)
        return self._options.service_ttl_seconds(reply.service)

    async def _resolve_instances(
        self,
        query: Query,
        instances: Sequence[CheckServiceNode],
        view: DatacenterView,
        ttl: int,
        aliases_left: int,
        *,
        shuffled: bool,
    ) -> tuple[RecordSet, ResolvedHosts]:
        candidates: list[Endpoint] = []
        async for batch in in_batches(instances):
            candidates += find_endpoints(query, batch, view)
        endpoints = select_endpoints(query, candidates)
        hosts = [endpoint.host for endpoint in endpoints if endpoint.host and self._can_resolve(endpoint.host)]
        if hosts and query.type != SRV:
            # A response contains one alias only, so the others need not be resolved.
            endpoints = [self._rng.choice(endpoints) if shuffled else endpoints[0]]
            hosts = [endpoints[0].host]
        resolved_hosts = await self._resolve_hosts(hosts[:_MAX_RESOLVED_HOSTS], aliases_left) if hosts else {}
        groups: list[RecordGroup] = []
        async for selected in in_batches(endpoints):
            groups += build_service_groups(query, selected, view, self._options, ttl=ttl, resolved_hosts=resolved_hosts)
        record_set = build_service_records(query, endpoints, groups, self._options, shuffled=shuffled)
        return record_set, resolved_hosts

    async def _resolve_name_servers(self, query: Query) -> LookupResult:
        instances, watch, valid_seconds = await self._read_instances(ServiceLookup(CONSUL_SERVICE))
        return LookupResult(build_name_server_records(query, instances, self._view(""), self._options), watch, valid_seconds)

    # --- Reverse lookups ---------------------------------------------------------------------------------------------

    async def _resolve_reverse_name(self, query: Query, lookup: ReverseLookup) -> LookupResult:
        targets = await self._names_of_address(format_address(lookup.address)) if lookup.address else []
        return LookupResult(build_pointer_records(query, targets) if targets else UNRESOLVED)

    async def _names_of_address(self, address: str) -> list[Name]:
        """Return the name of the node with this address, or else the names of the services with this service address."""
        view = self._view("")
        reply, _, _ = await self._read(methods.CATALOG_LIST_NODES, DCSpecificRequest(**self._query_options("")))
        for node in reply.nodes or ():
            if node.address == address:
                name = view.node_name(node.node)
                return [name] if name is not None else []
        request = ServiceSpecificRequest(service_address=address, **self._query_options(""))
        services, _, _ = await self._read(methods.CATALOG_SERVICE_NODES, request)
        names = {service.service_name: view.service_name(service.service_name) for service in services.service_nodes or ()}
        return [name for name in names.values() if name is not None]

    # --- Host names --------------------------------------------------------------------------------------------------

    def _can_resolve(self, host: Name) -> bool:
        return bool(self._recursors) or self._zones.strip(lowercase(host)) is not None

    async def _resolve_hosts(self, hosts: Sequence[Name], aliases_left: int) -> dict[Name, Sequence[Record]]:
        """Return the records of each host name that can be resolved.

        Responses with these records must not be cached, because the watch does not cover them.
        """
        resolvable = [host for host in hosts if self._can_resolve(host)]
        records = await asyncio.gather(*(self._resolve_host(host, aliases_left) for host in resolvable))
        return dict(zip(resolvable, records, strict=True))

    async def _resolve_host(self, host: Name, aliases_left: int) -> Sequence[Record]:
        if self._zones.strip(lowercase(host)) is None:
            return await self._recursors.resolve_host(host)
        if aliases_left < 1:
            _limited_log.warning("chain of DNS aliases is circular or too long", name=format_name(host))
            return ()
        query = Query(0, 0, host, ANY)
        try:
            result = await self._resolve(query, classify(host, ANY, self._zones), "", aliases_left - 1)
        except DiscoveryError as error:
            _limited_log.warning("target of a DNS alias could not be resolved", name=format_name(host), error=error)
            return ()
        return self._limit_records(query, result.record_set)

    def _limit_records(self, query: Query, record_set: RecordSet) -> list[Record]:
        """Return as many address records and aliases as a UDP response to `query` would have."""
        limit = response_limits(query, self._options, tcp=False).max_answers
        groups = self._rng.sample(record_set.groups, len(record_set.groups)) if record_set.shuffled else record_set.groups
        records = [record for group in groups[: record_set.max_groups or limit] for record in group.records]
        return [record for record in records if record.type in (A, AAAA, CNAME)][:limit]


def _is_unknown_datacenter(error: DiscoveryError) -> bool:
    return isinstance(error, NoPathToDatacenter) or error.text.endswith(_NO_PATH_TEXT)
