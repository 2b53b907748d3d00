"""Queries that the response cache serves.

Clients often repeat the same GET. The encoded response is cached together with a watch over the data it was read from. While this
watch has not fired, and this server holds the leader's lease, the cached response equals a new one and is sent at once. The other
kinds of queries:

- Consistent reads do not need the lease. Instead, a quorum confirms for each of them that the store is current.
- Stale reads do not need the lease either. Their response states the time since the last contact to the leader.
- A blocking query with the index of the cached response waits for the watch, together with all others for the same response.
  After a change, one of them takes the normal path, and all receive its response.
"""

import asyncio
import functools
import re
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from discovery.acl.identity import EVERYONE, UNKNOWN_ACCESSOR
from discovery.acl.resolver import Identities
from discovery.acl.settings import TokenSlots
from discovery.base.bounded_map import BoundedMap
from discovery.base.errors import DiscoveryError, InvalidRequest
from discovery.http.lookups import hold_uses
from discovery.http.request.http_request import HttpRequest
from discovery.http.request.query_string import parse_wait
from discovery.http.response.cache_policy import CachePolicy, leader_headers
from discovery.http.response.reply import encode_date_header
from discovery.model.lookups import LookupCounter, Use
from discovery.model.rpc.delegate import LeaderContact
from discovery.tasks import runtime

from .response_cache import CachedResponse, ResponseCache, Subscribers

_MAX_INDEX_DIGITS: Final = 19
_CACHED_QUERY_LENGTH: Final = 256
"""Maximum length of a query string whose parsed form is cached.

Many clients send the same one, as they wait for the same index.
"""
_MAX_REPEATED: Final = 4096
_REPEATED_LENGTH: Final = 1024
"""Maximum length in bytes of a request that `FastPath.repeated` stores."""
_TOKEN: Final = "token="
_ESCAPES: Final = re.compile("[%+]")


