"""Reads with `?cached`. As in Consul, there are two kinds of caching.

- Background refresh: the record is kept current, and requests of all consistency modes share it.
- Simple: a reply is cached until it is older than the `Cache-Control` header of a request allows. With ACLs, one from another
  datacenter or of a prepared query is read again after `REMOTE_WAIT_NS`.
"""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from discovery.acl.identity import Identity, is_refusal
from discovery.acl.instances import is_filtered_for
from discovery.acl.resolver import Identities
from discovery.base.errors import DiscoveryError, NotFound
from discovery.model.blocking_waits import ask_leader_at_once, get_wait_seconds, reduce_wait
from discovery.model.rpc.delegate import Delegate
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import PreparedQueryExecuteResponse, QueryOptions
from discovery.model.selection.narrowing import is_narrowed, narrow_reply
from discovery.tasks import interrupted_by, runtime

from .condition import ACTIONS, Action
from .record import Holder, Key, Record, has_content, is_same, name_read, remove_options
from .records import REMOTE_WAIT_NS, Records

MAX_AGE_SECONDS: Final = 3 * 86400.0
"""Maximum age of a reply that is not refreshed: three days, as in Consul."""
UNUSED_SECONDS: Final = 3600.0
"""Time without requests after which a reply is no longer refreshed."""
_CATCH_UP_SECONDS: Final = 2.0
_MAX_NARROWED: Final = 64


class CachedReply(msgspec.Struct, frozen=True):
    """Reply, and its age in seconds. `age` is None after a cache miss, when the reply was just read from a server."""

    reply: Any
    age: int | None

    def headers(self) -> bytes:
        """Return the headers `X-Cache` and `Age`."""
        return b"X-Cache: MISS\r\n" if self.age is None else b"X-Cache: HIT\r\nAge: %d\r\n" % self.age


