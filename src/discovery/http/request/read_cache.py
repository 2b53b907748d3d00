"""Agent's cache of query replies (`?cached`). As in Consul, there are two kinds of caching.

- Background refresh: after the first query, the cache repeats it as a blocking query, so the cached reply is always current.
  These queries are stale reads, and requests of all consistency modes share the cached reply.
- Simple: a reply is cached until it is older than the `Cache-Control` header of a request allows. With ACLs, one from another
  datacenter or of a prepared query is read again after `REMOTE_WAIT_NS`.

Tokens with the same permissions share a reply, as far as `acl.sharing` allows. It is dropped when the token that refreshes it
loses or changes its permissions.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec

from discovery.acl.identity import is_refusal
from discovery.acl.resolver import Identities
from discovery.acl.sharing import is_decided_locally
from discovery.base.bounded_map import BoundedMap
from discovery.base.errors import DiscoveryError, NotFound
from discovery.model.blocking_waits import DEFAULT_WAIT_SECONDS, RECOVERY_WAIT_NS, ask_leader_at_once, reduce_wait
from discovery.model.rpc.delegate import Delegate
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import PreparedQueryExecuteResponse, QueryOptions
from discovery.tasks import Pacing, cancel_task, follow, interrupted_by, keep_running, runtime, start_task
from discovery.telemetry import fields

_log = logging.getLogger(__name__)

MAX_ENTRIES: Final = 1024
MAX_AGE_SECONDS: Final = 3 * 86400.0
"""Maximum age of a reply with simple caching: three days, as in Consul."""
UNUSED_SECONDS: Final = 3600.0
"""Time without requests after which a reply is no longer refreshed."""
REFRESH_WAIT_NS: Final = 600 * 10**9
REMOTE_WAIT_NS: Final = 30 * 10**9
"""Wait time of a blocking query that refreshes a reply from another datacenter.

