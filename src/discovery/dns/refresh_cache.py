"""Cache of replies from other servers, kept up to date with blocking queries.

A reply from the agent's own store, or from a client agent's subscription to a service, comes with a watch that reports changes,
so the DNS response can be cached. Other replies have no watch: those from other datacenters, and at a client agent those about
nodes or from servers without subscriptions. Each such DNS query would have to wait for a server.

So when a lookup is repeated, this cache keeps a blocking query open for it. The reply is valid until that query returns a new
one. The blocking queries are short, so that the cache notices within `MAX_SILENCE_SECONDS` that the server does not respond. Only
stale reads (Consul's default for DNS) are cached, because their replies may be slightly out of date anyway.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from discovery.base.bounded_map import BoundedMap
from discovery.base.errors import DiscoveryError
from discovery.model.blocking_waits import MAX_JITTER_FACTOR
from discovery.model.mesh.virtual_ips import INTERNAL_VIRTUAL_IP
from discovery.model.rpc import methods
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import DCSpecificRequest, QueryMeta, QueryOptions, replace_options
from discovery.syntax.duration import Nanoseconds
from discovery.tasks import Pacing, cancel_task, follow, start_task

from .interfaces import Catalog, CatalogReply

CACHED_METHODS: Final = frozenset({methods.HEALTH_SERVICE_NODES, methods.CATALOG_NODE_SERVICES, INTERNAL_VIRTUAL_IP})
REPEAT_SECONDS: Final = 1.0
"""Maximum time between two equal lookups for them to count as repeated. Only replies to repeated lookups are cached."""
IDLE_SECONDS: Final = 10.0
"""Time without lookups after which the cache drops a reply."""
WAIT_SECONDS: Final = 2.0
"""Approximate time after which a blocking query returns without a change."""
_GRACE_SECONDS: Final = 1.0
MAX_SILENCE_SECONDS: Final = WAIT_SECONDS * MAX_JITTER_FACTOR + _GRACE_SECONDS
"""Time without a response after which a reply is invalid. Servers extend the wait by up to a sixteenth."""
_PACING: Final = Pacing(unchanged_seconds=0.05)
"""Pauses between the blocking queries that refresh a reply. They are short, because a change during a pause is noticed late."""
MAX_CACHED_REPLIES: Final = 512
_MAX_RECENT_LOOKUPS: Final = 2048

_encoder: Final = msgspec.msgpack.Encoder(enc_hook=int)
"""Encoder that writes `Duration` fields as integers."""


def lookup_key[QueryT: QueryOptions, Reply](method: Method[QueryT, Reply], request: QueryT) -> bytes:
    """Return a key that is equal for equal lookups."""
    return method.encode() + _encoder.encode(request)


def _list_rows(reply: QueryMeta) -> list[object]:
    return [getattr(reply, name) for name in reply.__struct_fields__ if name not in QueryMeta.__struct_fields__]


class Validity:
    """Watch for a cached reply. `fired` becomes true when the reply is outdated or is no longer refreshed."""

    __slots__ = ("fired",)

    def __init__(self) -> None:
        self.fired = False


class CachedReply(msgspec.Struct, gc=False):
    """Implementation of `CatalogReply`."""

    reply: QueryMeta
    watch: Validity


class _RefreshedLookup:
    """Lookup whose reply is kept up to date. `last_used` is the time of the latest call."""

    __slots__ = ("cached", "last_used", "task")

    def __init__(self, reply: QueryMeta, now: float) -> None:
        self.cached = CachedReply(reply, Validity())
        self.last_used = now
        self.task: asyncio.Task[None] | None = None


class RefreshCache:
    """Catalog that reads through `delegate` and caches the replies to repeated lookups.

    `clock` returns the time in seconds. `datacenter` is that of this agent.
    """

    def __init__(self, delegate: Catalog, clock: Callable[[], float], datacenter: str) -> None:
        self._delegate = delegate
        self._datacenter = datacenter
        self._clock = clock
        self._lookups: dict[bytes, _RefreshedLookup] = {}
        self._recent_lookups: BoundedMap[bytes, float] = BoundedMap(_MAX_RECENT_LOOKUPS)

    def __len__(self) -> int:
        return len(self._lookups)

    async def call_watched[QueryT: QueryOptions, Reply](
        self, method: Method[QueryT, Reply], request: QueryT
    ) -> CatalogReply[Reply]:
        """Return a cached reply, or call the delegate. Raises `DiscoveryError`."""
        is_short_list = isinstance(request, DCSpecificRequest) and request.node_suffix
        if not (method in CACHED_METHODS or is_short_list) or not request.allow_stale or request.min_query_index:
            return await self._delegate.call_watched(method, request)
        lookup = self._lookups.get(lookup_key(method, request)) if self._lookups else None
        if lookup is not None and not lookup.cached.watch.fired:
            lookup.last_used = self._clock()
            # The key contains the method, which determines the type of the reply.
            return lookup.cached  # type: ignore[return-value]
        result = await self._delegate.call_watched(method, request)
        if result.watch is None:
            key = lookup_key(method, request)
            if self._record_lookup(key) and key not in self._lookups and len(self._lookups) < MAX_CACHED_REPLIES:
                # All cached methods reply with a `QueryMeta`.
                return self._start_refresh(key, method, request, result.reply)  # type: ignore[type-var, return-value]
        return result

    def clear(self) -> None:
        """Drop all replies."""
        for lookup in self._lookups.values():
            lookup.cached.watch.fired = True
        self.close()

    def close(self) -> None:
        """Cancel all blocking queries."""
        for lookup in self._lookups.values():
            cancel_task(lookup.task)

    def _record_lookup(self, key: bytes) -> bool:
        """Record a lookup. Return whether it repeats a recent one."""
        now = self._clock()
        previous = self._recent_lookups.get(key, -REPEAT_SECONDS)
        self._recent_lookups.put(key, now)
        return now - previous < REPEAT_SECONDS

    def _start_refresh[QueryT: QueryOptions, QueryReply: QueryMeta](
        self, key: bytes, method: Method[QueryT, QueryReply], request: QueryT, reply: QueryReply
    ) -> CatalogReply[QueryMeta]:
        lookup = self._lookups[key] = _RefreshedLookup(reply, self._clock())
        lookup.task = start_task(self._refresh(key, lookup, method, request))
        return lookup.cached

    async def _refresh[QueryT: QueryOptions, QueryReply: QueryMeta](
        self, key: bytes, lookup: _RefreshedLookup, method: Method[QueryT, QueryReply], request: QueryT
    ) -> None:
        try:
            await follow(partial(self._await_change, lookup, method, request), _PACING, index=lookup.cached.reply.index or 1)
        except DiscoveryError, TimeoutError:
            # The next lookup calls the server again, and its caller gets the error.
            pass
        finally:
            del self._lookups[key]
            lookup.cached.watch.fired = True

    async def _await_change[QueryT: QueryOptions, QueryReply: QueryMeta](
        self, lookup: _RefreshedLookup, method: Method[QueryT, QueryReply], request: QueryT, index: int
    ) -> int | None:
        """Refresh a cached reply with one blocking query, and return the new index.

        Return None to stop refreshing: the reply is no longer used, or the agent's subscription to the service now provides it.
        """
        if self._clock() - lookup.last_used >= IDLE_SECONDS:
            return None
        cached = lookup.cached
        blocking = replace_options(request, min_query_index=index, max_query_time=Nanoseconds(int(WAIT_SECONDS * 1e9)))
        started = self._clock()
        async with asyncio.timeout(MAX_SILENCE_SECONDS):
            result = await self._delegate.call_watched(method, blocking)
        # Views of other datacenters answer only blocking queries.
        if result.watch is not None and request.datacenter == self._datacenter:
            return None
        reply = result.reply
        # Another datacenter returns other rows at the same index if the permissions of the token have changed there.
        if reply.index == cached.reply.index and _list_rows(reply) == _list_rows(cached.reply):
            if self._clock() - started < WAIT_SECONDS / 2:
                raise DiscoveryError("the server returned a blocking query too early")
            cached.reply = reply
        else:
            lookup.cached = CachedReply(reply, Validity())
            cached.watch.fired = True
        return reply.index
