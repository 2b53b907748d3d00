"""DNS server: listens on UDP and TCP, responds from its cache, and looks up the rest."""

import asyncio
import functools
import logging
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from discovery.acl.identity import Identity, is_lasting_refusal
from discovery.acl.instances import can_read_instances
from discovery.base.errors import DiscoveryError
from discovery.model.lookups import LookupCounter, Use
from discovery.model.rpc.delegate import Catalog
from discovery.reads.dns_reads import DnsReads
from discovery.reads.last_known import Retention
from discovery.reads.records import Records
from discovery.tasks import BackgroundTasks, charge, get_scheduler, runtime
from discovery.telemetry import Metrics, fields
from discovery.telemetry.delays import SLOW_SECONDS, ReportSlowRequest, SlowRequest
from discovery.telemetry.rate_limited_log import RateLimitedLog

from .answers import REJECTED, UNRESOLVED, UNSUPPORTED, RecordSet
from .budget import Budget, BudgetExhausted
from .cache import CachedResponse, ResponseCache
from .cache_key import NormalizedQuery, normalize_query, restore_case
from .denials import DenialDetector
from .interfaces import DnsDelegate, Send
from .lookups import LookupResult, Resolver
from .names import (
    AliasLookup,
    Lookup,
    NoData,
    NodeLookup,
    OutOfZone,
    ReverseLookup,
    ServiceLookup,
    VirtualLookup,
    ZoneApex,
    Zones,
    classify,
)
from .options import DnsOptions, to_ttl
from .recursor import NoResponse, Recursors
from .response_builder import build_response, response_limits
from .serve_stale import CLIENT_RESPONSE_SECONDS, ServeStaleResolver
from .shuffled_response import shuffle_response
from .sockets import Sockets
from .tcp import Connections, TcpConnection
from .udp import Listener, create_listener
from .uses import Uses
from .wire import (
    ANY,
    AXFR,
    CNAME,
    FORMERR,
    HEADER,
    INSPECTS,
    NOERROR,
    NOTIMP,
    OPCODE,
    QR,
    RCODE,
    RD,
    SERVFAIL,
    MalformedMessage,
    Query,
    encode_error,
    encode_name,
    encode_truncated,
    format_name,
    get_target,
    lowercase,
    parse_query,
    parse_response,
)

_log = logging.getLogger(__name__)
_limited_log = RateLimitedLog(_log)

_CACHEABLE: Final = (NodeLookup, ServiceLookup, VirtualLookup, ZoneApex, NoData)
"""Kinds of lookups whose responses are cached, because they do not depend on the client.

`AddressLookup` is not listed, because computing its response is faster than using the cache.
"""
_ID_BYTES: Final = 2
MAX_IN_FLIGHT: Final = 4096
"""Maximum number of lookups in progress. Further queries get SERVFAIL at once."""
_FIRST_JOIN_SECONDS: Final = 3.0
"""Time after the start from which missing servers count as an outage, so that lookups no longer wait for them."""


class LocalAgent(msgspec.Struct, frozen=True, kw_only=True):
    """What DNS needs from its agent."""

    is_catching_up: Callable[[], bool] = lambda: False
    """Function that returns whether this is a server that forwards stale reads. Its watches then miss the leader's changes."""
    sees_changes: Callable[[], bool] = lambda: False
    """Function that returns whether this is a server that is in contact with its leader."""
    wait_for_servers: Callable[[], Awaitable[None]] | None = None
    down_policy: str = ""


