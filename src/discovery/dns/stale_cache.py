"""Cache of the latest catalog replies, for use while the catalog cannot be read (`serve_stale_for`, off by default).

Source: RFC 8767, "Serving Stale Data to Improve DNS Resiliency". Only replies with an instance or a node are stored, because an
outdated "not found" would hide services that exist.
"""

from collections.abc import Callable
from typing import Any, Final

import msgspec

from discovery.acl.identity import is_refusal
from discovery.model.bounded_map import BoundedMap
from discovery.model.errors import DiscoveryError
from discovery.model.methods import Method, Reply
from discovery.model.requests import (
    IndexedCheckServiceNodes,
    IndexedNodeServices,
    PreparedQueryExecuteResponse,
    QueryOptions,
)

from .interfaces import Catalog, CatalogReply, QueryT
from .refresh_cache import lookup_key

MAX_REPLIES: Final = 4096
CLIENT_RESPONSE_SECONDS: Final = 1.8
"""Time after which a client receives stale data if the catalog has not responded (RFC 8767, section 5)."""
FAILURE_RECHECK_SECONDS: Final = 1.0
"""Time after a failure during which lookups with stale data do not read the catalog (RFC 8767, section 5)."""


class NotCached(DiscoveryError):
    """The cache has no reply to this lookup that is recent enough."""


class StaleReply(msgspec.Struct, gc=False):
    """Implementation of `CatalogReply`, without a watch."""

    reply: Any
    watch: None = None


class StaleCache:
    """Catalog that reads through `catalog` and stores the replies. `cached_replies` is a catalog with the stored replies only."""

    def __init__(self, catalog: Catalog, clock: Callable[[], float]) -> None:
        self._catalog = catalog
        self._max_age = 0.0
        self._clock = clock
        self._replies: BoundedMap[bytes, tuple[float, Any]] = BoundedMap(MAX_REPLIES)
        self.cached_replies = _CachedReplies(self._get)

    def set_max_age(self, seconds: float) -> None:
        """Set the maximum age of replies in seconds. 0 (the initial value) disables and clears the cache."""
        self._max_age = seconds
        if not seconds:
            self._replies.clear()

    def clear(self) -> None:
        self._replies.clear()

    async def call_watched(self, method: Method[QueryT, Reply], request: QueryT) -> CatalogReply[Reply]:
        """Call `catalog` and store its reply. Raises `DiscoveryError`. After a refusal, earlier replies must not be used."""
        try:
            result = await self._catalog.call_watched(method, request)
        except DiscoveryError as error:
            if is_refusal(error):
                self._replies.pop(_key(method, request))
            raise
        if self._max_age:
            self._store(method, request, result.reply)
        return result

    def _store(self, method: Method[Any, Any], request: QueryOptions, reply: Any) -> None:
        key = _key(method, request)
        if _has_content(reply):
            self._replies.put(key, (self._clock(), reply))
        else:
            self._replies.pop(key)

    def _get(self, method: Method[Any, Any], request: QueryOptions) -> Any:
        stored_at, reply = self._replies.get(_key(method, request), (0.0, None))
        if reply is None or self._clock() - stored_at > self._max_age:
            raise NotCached(f"no recent reply to {method} is cached")
        return reply


class _CachedReplies:
    def __init__(self, get: Callable[[Method[Any, Any], QueryOptions], Any]) -> None:
        self._get = get

    async def call_watched(self, method: Method[QueryT, Reply], request: QueryT) -> CatalogReply[Reply]:
        """Return a stored reply. Raises `NotCached`."""
        return StaleReply(self._get(method, request))


def _key(method: Method[Any, Any], request: QueryOptions) -> bytes:
    """Return a key that is equal for stale and consistent reads."""
    return lookup_key(method, msgspec.structs.replace(request, allow_stale=True))


def _has_content(reply: Any) -> bool:
    if isinstance(reply, IndexedCheckServiceNodes | PreparedQueryExecuteResponse):
        return bool(reply.nodes)
    return isinstance(reply, IndexedNodeServices) and reply.node_services is not None and reply.node_services.node is not None
