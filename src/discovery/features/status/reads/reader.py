"""Execution of the reads: blocking, permissions and pauses."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from discovery.acl.authorizer import Authorizer
from discovery.acl.permissions import INTENTION, KEY, NODE, SERVICE, SESSION, Access
from discovery.base.bounded_map import BoundedMap
from discovery.base.errors import DiscoveryError
from discovery.features.status import schema
from discovery.features.status.schema import MAX_RESULTS, HeldLock, HeldLocks, KeyMatch, KeyMatches, KeySearchRequest
from discovery.model.records import DirEntry
from discovery.model.rpc.requests import QueryMeta, QueryOptions
from discovery.server.context import GroupContext
from discovery.server.execution.store_reads import LongReadLimit
from discovery.state.containers.sampling import estimate_texts
from discovery.state.containers.tables import Steps
from discovery.state.store import StateStore
from discovery.tasks import get_scheduler, runtime

from .folded_changes import fold_changes
from .health_rows import NodeRowCache, RowCache, ServiceRowCache
from .recent_changes import describe_restore, includes_keys, list_changes

_MAX_CACHES: Final = 8
"""Each set of permissions needs a cache for services and one for nodes. 10,000 rows take about 5 MB."""
_MAX_SHARED_REPLIES: Final = 64
_RANGE_POLL_NS: Final = 2 * 10**9
"""Longest wait of a query for recent changes that includes ranges. Their changes do not wake it."""
_RANGE_REPLY_SECONDS: Final = 3.0
_REST_FACTOR: Final = 9
_MAX_SHARED_BYTES: Final = 8 << 20
_DROP_SECONDS: Final = 15.0
_MAX_REST_SECONDS: Final = 2.0
"""Folding reads all recent changes. So a query is repeated only after a multiple of its duration, at most after this time."""
_CONTEXT_CHARACTERS: Final = 40
"""Length of an excerpt before and after the match."""


class _SharedChanges(NamedTuple):
    """Reply, and the monotonic time before which it is not computed again."""

    reply: schema.RecentChanges
    rests_until: float
    size: int


def list_locks(store: StateStore, may_read: Callable[[str], bool]) -> Steps[HeldLocks]:
    index = store.index
    locks = []
    for key, session in store.kv.iterate_locks():
        if may_read(key):
            locks.append(HeldLock(key, session))
        yield
    return HeldLocks(index=index, locks=locks)


def search_keys(store: StateStore, request: KeySearchRequest, may_read: Callable[[str], bool]) -> Steps[KeyMatches]:
    """Return the first matches in the order of the keys. Hidden values are not searched, so the time reveals nothing."""
    index = store.index
    text = _to_lower(request.text)
    limit = min(request.limit, MAX_RESULTS)
    matches: list[KeyMatch] = []
    for entry in store.kv.ordered.view(request.prefix).rows():
        if may_read(entry.key) and (match := _find_match(entry, text)) is not None:
            if len(matches) >= limit:
                return KeyMatches(index=index, matches=matches, truncated=True)
            matches.append(match)
        yield
    return KeyMatches(index=index, matches=matches)


def _find_match(entry: DirEntry, text: str) -> KeyMatch | None:
    data = entry.value or b""
    value = data.decode(errors="replace")
    in_name = text in _to_lower(entry.key)
    start = _to_lower(value).find(text)
    if not in_name and start < 0:
        return None
    excerpt = value[max(0, start - _CONTEXT_CHARACTERS) : start + len(text) + _CONTEXT_CHARACTERS] if start >= 0 else ""
    return KeyMatch(key=entry.key, size=len(data), in_name=in_name, excerpt=excerpt)


def _to_lower(text: str) -> str:
    """Return the text in lower case, with the same length. Only this one letter would become two characters."""
    return text.replace("\N{LATIN CAPITAL LETTER I WITH DOT ABOVE}", "i").lower()


class StatusReader:
    def __init__(self, server: GroupContext) -> None:
        access = server.access
        self._reader = server.reader
        self._blocking_queries = server.blocking_queries
        self._identities = server.identities
        self._build_reply = server.build_reply
        self._call = server.dispatcher.call
        self._is_report_mode = access.report_only
        self._connects_by_default = access.connects_by_default
        self._key_access = Access.LIST if access.requires_key_list else Access.READ
        """Access that a token needs to learn the name of a key from a list without a prefix."""
        self._searches = LongReadLimit()
        self._caches: BoundedMap[tuple[type[RowCache], str | None], RowCache] = BoundedMap(_MAX_CACHES)
        """Caches by their type and the key of their authorizer."""
        self._changes_lock = asyncio.Lock()
        self._shared_changes: BoundedMap[tuple[object, ...], _SharedChanges] = BoundedMap(_MAX_SHARED_REPLIES, _MAX_SHARED_BYTES)
        """Latest replies by permissions and request. One change wakes all open pages, which need the same reply."""

    async def build_service_rows(self) -> None:
        """Fill the cache for tokens that see everything."""
        cache = self._find_cache(ServiceRowCache, None)
        async with cache.lock:
            await self._run(QueryOptions(), lambda store: cache.read(store, 0))

    async def drop_outdated_rows(self) -> None:
        """Keep dropping the rows of changed and deleted objects, until cancelled. The next read may not come for a long time."""
        while True:
            await asyncio.sleep(_DROP_SECONDS)
            for cache in list(self._caches.values()):
                async with cache.lock:
                    await self._reader.read_in_steps(cache.drop_outdated)

    async def list_services(self, request: schema.HealthRowsRequest) -> schema.HealthRows:
        return await self._list_rows(ServiceRowCache, request)

    async def list_nodes(self, request: schema.HealthRowsRequest) -> schema.HealthRows:
        return await self._list_rows(NodeRowCache, request)

    async def _list_rows(self, kind: type[RowCache], request: schema.HealthRowsRequest) -> schema.HealthRows:
        await self._wait_for_change(request, with_keys=False)
        cache = self._find_cache(kind, await self._find_authorizer(request))
        async with cache.lock:
            return await self._run(request, lambda store: cache.read(store, request.since))

    def _find_cache(self, kind: type[RowCache], authorizer: Authorizer | None) -> RowCache:
        if authorizer is not None and all(authorizer.allows_all(resource, Access.READ) for resource in (NODE, SERVICE)):
            authorizer = None
        key = (kind, authorizer.key if authorizer is not None else None)
        cache = self._caches.get(key)
        if cache is None:
            cache = kind(authorizer)
        self._caches.put(key, cache)
        return cache

    async def list_changes(self, request: schema.RecentChangesRequest) -> schema.RecentChanges:
        prefix = request.key_prefix
        includes_ranges = includes_keys(request) and not request.is_part
        ranged = await self._reader.read(lambda store: store.kv.find_excluded(prefix)) if includes_ranges else []
        if not ranged:
            return await self._list_own_changes(request)
        wait_ns = min(request.max_query_time or _RANGE_POLL_NS, _RANGE_POLL_NS)
        own = await self._list_own_changes(replace(request, max_query_time=wait_ns))
        authorizer = await self._find_authorizer(request)
        readable = [each for each in ranged if authorizer is None or authorizer.allows_part_of_tree(Access.READ, each)]
        parts = await asyncio.gather(*(self._list_ranged_changes(request, max(each, prefix, key=len)) for each in readable))
        # While keys return to the main group, it also replies for their prefix.
        own = replace(own, changes=[each for each in own.changes if not each.key.startswith(tuple(ranged))])
        return schema.merge_recent_changes(request, [own, *parts])

    async def _list_ranged_changes(self, request: schema.RecentChangesRequest, prefix: str) -> schema.RecentChanges:
        part = replace(request, is_part=True, kinds=[KEY], key_prefix=prefix, since=0, min_query_index=0)
        try:
            async with asyncio.timeout(_RANGE_REPLY_SECONDS):
                return await self._call(schema.INTERNAL_RECENT_CHANGES, part)
        except DiscoveryError, TimeoutError:
            return schema.RecentChanges(unavailable=[prefix])

    async def _list_own_changes(self, request: schema.RecentChangesRequest) -> schema.RecentChanges:
        await self._wait_for_change(request, with_keys=includes_keys(request))
        authorizer = await self._find_authorizer(request)
        index = await self._reader.read(lambda store: store.index)
        may_read = partial(_may_read, authorizer, self._key_access)
        filters = (request.since, request.limit, request.key_prefix, request.node, request.service, *request.kinds)
        key = (authorizer and authorizer.key, request.fold_below, request.is_part, *filters)
        read = list_changes if request.fold_below is None else fold_changes
        if request.fold_below is not None and (shared := self._shared_changes.get(key)) and shared.reply.index < index:
            await asyncio.sleep(shared.rests_until - runtime.monotonic())
        async with self._changes_lock:
            shared = self._shared_changes.pop(key)
            if shared is None or shared.reply.index < index:
                start = runtime.monotonic()
                reply = await self._run(request, lambda store: read(store, request, may_read))
                end = runtime.monotonic()
                rests_until = end + min(_REST_FACTOR * (end - start), _MAX_REST_SECONDS)
                shared = _SharedChanges(reply, rests_until, estimate_texts((key, reply)))
            self._shared_changes.put(key, shared, shared.size)
        changes = list(shared.reply.changes)
        restore = await self._reader.read(describe_restore)
        return self._build_reply(schema.RecentChanges, request, shared.reply.index, changes=changes, restore=restore)

    async def search_keys(self, request: schema.KeySearchRequest) -> schema.KeyMatches:
        async with self._searches.acquire():
            may_read = partial(_may_read, await self._find_authorizer(request), Access.READ, KEY)
            return await self._run(request, lambda store: search_keys(store, request, may_read))

    async def list_locks(self, request: QueryOptions) -> schema.HeldLocks:
        async with self._searches.acquire():
            may_read = partial(_may_read, await self._find_authorizer(request), self._key_access, KEY)
            return await self._run(request, lambda store: list_locks(store, may_read))

    async def read_write_access(self, request: QueryOptions) -> schema.WriteAccess:
        authorizer = (await self._identities.resolve(request.token)).authorizer
        connects = self._connects_by_default(authorizer, is_denied_by_servers=False)
        if not self._identities.enabled or self._is_report_mode:
            return schema.WriteAccess(can_write=True, connects_by_default=connects, hidden=[])
        hidden = [each for each in (SERVICE, NODE, KEY, SESSION, INTENTION) if not authorizer.allows_all(each, Access.READ)]
        return schema.WriteAccess(authorizer.allows_any(Access.WRITE), connects, authorizer.key, hidden)

    async def _wait_for_change(self, request: QueryOptions, *, with_keys: bool) -> None:
        # A higher index than the own one belongs to a different state, so the client must not wait for it.
        if request.min_query_index <= await self._reader.read(lambda store: store.index):
            await self._blocking_queries.run_request(request, lambda store: store.read_last_change(with_keys=with_keys))

    async def _find_authorizer(self, request: QueryOptions) -> Authorizer | None:
        """Return the permissions of the token, or None if ACLs are disabled. Raises `TokenUnknown`."""
        return (await self._identities.resolve(request.token)).authorizer if self._identities.enabled else None

    async def _run[ReplyT: QueryMeta](self, request: QueryOptions, read: Callable[[StateStore], Steps[ReplyT]]) -> ReplyT:
        scheduler = get_scheduler()
        if not scheduler.has_time():
            await scheduler.wait()
        reply = await self._reader.read_in_steps(read)
        return self._build_reply(partial(replace, reply), request, reply.index or 1)


def _may_read(authorizer: Authorizer | None, key_access: Access, resource: str, name: str) -> bool:
    return authorizer is None or authorizer.allows(resource, key_access if resource == KEY else Access.READ, name)