class _Configuration(msgspec.Struct, frozen=True):
    """Objects that depend on the options. A reload replaces all of them."""

    options: DnsOptions
    zones: Zones
    recursors: Recursors
    resolver: Resolver | ServeStaleResolver
    udp_cache: ResponseCache
    """Cache of UDP responses that were built for the highest size limit.

    A client gets one only if it fits the client's own limit.
    """
    reduced_udp_cache: ResponseCache
    """Cache of shortened UDP responses, for clients whose size limit is too low for the response in `udp_cache`."""
    tcp_cache: ResponseCache
    lowest_udp_limit: int
    """Size in bytes up to which responses over UDP may be sent to all clients."""
    highest_udp_limit: int
    uses_caches: bool = True

    async def resolve(self, query: Query, lookup: Lookup, budget: Budget) -> LookupResult:
        """Return the records for `query`. Log a failure only here, because a resolver may still find current or stale data."""
        result = await self.resolver.resolve(query, lookup, budget)
        if (error := result.error) is not None:
            advice = {"advice": f"check {self.options.token_source}"} if is_lasting_refusal(error) else {}
            _limited_log.warning("DNS lookup failed", name=format_name(query.name), error=error, **advice)
        return result

    def normalize_query(self, packet: bytes) -> NormalizedQuery | None:
        """Return the cache key of a query, or None if its response must not be cached.

        The key ignores the letter case of the name, unless name compression is disabled. Each record then repeats the name as the
        client wrote it, so each spelling needs its own cached response.
        """
        return normalize_query(packet, ignore_case=not self.options.disable_compression) if self.uses_caches else None