class RequestPermissions:
    """Lookup of the current permissions of a request's token, which are part of the response cache's key.

    So requests share a response only if their tokens have the same permissions, and a token that was changed, has expired or was
    deleted no longer finds its earlier responses.
    """

    def __init__(self, identities: Identities, tokens: TokenSlots) -> None:
        self._identities = identities
        self._tokens = tokens
        self.latest = EVERYONE
        """Identity that `find_key` has found last. Counting a lookup needs it, and should not search for it again."""

    def find_key(self, token: str) -> str | None:
        """Return a key for the permissions of `token` (`Identity.sharing_key`). An empty `token` means the agent's default token.

        Return None if the permissions are not known here, so that the request must take the normal path.
        """
        try:
            self.latest = self._identities.find(token or self._tokens.default)
        except DiscoveryError:
            return None
        return self.latest.sharing_key

    def on_change(self, token: str, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` when the permissions of a request change. Return a function that cancels this."""
        return self._identities.on_change(token or self._tokens.default, callback)


class FastPath(msgspec.Struct):
    """State that all connections share, and the functions that the fast path calls.

    `holds_lease`, `confirm_consistency` and `leader_contact` are methods of `model.rpc.delegate.Delegate`. `wait_seconds`
    converts a blocking query's `?wait`, in nanoseconds, to the seconds that it really waits. `permissions` is None while ACLs are
    disabled.
    """

    cache: ResponseCache
    holds_lease: Callable[[], bool]
    confirm_consistency: Callable[[], Awaitable[bool]]
    leader_contact: Callable[[], LeaderContact | None]
    wait_seconds: Callable[[int], float]
    permissions: RequestPermissions | None
    repeated: BoundedMap[bytes, RepeatedRequest] = msgspec.field(default_factory=lambda: BoundedMap(_MAX_REPEATED))
    """Maps the raw bytes of recent requests to their token and cache key. Used only with ACLs.

    With ACLs, the bytes cannot lead directly to a response, because the token's permissions must be checked each time.
    """
    clock: runtime.Clock = msgspec.field(default_factory=lambda: runtime.current().clock)
    lookups: LookupCounter | None = None
    hits: int = 0
    """Number of requests served from the cache."""
    blocking_queries: int = 0
    """Number of blocking queries that wait for a cached response to change."""

    def find_key(self, query: CachedQuery) -> str | None:
        """Return the cache key for `query` and the current permissions of its token, or None if the cache must not be used."""
        if self.permissions is None:
            return query.cache_key
        permissions = self.permissions.find_key(query.token)
        return None if permissions is None else f"{query.cache_key} {permissions}"

    def is_current(self, request: HttpRequest) -> bool:
        """Return whether the token of `request` still has the permissions that are part of its cache key."""
        if self.permissions is None:
            return True
        query = parse_query(request)
        return query is not None and self.find_key(query) == request.cache_key

    def find_repeated(self, data: bytes) -> CachedResponse | None:
        """Return the cached response to a request that equals an earlier one byte for byte, while ACLs are enabled."""
        repeated = self.repeated.get(data)
        if repeated is None or self.permissions is None or self.permissions.find_key(repeated.token) != repeated.permissions:
            return None
        return self.cache.get(repeated.key)

    def remember(self, data: bytes, query: CachedQuery, cached: CachedResponse) -> None:
        """Link the raw request bytes `data` to the response `cached`, so that the same request need not be parsed next time."""
        if self.permissions is None:
            if self.cache.admits(data):
                self.cache.add(data, cached)
        elif len(data) <= _REPEATED_LENGTH and (permissions := self.permissions.find_key(query.token)) is not None:
            self.repeated.put(data, RepeatedRequest(query.token, permissions, f"{query.cache_key} {permissions}"))

    def encode(self, cached: CachedResponse) -> bytes | None:
        """Return the complete response with its current headers, or None if its cache policy does not allow to send it."""
        headers = self.encode_headers(cached.policy)
        return None if headers is None else cached.start + headers + cached.rest

    def encode_headers(self, policy: CachePolicy) -> bytes | None:
        """Return the headers that change with time, or None if `policy` does not allow to send a cached response now."""
        if not policy.stale:
            return encode_date_header(int(self.clock.time())) if policy.consistent or self.holds_lease() else None
        contact = self.leader_contact()
        if contact is None or 0 < policy.max_stale < contact.age:
            return None
        return encode_date_header(int(self.clock.time())) + leader_headers(contact.known, contact.age)

    def count_lookup(self, uses: dict[Use, bool], address: str, holds: ExitStack | None = None) -> None:
        """Count the request whose response `find_key` or `find_repeated` has just found. With `holds`, it is a blocking query."""
        assert self.lookups is not None
        # This is `known_accessor`, without the cost of a call.
        accessor = "" if self.permissions is None else self.permissions.latest.accessor_id
        accessor = "" if accessor == UNKNOWN_ACCESSOR else accessor
        if holds is not None:
            hold_uses(self.lookups, uses, address, accessor, holds)
            return
        for use in uses:
            self.lookups.count(use, address, accessor, uses[use])

    def count_hit(self, cached: CachedResponse) -> None:
        self.hits += 1
        for counter in cached.policy.counters:
            counter.inc()
        if cached.sample is not None:
            cached.sample.inc(0.0)


class RepeatedRequest(msgspec.Struct, frozen=True, gc=False):
    """Request that was served from the cache: its token, that token's permissions at the time, and the response's cache key."""

    token: str
    permissions: str
    key: str


class CachedQuery(msgspec.Struct, frozen=True, gc=False):
    """GET request, reduced to what the response cache needs.

    `cache_key` identifies the query apart from its `index`, `wait` and token. Requests with the same `cache_key` and the same
    permissions have the same response. `index` is the value of `?index`, or 0 for a query that does not block. `wait_ns` is the
    value of `?wait`, or 0 for the default.
    """

    target: str
    cache_key: str
    index: int = 0
    wait_ns: int = 0
    token: str = ""


def parse_query(request: HttpRequest) -> CachedQuery | None:
    """Return the query of a GET request, or None if its response must not be cached."""
    variant = request.head.response_variant
    if variant is None:
        return None
    path, mark, query = request.target.partition("?")
    token = request.head.token
    if not mark:
        return CachedQuery(path, f"{path} {variant}", token=token)
    split = _split_blocking_parameters if len(query) <= _CACHED_QUERY_LENGTH else _split_blocking_parameters.__wrapped__
    parts = split(query)
    if parts is None:
        return None
    query, own_token, index, wait_ns = parts
    key = f"{path}?{query} {variant}" if query else f"{path} {variant}"
    if own_token:
        query = f"{query}&{own_token}" if query else own_token
        token = own_token.removeprefix(_TOKEN) or token
    return CachedQuery(f"{path}?{query}" if query else path, key, index, wait_ns, token)


@functools.lru_cache(maxsize=1024)
def _split_blocking_parameters(query: str) -> tuple[str, str, int, int] | None:
    """Split a query string into its remaining parameters, the text `token=...`, the `index`, and the `wait` in nanoseconds.

    Return None if a parameter is invalid, repeated or possibly escaped.
    """
    others: list[str] = []
    found: dict[str, str] = {}
    for part in query.split("&"):
        name, _, value = part.partition("=")
        if name in ("index", "wait", "token"):
            if name in found or (name == "token" and _ESCAPES.search(value)):
                return None
            found[name] = value
        elif "%" in name:
            return None
        elif part:
            others.append(part)
    index = found.get("index") or "0"
    wait = found.get("wait")
    if not (index.isascii() and index.isdigit()) or len(index) > _MAX_INDEX_DIGITS:
        return None
    try:
        token = f"{_TOKEN}{found['token']}" if "token" in found else ""
        return "&".join(others), token, int(index), parse_wait(wait) if wait else 0
    except InvalidRequest:
        return None


class QueryClient(Protocol):
    """Connection of a client with a blocking query."""

    def send_cached(self, cached: CachedResponse, response: bytes) -> None:
        """Send `response`, which was encoded from `cached`."""

    def serve(self, request: HttpRequest) -> None:
        """Serve `request` from the cache or on the normal path."""

    def read(self, request: HttpRequest, subscribers: Subscribers | None = None) -> None:
        """Serve `request` on the normal path, and pass its response to `subscribers`."""


class BlockingQuery:
    """Blocking query that waits until a cached response changes, its token's permissions change, or its wait time is over.

    Implements `Subscriber`.
    """

    __slots__ = ("_client", "_fast_path", "_query", "_request", "_subscribers", "_timer", "_unwatch")

    def __init__(
        self, fast_path: FastPath, client: QueryClient, request: HttpRequest, query: CachedQuery, cached: CachedResponse
    ) -> None:
        self._fast_path = fast_path
        self._client = client
        self._request = request
        self._query = query
        self._subscribers = cached.subscribe(self)
        self._timer = asyncio.get_running_loop().call_later(fast_path.wait_seconds(query.wait_ns), self._on_timeout)
        permissions = fast_path.permissions
        self._unwatch = None if permissions is None else permissions.on_change(query.token, self.expire)
        fast_path.blocking_queries += 1

    def expire(self) -> None:
        """End the wait as if it had timed out.

        The query is answered in a later loop iteration, so that a change of permissions that is being applied is complete by
        then.
        """
        self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(0, self._on_timeout)

    def end(self) -> None:
        """Stop waiting."""
        self._fast_path.blocking_queries -= 1
        self._timer.cancel()
        self._subscribers.remove(self)
        if self._unwatch is not None:
            self._unwatch()
            self._unwatch = None

    def _without_wait(self) -> HttpRequest:
        return replace(self._request, target=self._query.target)

    def _on_timeout(self) -> None:
        self.end()
        self._client.serve(self._without_wait())

    def repeat_query_for(self, subscribers: Subscribers) -> None:
        """Run the query again for all `subscribers`, because its data has changed.

        It runs as a non-blocking query: after a restore, the new index may be lower, and a blocking query would keep waiting.
        """
        self.end()
        self._client.read(self._without_wait(), subscribers)

    def repeat_query(self) -> None:
        self.end()
        self._client.read(self._request)

    def receive_response(self, cached: CachedResponse, response: bytes) -> None:
        self.end()
        if self._fast_path.find_key(self._query) == self._request.cache_key:
            self._client.send_cached(cached, response)
        else:
            self._client.read(self._without_wait())
