"""Cache of the latest catalog replies, for use while the catalog cannot be read. Two options turn it on.

- `serve_stale_for` limits the time since a reply was read. Source: RFC 8767, "Serving Stale Data to Improve DNS Resiliency".
- `use_cache` keeps each service and node up to date with a blocking query, so that an outage begins with current data however
  old the last lookup is. Prepared queries cannot block, so `cache_max_age` limits their age. Source: Consul's observed responses.

Only replies with an instance or a node are used, because an outdated "not found" would hide services that exist.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from discovery.acl.identity import is_refusal
from discovery.model import methods
from discovery.model.bounded_map import BoundedMap
from discovery.model.errors import DiscoveryError, NotFound
from discovery.model.methods import Method, Reply
from discovery.model.requests import (
    IndexedCheckServiceNodes,
    IndexedNodeServices,
    PreparedQueryExecuteRequest,
    PreparedQueryExecuteResponse,
    QueryOptions,
    QuerySource,
)
from discovery.tasks import Pacing, cancel_task, follow, start_task

from .interfaces import Catalog, CatalogReply, QueryT
from .options import DnsOptions
from .refresh_cache import lookup_key

MAX_REPLIES: Final = 4096
CLIENT_RESPONSE_SECONDS: Final = 1.8
"""Time after which a client receives stale data if the catalog has not responded (RFC 8767, section 5)."""
FAILURE_RECHECK_SECONDS: Final = 1.0
"""Time after a failed read during which stale data is served at once, without asking that datacenter (RFC 8767, section 5)."""
KEEP_SECONDS: Final = 3 * 86400.0
"""Maximum time for which `use_cache` refreshes an unused reply, or serves a reply during an outage, as in Consul."""
_PACING: Final = Pacing(max_retry_seconds=30.0, first_retry_seconds=2.0)
"""Pauses before a failed refresh is retried. They are long, because during an outage every cached reply retries separately."""


class NotCached(DiscoveryError):
    """The cache has no reply to this lookup that is recent enough."""


class StaleReply(msgspec.Struct, gc=False):
    """Implementation of `CatalogReply`, without a watch."""

    reply: Any
    watch: None = None


class _Entry(msgspec.Struct):
    """Stored reply, the times at which it was last read and looked up, and the task that keeps it up to date."""

    reply: Any
    read_at: float
    used_at: float
    task: asyncio.Task[None] | None = None


class StaleCache:
    """Wrapper of `catalog` that stores its replies. During an outage, lookups read them through `cached_replies`."""

    def __init__(self, catalog: Catalog, clock: Callable[[], float]) -> None:
        self._catalog = catalog
        self._options = DnsOptions()
        self._clock = clock
        self._entries: BoundedMap[bytes, _Entry] = BoundedMap(MAX_REPLIES)
        self.cached_replies = _CachedReplies(self._get)

    def configure(self, options: DnsOptions) -> None:
        """Apply new options. Drop the stored replies if neither `use_cache` nor `serve_stale_for` is set any longer."""
        self._options = options
        if not options.survives_outages:
            self.clear()

    def clear(self) -> None:
        """Drop all replies, and cancel their blocking queries."""
        for entry in self._entries.values():
            cancel_task(entry.task)
        self._entries.clear()

    async def call_watched(self, method: Method[QueryT, Reply], request: QueryT) -> CatalogReply[Reply]:
        """Call the catalog, and store its reply for use during an outage. Raise `DiscoveryError`.

        If the servers refuse the token or report that the object does not exist, drop the stored reply.
        """
        try:
            result = await self._catalog.call_watched(method, request)
        except DiscoveryError as error:
            if is_refusal(error) or isinstance(error, NotFound):
                self._drop(_key(method, request))
            raise
        if self._options.survives_outages:
            self._store(method, request, result.reply)
        return result

    def _drop(self, key: bytes) -> None:
        if (entry := self._entries.pop(key)) is not None:
            cancel_task(entry.task)

    def _store(self, method: Method[Any, Any], request: QueryOptions, reply: Any) -> None:
        key, now = _key(method, request), self._clock()
        entry = self._entries.get(key)
        if entry is None:
            if not _has_content(reply):
                return
            entry = _Entry(reply, now, now)
        entry.reply, entry.read_at, entry.used_at = reply, now, now
        for evicted in self._entries.put(key, entry):
            cancel_task(evicted.task)
        if self._options.use_cache and entry.task is None and method != methods.PREPARED_QUERY_EXECUTE:
            entry.task = start_task(self._follow(entry, method, request))

    async def _follow(self, entry: _Entry, method: Method[Any, Any], request: QueryOptions) -> None:
        """Keep a reply up to date while it is in use and the servers accept the token. Then drop it."""

        async def read(index: int) -> int | None:
            if not self._options.use_cache or self._clock() - entry.used_at > KEEP_SECONDS:
                return None
            # After an error the index is 0, but the read must not count as a lookup, which has a short time limit.
            result = await self._catalog.call_watched(method, replace(request, allow_stale=True, min_query_index=index or 1))
            entry.reply, entry.read_at = result.reply, self._clock()
            return int(result.reply.index)

        # The lookups report these errors.
        with suppress(DiscoveryError):
            await follow(read, _PACING, lambda *_: None, index=entry.reply.index, is_fatal=is_refusal)
        self._entries.pop(_key(method, request))

    def _get(self, method: Method[Any, Any], request: QueryOptions) -> Any:
        entry, now = self._entries.get(_key(method, request)), self._clock()
        if entry is None or not _has_content(entry.reply) or now - entry.read_at > self._find_max_age(method):
            raise NotCached(f"no recent reply to {method} is cached")
        entry.used_at = now
        return entry.reply

    def _find_max_age(self, method: Method[Any, Any]) -> float:
        options = self._options
        if not options.use_cache:
            return options.serve_stale_for
        limit = options.cache_max_age if method == methods.PREPARED_QUERY_EXECUTE else 0.0
        return max(options.serve_stale_for, limit or KEEP_SECONDS)


class _CachedReplies:
    def __init__(self, get: Callable[[Method[Any, Any], QueryOptions], Any]) -> None:
        self._get = get

    async def call_watched(self, method: Method[QueryT, Reply], request: QueryT) -> CatalogReply[Reply]:
        """Return a stored reply. Raises `NotCached`."""
        return StaleReply(self._get(method, request))


def _key(method: Method[Any, Any], request: QueryOptions) -> bytes:
    """Return the cache key of a request.

    It ignores the consistency mode, and the client's address, which only affects the order.
    """
    if isinstance(request, PreparedQueryExecuteRequest):
        request = replace(request, source=QuerySource())
    return lookup_key(method, replace(request, allow_stale=True))


def _has_content(reply: Any) -> bool:
    if isinstance(reply, IndexedCheckServiceNodes | PreparedQueryExecuteResponse):
        return bool(reply.nodes)
    return isinstance(reply, IndexedNodeServices) and reply.node_services is not None and reply.node_services.node is not None