class ReadCache:
    def __init__(self, delegate: Delegate, identities: Identities, records: Records) -> None:
        self.delegate = delegate
        self._identities = identities
        self._records = records

    def close(self) -> None:
        self._records.stop_all(Holder.CACHED)

    async def get_refreshed(self, method: Method[Any, Any], request: QueryOptions) -> CachedReply:
        """Return the reply with background refresh. A blocking query waits until the record has a newer index."""
        whole = self._records.find_whole(method, request)
        query = remove_options(whole or request)
        former = None
        while True:
            started = runtime.monotonic()
            identity = await self._identities.resolve(request.token)
            key = self._records.find_key(method, query, identity)
            record = self._find(key)
            is_hit = record is not None and record.task is not None and Holder.CACHED in record.holders
            is_fresh = not is_hit and await self._fetch(key, method, query)
            rest = replace(request, allow_stale=True, max_stale_duration=0, use_cache=False)
            if self._find(key) is None:
                return CachedReply(await self.delegate.call(method, rest), None)
            record = self._records.follow(key, Holder.CACHED, UNUSED_SECONDS, self.delegate, method, query)
            first = former or record.reply
            # A rebuilt cluster can have other data at the same index, and so can Consul after a change of permissions.
            if former is not None and former.index == record.reply.index and not is_same(former, record.reply):
                return await self._answer(record, request, identity, is_fresh=True, is_service=whole is not None)
            if not 0 < request.min_query_index >= record.reply.index:
                return await self._answer(record, request, identity, is_fresh=is_fresh, is_service=whole is not None)
            on_change = partial(self._identities.on_change, request.token)
            is_behind = False
            async with interrupted_by(on_change):
                is_behind = await _wait_for_index(record, request, _CATCH_UP_SECONDS)
            if is_behind and await self._has_same_permissions(request.token, identity):
                # Only a server can tell whether the higher index is from before a restore.
                has_changed = record.reply.index != first.index
                rest = ask_leader_at_once(rest) if has_changed else reduce_wait(rest, runtime.monotonic() - started)
                try:
                    return CachedReply(await self.delegate.call(method, rest), None)
                except DiscoveryError as error:
                    if is_refusal(error):
                        raise
                # The cache has to outlast an outage of the servers.
                async with interrupted_by(on_change):
                    await _wait_for_index(record, reduce_wait(request, runtime.monotonic() - started), None)
            if Holder.CACHED in record.holders and await self._has_same_permissions(request.token, identity):
                return await self._answer(record, request, identity, is_fresh=True, is_service=whole is not None)
            request = reduce_wait(request, runtime.monotonic() - started)
            former = first

    async def _has_same_permissions(self, token: str, identity: Identity) -> bool:
        return (await self._identities.resolve(token)).sharing_key == identity.sharing_key

    def _find(self, key: Key) -> Record | None:
        """Return the record for `key`, if it has a reply for the permissions of that key."""
        record = self._records.get(key)
        if record is None or record.reply is None or record.is_stripped:
            return None
        if not self._records.is_permitted(record):
            self._records.stop(record)
            return None
        return record

    async def _fetch(self, key: Key, method: Method[Any, Any], query: QueryOptions) -> bool:
        """Read a reply into its record, and return True. Return False if that fails, but the record can answer."""
        was_new = self._records.cluster.is_new
        try:
            reply = await self.delegate.call(method, query)
            await self._records.store(self._records.hold(key, Holder.CACHED), query, reply, was_new=was_new)
        except DiscoveryError as error:
            record = self._find(key)
            if is_refusal(error) or record is None or not has_content(record.merge()):
                raise
            if runtime.monotonic() - record.read_at > MAX_AGE_SECONDS:
                raise
            record.failing_since = record.read_at
            return False
        return True

    async def _answer(self, record: Record, request: Any, identity: Identity, *, is_fresh: bool, is_service: bool) -> CachedReply:
        reply = record.reply
        if is_service:
            is_outage = ACTIONS[record.find_condition()].cached is Action.LAST_KNOWN or record.inherited
            reply = await self._records.read_last_known(record, request) if is_outage else self._narrow(record, request)
            reply = replace(reply, results_filtered_by_acls=is_filtered_for(identity, request, reply.results_filtered_by_acls))
        age = 0 if record.failing_since is None else int(runtime.monotonic() - record.failing_since)
        level = "stale" if request.allow_stale else "leader"
        return CachedReply(replace(reply, consistency_level=level), None if is_fresh else age)

    def _narrow(self, record: Record, request: Any) -> Any:
        if not is_narrowed(request):
            return record.reply
        read = name_read("", request, self._records.datacenter)
        narrowed = record.narrowed.get(read) or narrow_reply(record.reply, request)
        if len(record.narrowed) < _MAX_NARROWED:
            record.narrowed[read] = narrowed
        return replace(record.reply, nodes=narrowed.nodes, panic=narrowed.panic)

    async def get_simple(self, method: Method[Any, Any], request: Any) -> CachedReply:
        """Return the reply with simple caching: from the cache if it is not older than `request` allows."""
        query = replace(remove_options(request), allow_stale=request.allow_stale, max_stale_duration=request.max_stale_duration)
        key = self._records.find_key(method, query, await self._identities.resolve(request.token))
        # Nothing refreshes the reply, so a stale one must not answer a read that needs the leader.
        key = key._replace(read=key.read + b"%d %d" % (request.allow_stale, request.max_stale_duration))
        record = self._find(key)
        age = runtime.monotonic() - record.read_at if record else 0.0
        is_allowed = not request.must_revalidate and age <= (request.max_age / 1e9 or MAX_AGE_SECONDS)
        if record and is_allowed and not (age > REMOTE_WAIT_NS / 1e9 and self._is_filtered_elsewhere(query, record)):
            return CachedReply(record.reply, int(age))
        try:
            reply = await self.delegate.call(method, query)
        except DiscoveryError as error:
            if record and (is_refusal(error) or isinstance(error, NotFound)):
                self._records.stop(record)
            elif record and (is_allowed or age <= request.stale_if_error / 1e9):
                return CachedReply(record.reply, int(age))
            raise
        self._records.put(self._records.hold(key, Holder.CACHED), query, reply)
        return CachedReply(reply, None)

    def _is_filtered_elsewhere(self, request: QueryOptions, record: Record) -> bool:
        """Return whether a reply depends on the permissions in another datacenter, or on those of a prepared query's token."""
        is_prepared_query = isinstance(record.reply, PreparedQueryExecuteResponse)
        return self._identities.enabled and (is_prepared_query or request.datacenter not in ("", self._records.datacenter))


async def _wait_for_index(record: Record, request: QueryOptions, catch_up_seconds: float | None) -> bool:
    """Wait until the record's index exceeds that of the request, or the record changes otherwise, or the wait time is over.

    Return True, and stop waiting early, if the record has not even reached the request's index after `catch_up_seconds`.
    """
    previous_index = record.reply.index
    inherited = len(record.inherited)

    async def wait_until_above(index: int) -> None:
        while Holder.CACHED in record.holders and index >= record.reply.index >= previous_index:
            if len(record.inherited) != inherited:
                return
            await record.changed.wait()

    with suppress(TimeoutError):
        async with asyncio.timeout(get_wait_seconds(request)):
            try:
                async with asyncio.timeout(catch_up_seconds):
                    await wait_until_above(request.min_query_index - 1)
            except TimeoutError:
                return True
            await wait_until_above(request.min_query_index)
    return False
