"""Responses with stale data while the catalog cannot be read, so that names stay available during an outage."""

import asyncio
import logging
from collections.abc import Callable, Sequence

import msgspec

from discovery.tasks import cancel_task, start_task
from discovery.telemetry.rate_limited_log import RateLimitedLog

from .answers import LOOKUP_FAILED, RecordGroup, RecordSet
from .lookups import LookupResult, Resolver
from .names import Lookup
from .stale_cache import CLIENT_RESPONSE_SECONDS, FAILURE_RECHECK_SECONDS
from .wire import NOERROR, Query, Record, format_name

_limited_log = RateLimitedLog(logging.getLogger(__name__))


class ServeStaleResolver:
    """Resolver that uses `stale_resolver` if `resolver` fails or takes too long. Stale records have the TTL `ttl`, in seconds."""

    def __init__(self, resolver: Resolver, stale_resolver: Resolver, *, ttl: int, clock: Callable[[], float]) -> None:
        self._resolver = resolver
        self._stale_resolver = stale_resolver
        self._ttl = ttl
        self._clock = clock
        self._recheck_at = 0.0

    async def resolve(self, query: Query, lookup: Lookup, client: str) -> LookupResult:
        if self._clock() < self._recheck_at:
            stale_result = await self._resolve_stale(query, lookup, client)
            if stale_result is not None:
                return stale_result
        fresh = start_task(self._resolver.resolve(query, lookup, client))
        try:
            done, _ = await asyncio.wait([fresh], timeout=CLIENT_RESPONSE_SECONDS)
            if done and fresh.result().record_set is not LOOKUP_FAILED:
                return fresh.result()
            stale_result = await self._resolve_stale(query, lookup, client)
            if stale_result is None:
                return await fresh
            self._recheck_at = self._clock() + FAILURE_RECHECK_SECONDS
            _limited_log.warning("catalog cannot be read, DNS response contains stale data", name=format_name(query.name))
            return stale_result
        finally:
            cancel_task(fresh)

    async def _resolve_stale(self, query: Query, lookup: Lookup, client: str) -> LookupResult | None:
        record_set = (await self._stale_resolver.resolve(query, lookup, client)).record_set
        return LookupResult(self._with_short_ttl(record_set)) if record_set.rcode == NOERROR and record_set.groups else None

    def _with_short_ttl(self, record_set: RecordSet) -> RecordSet:
        groups = [RecordGroup(self._with_ttl(group.records), self._with_ttl(group.additional)) for group in record_set.groups]
        return msgspec.structs.replace(record_set, groups=groups, additional=self._with_ttl(record_set.additional))

    def _with_ttl(self, records: Sequence[Record]) -> tuple[Record, ...]:
        return tuple(msgspec.structs.replace(record, ttl=self._ttl) for record in records)
