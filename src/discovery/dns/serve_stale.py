"""Fallback to the last known answers (`reads/last_known.py`) when a lookup fails or takes too long."""

import asyncio
import functools
import logging
from collections.abc import Callable, Coroutine, Hashable, Sequence
from typing import Final

import msgspec

from discovery.base.bounded_map import BoundedMap
from discovery.base.error_kinds import OUTAGE_KINDS
from discovery.reads.last_known import MAX_LOOKUPS
from discovery.tasks import cancel_task, interrupted_by, start_task
from discovery.telemetry.rate_limited_log import RateLimitedLog

from .answers import LOOKUP_FAILED, RecordGroup, RecordSet
from .budget import Budget
from .lookups import LookupResult, Resolver
from .names import Lookup, NodeLookup, ServiceLookup
from .wire import NOERROR, Query, Record, format_name, lowercase

_limited_log = RateLimitedLog(logging.getLogger(__name__))

CLIENT_RESPONSE_SECONDS: Final = 1.8
"""Time after which a client receives stale data if the catalog has not responded (RFC 8767, section 5)."""
FAILURE_RECHECK_SECONDS: Final = 1.0
"""Time after a failed read during which stale data is served at once, without asking that datacenter (RFC 8767, section 5)."""


class _Fallback:
    """Lookup of stale data that starts in its own task if the lookup of current data takes too long."""

    def __init__(self, resolve: Callable[[], Coroutine[object, None, LookupResult | None]]) -> None:
        self._resolve = resolve
        self._task: asyncio.Task[LookupResult | None] | None = None
        self._on_found: Callable[[], None] | None = None

    def start_later(self, on_found: Callable[[], None]) -> Callable[[], None]:
        """Start after `CLIENT_RESPONSE_SECONDS`, and call `on_found` if there is data. Return a function that prevents both."""
        timer = asyncio.get_running_loop().call_later(CLIENT_RESPONSE_SECONDS, self._start)
        self._on_found = on_found

        def unsubscribe() -> None:
            timer.cancel()
            self._on_found = None

        return unsubscribe

    def _start(self) -> None:
        self._task = start_task(self._find())

    async def _find(self) -> LookupResult | None:
        result = await self._resolve()
        if result is not None and self._on_found is not None:
            self._on_found()
        return result

    async def get(self) -> LookupResult | None:
        """Return the stale data, or None if there is none. Start the lookup now if it has not started yet."""
        return await (self._task or self._resolve())

    def cancel(self) -> None:
        cancel_task(self._task)
        self._task = None


class ServeStaleResolver:
    """Resolver that uses `stale_resolver` if `resolver` fails or takes too long.

    Stale records have the TTL `ttl` in seconds, or their usual one if that is None.
    """

    def __init__(self, resolver: Resolver, stale_resolver: Resolver, *, ttl: int | None, clock: Callable[[], float]) -> None:
        self._resolver = resolver
        self._stale_resolver = stale_resolver
        self._ttl = ttl
        self._clock = clock
        self._recheck_at: BoundedMap[Hashable, float] = BoundedMap(MAX_LOOKUPS)
        """For each recently failed lookup, the time until which stale data is served without trying the catalog again.

        The key is the datacenter for lookups of nodes and services, and the queried name for all other lookups.
        """

    async def resolve(self, query: Query, lookup: Lookup, budget: Budget) -> LookupResult:
        # Other names are sources of their own, because a prepared query or an alias may have failed in any datacenter.
        source = lookup.datacenter if isinstance(lookup, NodeLookup | ServiceLookup) else lowercase(query.name)
        if self._clock() < (self._recheck_at.get(source) or 0.0):
            stale_result = await self._resolve_stale(query, lookup, budget)
            if stale_result is not None:
                return stale_result
        fallback = _Fallback(functools.partial(self._resolve_stale, query, lookup, budget))
        fresh = None
        try:
            async with interrupted_by(fallback.start_later):
                fresh = await self._resolver.resolve(query, lookup, budget)
            if fresh is not None and fresh.record_set is not LOOKUP_FAILED:
                return fresh
            stale_result = await fallback.get()
        finally:
            fallback.cancel()
        if stale_result is None:
            assert fresh is not None, "only stale data interrupts the lookup"
            return fresh
        # Any other error is about this name, and the servers have current data for the others.
        if fresh is None or (fresh.error is not None and fresh.error.kind in OUTAGE_KINDS):
            self._recheck_at.put(source, self._clock() + FAILURE_RECHECK_SECONDS)
        cause = {"error": fresh.error} if fresh is not None and fresh.error is not None else {}
        _limited_log.warning("catalog cannot be read, DNS response contains stale data", name=format_name(query.name), **cause)
        return stale_result

    async def _resolve_stale(self, query: Query, lookup: Lookup, budget: Budget) -> LookupResult | None:
        result = await self._stale_resolver.resolve(query, lookup, budget)
        if result.record_set.rcode != NOERROR:
            return None
        return msgspec.structs.replace(result, record_set=self._with_short_ttl(result.record_set), watch=None, is_stale=True)

    def _with_short_ttl(self, record_set: RecordSet) -> RecordSet:
        if self._ttl is None:
            return record_set
        groups = [RecordGroup(self._with_ttl(group.records), self._with_ttl(group.additional)) for group in record_set.groups]
        return msgspec.structs.replace(record_set, groups=groups, additional=self._with_ttl(record_set.additional))

    def _with_ttl(self, records: Sequence[Record]) -> tuple[Record, ...]:
        return tuple(msgspec.structs.replace(record, ttl=self._ttl) for record in records)