class DnsServer:
    """DNS server over UDP and TCP. It implements `QueryHandler` for its listeners. `rng` shuffles the records.

    `hits` counts responses from the cache, `malformed` packets that are not valid queries, and `dropped` queries and responses
    that were lost.
    """

    def __init__(
        self,
        delegate: DnsDelegate,
        options: DnsOptions,
        rng: random.Random,
        *,
        node_name: str,
        metrics: Metrics,
        records: Records,
        agent: LocalAgent,
        report_slow: ReportSlowRequest | None = None,
    ) -> None:
        self._report_slow = report_slow
        self._agent = agent
        self._first_join: asyncio.Task[None] | None = None
        self._delegate = delegate
        self._identities = records.identities
        self._cluster = records.cluster
        self._clock = runtime.current().clock
        self._reads = DnsReads(delegate, records, down_policy=agent.down_policy)
        self._token = self._reads.token
        self._rng = rng
        self._node_name = node_name
        self._datacenter = records.datacenter
        self._metrics = metrics
        self._listeners: list[Listener] = []
        self._servers: list[asyncio.Server] = []
        self._connections = Connections(self, limit=options.max_tcp_connections)
        self._tasks = BackgroundTasks()
        self._waiting: Counter[str] = Counter()
        """For each client, the number of its lookups that wait for the scheduler to give them CPU time."""
        self._limited_log = RateLimitedLog(_log)
        self.addresses: list[tuple[str, int]] = []
        self.lookups: LookupCounter | None = None
        self.malformed = 0
        self.dropped = 0
        self.hits = 0
        self._config = self._configure(options)
        self._reads.on_permissions = self._clear_responses

    def describe_problems(self) -> dict[str, str]:
        """Return what lookups have found to be wrong, as a section of the agent's statistics for `doctor`."""
        problems = {
            "new_cluster": self._cluster.is_new,
            "token_denied": self._token.identity is not None and not can_read_instances(self._token.identity),
        }
        return {name: "true" for name, is_present in problems.items() if is_present}

    async def load_answers(self, data_dir: Path) -> bool:
        """Read the last known answers from the data directory, and return whether there are any. Call this before `start`."""
        return await self._reads.kept.load(data_dir)

    async def start(self, sockets: Sequence[Sockets]) -> None:
        """Serve the queries that arrive on the sockets, and set `self.addresses` to their addresses. `stop` closes them."""
        self.addresses += [udp.getsockname()[:2] for udp, _ in sockets]
        self._config.recursors.exclude(self.addresses)
        if self._agent.wait_for_servers is not None:
            self._first_join = self._tasks.spawn(self._wait_for_servers(self._agent.wait_for_servers))
        loop = asyncio.get_running_loop()
        for udp, tcp in sockets:
            self._listeners.append(create_listener(udp, self))
            self._servers.append(await loop.create_server(lambda: TcpConnection(self._connections), sock=tcp))

    async def stop(self) -> None:
        for listener in self._listeners:
            listener.close()
        for server in self._servers:
            server.close()
        self._connections.close()
        self._config.recursors.close()
        self._listeners.clear()
        self._servers.clear()
        self.addresses.clear()
        await self._tasks.cancel_all()
        await self._reads.close()

    def reconfigure(self, options: DnsOptions) -> None:
        """Apply new options and clear the response caches. Raises `ValueError` for an invalid recursor."""
        self._config = self._configure(options)
        self._config.recursors.exclude(self.addresses)

    def _configure(self, options: DnsOptions) -> _Configuration:
        zones = Zones(options.zone(), options.alt_zone())
        recursors = Recursors(options, self._rng, self._metrics.dns_recursor_exceeded)
        self._reads.kept.configure(Retention(options.serve_stale_for, options.use_cache, options.cache_max_age))
        self._token.configure(options.token, is_watched=options.serve_stale_for > 0)
        catalog = DenialDetector(self._reads, lambda: self._token.identity, self._metrics)
        catalog_resolver = self._create_resolver(catalog, options, zones, recursors)
        resolver: Resolver | ServeStaleResolver = catalog_resolver
        if options.survives_outages:
            stale_resolver = self._create_resolver(self._reads.last_known, options, zones, recursors)
            ttl = to_ttl(options.serve_stale_ttl) if options.serve_stale_for else None
            resolver = ServeStaleResolver(catalog_resolver, stale_resolver, ttl=ttl, clock=self._clock.monotonic)
        return _Configuration(
            options,
            zones,
            recursors,
            resolver,
            udp_cache=self._create_cache(options),
            reduced_udp_cache=self._create_cache(options),
            tcp_cache=self._create_cache(options),
            lowest_udp_limit=min(options.udp_size_limit, options.udp_size_limit_private),
            highest_udp_limit=max(options.udp_size_limit, options.udp_size_limit_private),
        )

    def _create_resolver(self, catalog: Catalog, options: DnsOptions, zones: Zones, recursors: Recursors) -> Resolver:
        return Resolver(
            catalog,
            options,
            zones,
            recursors,
            node_name=self._node_name,
            datacenter=self._datacenter,
            metrics=self._metrics,
            rng=self._rng,
        )

    async def _prepare_lookup(self, token: str | None) -> _Configuration:
        """Return the objects for a lookup with the DNS token (None), or with a caller's token, which bypasses all caches."""
        if token is None:
            if self._identities.enabled:
                await self._token.prepare_lookup()
            return self._config
        config = self._config
        options = msgspec.structs.replace(config.options, token=token, token_source="the caller's token")
        resolver = self._create_resolver(self._delegate, options, config.zones, config.recursors)
        return msgspec.structs.replace(config, options=options, resolver=resolver, uses_caches=False)

    def _clear_responses(self) -> None:
        options = self._config.options
        self._config = msgspec.structs.replace(
            self._config,
            udp_cache=self._create_cache(options),
            reduced_udp_cache=self._create_cache(options),
            tcp_cache=self._create_cache(options),
        )

    def _create_cache(self, options: DnsOptions) -> ResponseCache:
        return ResponseCache(
            self._delegate.holds_lease,
            self._rng,
            max_entries=options.max_cached_responses,
            max_bytes=options.max_cached_bytes,
            sees_changes=self._agent.sees_changes,
        )

    # --- Interface for `status NAME` ---------------------------------------------------------------------------------

    @property
    def options(self) -> DnsOptions:
        return self._config.options

    @property
    def zones(self) -> Zones:
        return self._config.zones

    async def look_up(self, query: Query, *, token: str | None = None) -> LookupResult:
        """Return the result of a query from this machine, without forwarding it to the recursors.

        With a `token`, return the result that DNS would have with that token. Such a lookup neither uses nor fills the caches.
        """
        config = await self._prepare_lookup(token)
        return await config.resolve(query, classify(query.name, config.zones), Budget("127.0.0.1", config.options))

    # --- Interface for the listeners ---------------------------------------------------------------------------------

    def find_cached_response(self, packet: bytes, client: str, now: float, *, tcp: bool) -> bytes | None:
        if self._identities.enabled and not self._token.has_same_permissions():
            return None
        config = self._config
        cache = config.tcp_cache if tcp else config.udp_cache
        is_busy = bool(self._waiting) and not self._agent.is_catching_up()
        cached = cache.get(packet[2:], now, is_busy=is_busy)
        if cached is not None:
            response = packet[:2] + cached.next_variant(now)
        elif (normalized := config.normalize_query(packet)) and (cached := cache.get(normalized.key, now, is_busy=is_busy)):
            response = packet[:2] + restore_case(cached.next_variant(now), normalized.name)
        else:
            return None
        size = len(response)
        if size > config.lowest_udp_limit and not tcp and size > config.options.find_udp_limit(client):
            return None
        if self.lookups is not None:
            if cached.uses is None:
                return None
            self._count(cached.uses, client, self._token.identity)
        self.hits += 1
        self._metrics.dns_domain_query.inc(0.0)
        return response

    def handle_query(self, packet: bytes, client: str, send: Send, *, tcp: bool, token: str | None = None) -> None:
        """Call `send` once, now or later, with the response or with empty bytes. `token` is as in `look_up`."""
        if len(packet) < HEADER.size or packet[2] & (QR >> 8):
            self._record_malformed("DNS packet is not a query", client=client)
            send(b"")
        elif packet[2] & (OPCODE >> 8):
            send(encode_error(packet, NOTIMP))
        elif len(self._tasks) >= MAX_IN_FLIGHT:
            self.record_dropped(f"{MAX_IN_FLIGHT} lookups are in progress")
            if self.lookups is not None:
                with suppress(MalformedMessage):
                    self._count_dropped(parse_query(packet), client, token)
            self._metrics.dns_failed_queries.inc()
            send(encode_error(packet, SERVFAIL))
        else:
            try:
                query = parse_query(packet)
            except MalformedMessage as error:
                self._record_malformed("malformed DNS query", client=client, error=error)
                send(encode_error(packet, FORMERR))
                return
            self._tasks.spawn(charge(client, "DNS", self._respond(packet, query, client, send, tcp=tcp, token=token)))

    def record_dropped(self, reason: str) -> None:
        self.dropped += 1
        self._limited_log.warning("DNS message dropped", reason=reason)

    def _record_malformed(self, event: str, **values: object) -> None:
        self.malformed += 1
        self._limited_log.warning(event, **values)

    # --- Counts of lookups -------------------------------------------------------------------------------------------

    def _count(self, uses: dict[Use, bool], client: str, identity: Identity | None) -> None:
        if self.lookups is None:
            return
        accessor = identity.known_accessor if identity else ""
        for use in uses:
            self.lookups.count(use, client, accessor, uses[use])

    async def _count_with_token(self, uses: dict[Use, bool], client: str, token: str) -> None:
        """Count a query whose caller has sent a token, unless that token does not exist."""
        try:
            self._count(uses, client, await self._identities.resolve(token))
        except DiscoveryError as error:
            if not is_lasting_refusal(error):
                self._count(uses, client, None)

    def _count_dropped(self, query: Query, client: str, token: str | None) -> None:
        """Count a query for which there is no capacity, as happens in an outage. Its client still depends on the service."""
        uses = Uses(self._datacenter)
        if not query.flags & INSPECTS:
            uses.add(classify(query.name, self._config.zones))
        self._count(uses.found, client, self._token.identity if token is None else None)

    # --- Responses ---------------------------------------------------------------------------------------------------

    async def _respond(self, packet: bytes, query: Query, client: str, send: Send, *, tcp: bool, token: str | None) -> None:
        started = self._clock.perf_counter()
        if not get_scheduler().has_time() and not await self._wait_for_turn(client):
            if self.lookups is not None:
                self._count_dropped(query, client, token)
            self._metrics.dns_failed_queries.inc()
            send(encode_error(packet, SERVFAIL))
            return
        if self._first_join is not None and not isinstance(classify(query.name, self._config.zones), OutOfZone):
            # The answers from before the start may be days old, so wait as long as for a slow server.
            await asyncio.wait([self._first_join], timeout=CLIENT_RESPONSE_SECONDS)
        config = await self._prepare_lookup(token)
        lookup = classify(query.name, config.zones)
        is_counted = self.lookups is not None and not query.flags & INSPECTS
        budget = Budget(client, config.options, Uses(self._datacenter) if is_counted else None)
        try:
            response = await self._create_response(config, packet, query, lookup, budget, tcp=tcp)
        except Exception:
            _log.exception("DNS query failed", extra=fields(name=format_name(query.name), type=query.type))
            response = encode_error(packet, SERVFAIL)
        send(response)
        metrics = self._metrics
        # Recursors also return SERVFAIL for broken domains, which the operator cannot repair.
        if not isinstance(lookup, (OutOfZone, ReverseLookup)) and response[3] & RCODE == SERVFAIL:
            metrics.dns_failed_queries.inc()
        series = metrics.dns_ptr_query if isinstance(lookup, ReverseLookup) else metrics.dns_domain_query
        seconds = self._clock.perf_counter() - started
        series.observe(seconds)
        # A slow recursor says nothing about this agent or its servers.
        if seconds > SLOW_SECONDS and self._report_slow is not None and not isinstance(lookup, OutOfZone):
            values = {"method": "DNS", "name": format_name(query.name), "type": query.type, "client": client}
            self._report_slow(SlowRequest(values, "other", seconds, seconds))
        if budget.uses is not None:
            if token is None:
                self._count(budget.uses.found, client, self._token.identity)
            else:
                await self._count_with_token(budget.uses.found, client, token)

    async def _wait_for_servers(self, wait: Callable[[], Awaitable[None]]) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(wait(), _FIRST_JOIN_SECONDS)
        self._first_join = None

    async def _wait_for_turn(self, client: str) -> bool:
        """Wait until the scheduler gives this client CPU time, and return True.

        The waiting clients share half of `MAX_IN_FLIGHT`, so that neither one nor several of them can lock others out. Return
        False at once if that half is used up, and this client already has its equal share.
        """
        shared = MAX_IN_FLIGHT // 2
        own = self._waiting[client]
        if len(self._tasks) > shared and own * len(self._waiting) >= shared:
            self.record_dropped(f"{own} lookups of {client} wait for CPU time")
            return False
        self._waiting[client] += 1
        try:
            await get_scheduler().wait()
        finally:
            self._waiting[client] -= 1
            if not self._waiting[client]:
                del self._waiting[client]
        return True

    async def _create_response(
        self, config: _Configuration, packet: bytes, query: Query, lookup: Lookup, budget: Budget, *, tcp: bool
    ) -> bytes:
        if not tcp:
            query = msgspec.structs.replace(query, udp_size_limit=config.options.find_udp_limit(budget.client))
        if isinstance(lookup, OutOfZone):
            return await self._forward(config, packet, query, budget, tcp=tcp)
        if query.type == AXFR:
            return self._encode(config.options, query, UNSUPPORTED, tcp=tcp)
        normalized = config.normalize_query(packet) if isinstance(lookup, _CACHEABLE) else None
        if normalized is not None and normalized.has_name(query.name):
            return await self._create_cacheable_response(config, packet, normalized, query, lookup, budget, tcp=tcp)
        result = await config.resolve(query, lookup, budget)
        if result.is_forwarded and config.recursors and query.flags & RD:
            response = await self._forward(config, packet, query, budget, tcp=tcp)
            # Recursors do not know that the catalog may have addresses in a network.
            if response[3] & RCODE == NOERROR or result.record_set.rcode == SERVFAIL:
                return response
        return self._encode(config.options, query, result.record_set, tcp=tcp)

    async def _create_cacheable_response(
        self,
        config: _Configuration,
        packet: bytes,
        normalized: NormalizedQuery,
        query: Query,
        lookup: Lookup,
        budget: Budget,
        *,
        tcp: bool,
    ) -> bytes:
        def create(cache: ResponseCache, query: Query) -> Awaitable[bytes]:
            return self._find_or_create_response(config, cache, normalized, query, lookup, budget, tcp=tcp)

        if tcp:
            response = await create(config.tcp_cache, query)
        else:
            response = await create(config.udp_cache, msgspec.structs.replace(query, udp_size_limit=config.highest_udp_limit))
            if _ID_BYTES + len(response) > query.udp_size_limit:
                response = await create(config.reduced_udp_cache, query)
        return packet[:2] + restore_case(response, normalized.name)

    async def _find_or_create_response(
        self,
        config: _Configuration,
        cache: ResponseCache,
        normalized: NormalizedQuery,
        query: Query,
        lookup: Lookup,
        budget: Budget,
        *,
        tcp: bool,
    ) -> bytes:
        """Return the cached response to `query`, or look it up and cache it if possible.

        The response omits its id. Its name is in lower case, unless compression is disabled.
        """
        # An equal query that arrived in the same loop iteration may have filled the cache.
        now = asyncio.get_running_loop().time()
        if cached := cache.get(normalized.key, now):
            if budget.uses is None:
                return cached.next_variant(now)
            if cached.uses is not None:
                budget.uses.found |= cached.uses
                return cached.next_variant(now)
        if not config.options.disable_compression:
            query = msgspec.structs.replace(query, name=lowercase(query.name))
        result = await config.resolve(query, lookup, budget)
        if result.watch is None:
            return self._encode(config.options, query, result.record_set, tcp=tcp)[2:]
        return self._cache_response(config, cache, normalized.key, query, result, budget.uses, tcp=tcp)

    def _encode(self, options: DnsOptions, query: Query, record_set: RecordSet, *, tcp: bool) -> bytes:
        return build_response(query, record_set, options, self._rng, tcp=tcp)

    def _cache_response(
        self,
        config: _Configuration,
        cache: ResponseCache,
        key: bytes,
        query: Query,
        result: LookupResult,
        uses: Uses | None,
        *,
        tcp: bool,
    ) -> bytes:
        """Cache the response for `result`, and return one encoding of it, without the query id, for the current query."""
        assert result.watch is not None
        shuffled = shuffle_response(query, result.record_set, config.options, self._rng, tcp=tcp)
        encode = (
            shuffled.encode if shuffled else functools.partial(self._encode, config.options, query, result.record_set, tcp=tcp)
        )
        encoded = encode()
        now = asyncio.get_running_loop().time()
        cached = CachedResponse(
            encode,
            encoded,
            watch=result.watch,
            has_variants=result.record_set.has_variants,
            leader_only=not config.options.allows_stale_reads,
            created_at=now,
            valid_seconds=result.valid_seconds,
            uses=uses.found if uses else None,
        )
        cache.add(key, cached, now)
        return encoded[2:]

    async def _forward(self, config: _Configuration, packet: bytes, query: Query, budget: Budget, *, tcp: bool) -> bytes:
        """Return the response of a recursor, or REFUSED if none is configured or the client has not asked for recursion."""
        if not (config.recursors and query.flags & RD):
            return self._encode(config.options, query, REJECTED, tcp=tcp)
        try:
            async with budget.spend_lookup():
                response = await config.recursors.forward(packet, budget.client, tcp=tcp)
        except NoResponse, BudgetExhausted:
            return self._encode(config.options, query, UNRESOLVED, tcp=tcp)
        if query.type not in (CNAME, ANY) and (alias := _find_alias_into_zones(response, config.zones)):
            result = await config.resolve(query, alias, budget)
            return self._encode(config.options, query, result.record_set, tcp=tcp)
        if not tcp and len(response) > response_limits(query, config.options, tcp=False).size:
            return encode_truncated(query, response)
        return response


def _find_alias_into_zones(packet: bytes, zones: Zones) -> AliasLookup | None:
    """Return an `AliasLookup` if a recursor's response (`packet`) has a CNAME that points into this agent's zones, else None."""
    # Decoding is slow, and few responses contain the name of a zone.
    if not any(zone and encode_name(zone[:1])[:-1].lower() in packet.lower() for zone in (zones.primary, zones.alternative)):
        return None
    try:
        response = parse_response(packet)
    except MalformedMessage:
        return None
    has_alias = any(record.type == CNAME and zones.find(get_target(record)) for record in response.answer)
    return AliasLookup(response) if has_alias else None