It is short, because that datacenter does not end the query for every change of permissions.
"""
_PACING: Final = Pacing(max_retry_seconds=5.0, keeps_index=True)
_CATCH_UP_SECONDS: Final = 2.0


class CachedReply(msgspec.Struct, frozen=True):
    """Reply, and its age in seconds. `age` is None after a cache miss, when the reply was just read from a server."""

    reply: Any
    age: int | None

    def headers(self) -> bytes:
        """Return the headers `X-Cache` and `Age`."""
        return b"X-Cache: MISS\r\n" if self.age is None else b"X-Cache: HIT\r\nAge: %d\r\n" % self.age


class _Entry:
    """Cached reply, and the token with which it was read. `is_dropped` tells waiting requests that the entry was removed."""

    def __init__(self, reply: Any, token: str, now: float) -> None:
        self.reply = reply
        self.token = token
        self.is_dropped = False
        self.fetched_at = now
        self.failing_since: float | None = None
        """Time of the first failed refresh, or None if the last one succeeded."""
        self.used_at = now
        self.changed = asyncio.Event()
        self.refresh_task: asyncio.Task[None] | None = None

    def update(self, reply: Any) -> None:
        self.reply = reply
        self.failing_since = None
        self.changed.set()
        self.changed = asyncio.Event()

    def drop(self) -> None:
        self.is_dropped = True
        self.changed.set()
        cancel_task(self.refresh_task)


class ReadCache:
    """Cache of query replies. `clock` returns seconds. `datacenter` is that of this agent."""

    def __init__(
        self,
        delegate: Delegate,
        identities: Identities,
        clock: Callable[[], float] = runtime.monotonic,
        *,
        datacenter: str = "",
    ) -> None:
        self.delegate = delegate
        self._identities = identities
        self._clock = clock
        self._datacenter = datacenter
        self._entries: BoundedMap[bytes, _Entry] = BoundedMap(MAX_ENTRIES)

    async def get_refreshed(self, method: Method[Any, Any], request: QueryOptions) -> CachedReply:
        """Return the reply with background refresh. A blocking query waits until the cached reply has a newer index."""
        former = None
        while True:
            started = self._clock()
            reply = await self._get_refreshed(method, request, former)
            if isinstance(reply, CachedReply):
                return reply
            request = reduce_wait(request, self._clock() - started)
            former = reply

    async def _get_refreshed(self, method: Method[Any, Any], request: QueryOptions, former: Any) -> Any:
        """Make one attempt to answer `request` from the cache. Return a `CachedReply` if that succeeds.

        If the entry is dropped or the token's permissions change during the wait, return the bare reply that was cached when the
        wait began. The caller then tries again with that reply as `former`, and any difference from it ends the wait. Comparing
        indexes is not enough: a rebuilt cluster can have different data at the same index, and so can a Consul server after a
        change of permissions.
        """
        query = msgspec.structs.replace(_without_caching_options(request), allow_stale=True, max_stale_duration=0)
        key = await self._find_key(method, query)
        entry = self._find(key)
        age = None
        if entry is None:
            entry = _Entry(await self.delegate.call(method, query), request.token, self._clock())
            # A concurrent request for the same reply may have stored an entry in the meantime.
            entry = self._entries.get(key) or self._store(key, entry)
            if entry.refresh_task is None:
                entry.refresh_task = start_task(keep_running(self._refresh, key, entry, method, query))
        else:
            self._entries.touch(key)
            age = 0 if entry.failing_since is None else int(self._clock() - entry.failing_since)
        entry.used_at = self._clock()
        if former is not None and _differs_at_same_index(entry.reply, former):
            age = None
        elif 0 < request.min_query_index >= entry.reply.index:
            started = self._clock()
            first = former or entry.reply
            age = None
            is_behind = False
            on_change = partial(self._identities.on_change, request.token)
            async with interrupted_by(on_change):
                is_behind = await _wait_for_index(entry, request, _CATCH_UP_SECONDS)
            if is_behind and await self._find_key(method, query) == key:
                # Only a server can tell whether the higher index is from before a restore.
                rest = msgspec.structs.replace(
                    query, min_query_index=request.min_query_index, max_query_time=request.max_query_time
                )
                has_changed = entry.reply.index != first.index
                rest = ask_leader_at_once(rest) if has_changed else reduce_wait(rest, self._clock() - started)
                try:
                    return CachedReply(await self.delegate.call(method, rest), None)
                except DiscoveryError as error:
                    if is_refusal(error):
                        raise
                # The cache has to outlast an outage of the servers.
                async with interrupted_by(on_change):
                    await _wait_for_index(entry, reduce_wait(request, self._clock() - started), None)
            if entry.is_dropped or await self._find_key(method, query) != key:
                return first
        level = "stale" if request.allow_stale else "leader"
        return CachedReply(msgspec.structs.replace(entry.reply, consistency_level=level), age)

    async def get_simple(self, method: Method[Any, Any], request: Any) -> CachedReply:
        """Return the reply with simple caching: from the cache if it is not older than `request` allows."""
        query = _without_caching_options(request)
        key = await self._find_key(method, query)
        entry = self._find(key)
        max_age = request.max_age / 1e9 if request.max_age else MAX_AGE_SECONDS
        age = self._clock() - entry.fetched_at if entry is not None else 0.0
        is_allowed = not request.must_revalidate and age <= max_age
        if entry is not None and is_allowed and not (age > REMOTE_WAIT_NS / 1e9 and self._is_filtered_elsewhere(query, entry)):
            return CachedReply(entry.reply, int(age))
        try:
            reply = await self.delegate.call(method, query)
        except DiscoveryError as error:
            if is_refusal(error) or isinstance(error, NotFound):
                self._entries.pop(key)
            elif entry is not None and (is_allowed or age <= request.stale_if_error / 1e9):
                return CachedReply(entry.reply, int(age))
            raise
        self._store(key, _Entry(reply, request.token, self._clock()))
        return CachedReply(reply, None)

    def _is_filtered_elsewhere(self, request: QueryOptions, entry: _Entry) -> bool:
        """Return whether a reply depends on permissions whose changes this agent does not see.

        These are the permissions in another datacenter, and those of the token that a prepared query may have stored.
        """
        is_prepared_query = isinstance(entry.reply, PreparedQueryExecuteResponse)
        return self._identities.enabled and (is_prepared_query or request.datacenter not in ("", self._datacenter))

    def close(self) -> None:
        """Remove all entries and stop refreshing them."""
        for entry in self._entries.values():
            entry.drop()
        self._entries.clear()

    async def _find_key(self, method: Method[Any, Any], request: QueryOptions) -> bytes:
        """Return the cache key for a request. Raise `TokenUnknown`.

        With ACLs, the key contains the token's permissions, so that tokens with equal permissions share a reply. If equal
        permissions do not guarantee equal replies, as for a query to another datacenter, the key also contains the token itself.
        """
        if not self._identities.enabled:
            return _cache_key(method, request)
        permissions = (await self._identities.resolve(request.token)).sharing_key
        shared = msgspec.structs.replace(request, token="") if is_decided_locally(method, request, self._datacenter) else request
        return _cache_key(method, shared) + f" {permissions}".encode()

    def _find(self, key: bytes) -> _Entry | None:
        """Return the entry for `key`, or None. Drop an entry that was read with a token whose permissions have changed since."""
        entry = self._entries.get(key)
        if entry is not None and not self._is_current(key, entry):
            self._entries.pop(key)
            entry.drop()
            return None
        return entry

    def _is_current(self, key: bytes, entry: _Entry) -> bool:
        if not self._identities.enabled:
            return True
        try:
            return key.endswith(f" {self._identities.find(entry.token).sharing_key}".encode())
        except DiscoveryError:
            return False

    def _store(self, key: bytes, entry: _Entry) -> _Entry:
        for evicted in self._entries.put(key, entry):
            evicted.drop()
        return entry

    async def _refresh(self, key: bytes, entry: _Entry, method: Method[Any, Any], request: QueryOptions) -> None:
        """Repeat the query while its reply is in use. Then remove the entry."""
        is_local = is_decided_locally(method, request, self._datacenter)
        is_shared = is_local and self._identities.enabled
        wait_ns = REFRESH_WAIT_NS if is_local else REMOTE_WAIT_NS

        async def read(index: int) -> int | None:
            if self._clock() - entry.used_at >= UNUSED_SECONDS:
                return None
            has_failed = entry.failing_since is not None
            query = msgspec.structs.replace(
                request, min_query_index=index, max_query_time=RECOVERY_WAIT_NS if has_failed else wait_ns
            )
            reply = await self.delegate.call(method, query)
            if not self._is_current(key, entry):
                return None
            if has_failed and reply.index < index and not reply.known_leader:
                # That server may only lag.
                return index
            # A server also replies when the permissions change, and this agent may learn of that only afterwards.
            if is_shared and reply.data_index and reply.index > max(index, self._identities.find(entry.token).changed_index):
                return index
            # A server of Consul keeps the index then. A rebuilt cluster can also have other data at the same index.
            if is_shared and _differs_at_same_index(reply, entry.reply):
                return None
            entry.update(entry.reply if is_shared and reply.index == index else reply)
            return int(reply.index)

        def on_error(error: DiscoveryError, seconds: float) -> None:
            _log.info("background refresh failed, will retry", extra=fields(method=method, retry_seconds=seconds, error=error))
            entry.failing_since = entry.failing_since or self._clock()

        with suppress(DiscoveryError):
            await follow(read, _PACING, on_error, index=entry.reply.index or 1, is_fatal=is_refusal)
        if self._entries.get(key) is entry:
            self._entries.pop(key)
        entry.is_dropped = True
        entry.changed.set()


def _without_caching_options(request: Any) -> Any:
    """Return `request` without its options for blocking and caching, so that they do not become part of the cache key."""
    return msgspec.structs.replace(
        request, min_query_index=0, max_query_time=0, use_cache=False, max_age=0, must_revalidate=False, stale_if_error=0
    )


def _differs_at_same_index(reply: Any, other: Any) -> bool:
    # Compare the fields, because a reply from a view has another class than the same reply from a server.
    names = (name for name in reply.__struct_fields__ if name not in ("last_contact", "known_leader", "consistency_level"))
    return reply.index == other.index and any(getattr(reply, name) != getattr(other, name) for name in names)


def _cache_key(method: Method[Any, Any], request: Any) -> bytes:
    return method.encode() + msgspec.json.encode(request, order="deterministic")


async def _wait_for_index(entry: _Entry, request: QueryOptions, catch_up_seconds: float | None) -> bool:
    """Wait until the cached reply's index exceeds the request's index, decreases (after a restore), or the wait time is over.

    Return True, and stop waiting early, if the cache is behind the client: its index has not even reached the request's index
    after `catch_up_seconds`. Otherwise return False.
    """
    previous_index = entry.reply.index
    wait_seconds = request.max_query_time / 1e9 if request.max_query_time > 0 else DEFAULT_WAIT_SECONDS

    async def wait_until_above(index: int) -> None:
        while not entry.is_dropped and index >= entry.reply.index >= previous_index:
            await entry.changed.wait()

    with suppress(TimeoutError):
        async with asyncio.timeout(wait_seconds):
            try:
                async with asyncio.timeout(catch_up_seconds):
                    await wait_until_above(request.min_query_index - 1)
            except TimeoutError:
                return True
            await wait_until_above(request.min_query_index)
    return False
