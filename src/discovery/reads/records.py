"""An agent's records, and the one loop that refreshes them.

Every reply enters through `put`, whether it comes from a subscription, the loop or a forwarded read. So a record never returns to
older data between restores, and DNS and `?cached` find the same instances in it.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, Final

from msgspec.structs import replace

from discovery.acl.identity import ANONYMOUS_SECRET, Identity, is_refusal
from discovery.acl.instances import reads_all_instances
from discovery.acl.permissions import SERVICE, Access
from discovery.acl.resolver import Identities
from discovery.acl.sharing import is_decided_locally
from discovery.base.bounded_map import BoundedMap
from discovery.base.errors import DiscoveryError, RequestFailed
from discovery.base.identifiers import fold
from discovery.model.blocking_waits import MAX_JITTER_FACTOR, RECOVERY_WAIT_NS
from discovery.model.records import CheckServiceNode
from discovery.model.rpc.delegate import Catalog
from discovery.model.rpc.methods import HEALTH_SERVICE_NODES, Method
from discovery.model.rpc.requests import (
    IndexedCheckServiceNodes,
    PreparedQueryExecuteResponse,
    QueryMeta,
    QueryOptions,
    ServiceSpecificRequest,
    replace_options,
)
from discovery.model.selection.narrowing import is_narrowed, narrow_reply, widen
from discovery.model.selection.prepared_queries import select_again
from discovery.syntax.duration import Nanoseconds
from discovery.tasks import Pacing, cancel_task, follow, in_batches, keep_running, runtime, start_task
from discovery.telemetry import fields

from .cluster_tracker import ClusterTracker
from .new_cluster import inherit, review
from .record import DNS_PERMISSIONS, Holder, Key, Record, Version, has_content, is_same, name_instance, name_read, remove_options

_log = logging.getLogger(__name__)

MAX_CACHED: Final = 1024
REMOTE_WAIT_NS: Final = 30 * 10**9
"""Wait time of a refresh from another datacenter, which does not end the query for every change of permissions."""
_WAIT_NS: Final = 600 * 10**9
_SHORT_WAIT_NS: Final = 2 * 10**9
"""Wait time while DNS responses are cached because of the refresh, so that a silent server is noticed soon."""
MAX_SILENCE_SECONDS: Final = _SHORT_WAIT_NS / 1e9 * MAX_JITTER_FACTOR + 1
_PACING: Final = Pacing(max_retry_seconds=5.0, keeps_index=True)
_DNS_PACING: Final = Pacing(max_retry_seconds=30.0, first_retry_seconds=2.0, keeps_index=True)
"""Pauses if no caller waits for the refresh. They are long, because during an outage every record retries separately."""


class Records:
    """Records of one agent in `datacenter`."""

    def __init__(self, identities: Identities, datacenter: str, cluster: ClusterTracker | None = None) -> None:
        self.identities = identities
        self.datacenter = datacenter
        self.cluster = cluster or ClusterTracker(None, int)
        self._records: dict[Key, Record] = {}
        self._cached: BoundedMap[Key, Record] = BoundedMap(MAX_CACHED)
        self.get = self._records.get
        self.epoch = 0
        """Incremented by whatever notices a restore."""
        self.counts = dict.fromkeys(Holder, 0)
        self.correct: Callable[[CheckServiceNode], CheckServiceNode | None] = lambda instance: instance
        """Function that updates an instance if it is on the agent's node. It returns None for one that was deregistered."""
        self.kept: Mapping[bytes, Mapping[bytes, Record]] = {}
        """DNS's records, by the read of their whole service and by their own."""
        self.may_keep: Callable[[str, bool], Awaitable[bool]] | None = None
        """See `LastKnown._may_take`."""
        self.on_stored: Callable[[Record], None] = lambda _: None

    def find_key(self, method: Method[Any, Any], request: QueryOptions, identity: Identity) -> Key:
        read = name_read(method, request, self.datacenter)
        if not self.identities.enabled:
            return Key(read, request.token)
        is_shared = is_decided_locally(method, request, self.datacenter)
        return Key(read, identity.sharing_key if is_shared else f"{identity.sharing_key} {request.token}")

    def find_whole(self, method: str, request: QueryOptions) -> ServiceSpecificRequest | None:
        """Return the read of the whole service whose record can answer `request`, or None if there is none."""
        if method != HEALTH_SERVICE_NODES or not isinstance(request, ServiceSpecificRequest):
            return None
        is_special = request.ingress or request.with_times or request.service_address or request.merge_central_config
        return None if is_special or request.peer_name or request.datacenter not in ("", self.datacenter) else widen(request)

    def is_permitted(self, record: Record) -> bool:
        """Return whether the record's token still has the permissions of its key."""
        if not self.identities.enabled or record.key.permissions == DNS_PERMISSIONS:
            return True
        with suppress(DiscoveryError):
            sharing_key = self.identities.find(record.token).sharing_key
            return record.key.permissions in (sharing_key, f"{sharing_key} {record.token}")
        return False

    # --- Holders -----------------------------------------------------------------------------------------------------

    def hold(self, key: Key, holder: Holder) -> Record:
        """Return the record for `key`, which may have no reply yet, and keep it until `release`."""
        record = self._records.get(key) or self._records.setdefault(key, Record(key))
        if holder not in record.holders:
            record.holders[holder] = -math.inf
            self.counts[holder] += 1
        for evicted in self._cached.put(key, record) if holder is Holder.CACHED else ():
            self.release(evicted, holder)
        return record

    def release(self, record: Record, *holders: Holder) -> None:
        for holder in holders:
            if record.holders.pop(holder, None) is not None:
                self.counts[holder] -= 1
                if holder is Holder.CACHED:
                    self._cached.pop(record.key)
                if not record.holders:
                    del self._records[record.key]
                record.notify()
        if record.task is not None and max(record.holders.values(), default=-math.inf) == -math.inf:
            cancel_task(record.task)
            record.task = None

    def stop_all(self, *holders: Holder) -> None:
        """End the refreshes that these holders need."""
        for record in list(self._records.values()) if any(map(self.counts.get, holders)) else ():
            record.holders.update((each, -math.inf) for each in holders if each in record.holders)
            self.release(record, *(each for each in holders if each is not Holder.DNS))

    def stop(self, record: Record) -> None:
        """End the refresh, and with it the holders that depend on one."""
        record.holders.update(dict.fromkeys(record.holders, -math.inf))
        self.release(record, Holder.CACHED, Holder.REPEATED)

    # --- Replies -----------------------------------------------------------------------------------------------------

    def put(self, record: Record, request: QueryOptions, reply: Any) -> None:
        """Store a reply, unless the record is newer. The caller must have checked the cluster."""
        now = runtime.monotonic()
        version = Version(self.epoch, 0, now, now)
        # The index of a prepared query says nothing about its result.
        if isinstance(reply, QueryMeta) and not isinstance(reply, PreparedQueryExecuteResponse):
            current_at = now - reply.last_contact / 1e9 if reply.known_leader else -math.inf
            version = Version(self.epoch, reply.data_index or reply.index, now, current_at)
        if version.lags(record.version) and record.cluster_hash == self.cluster.current_hash:
            return
        inherited = record.inherited
        if self.cluster.is_new and self._may_inherit(record, request):
            if not inherit(record, reply, self.cluster.current_hash) and record.reply is not None:
                return
        else:
            record.inherited = {}
            record.cluster_hash = self.cluster.current_hash
        if record.task is None:
            record.token = request.token
        elif request.token != record.token and version[:2] == record.version[:2] and not record.is_stripped:
            # A difference would mean that this token has new permissions, which the agent does not know yet.
            reply = record.reply or reply
        if inherited.keys() != record.inherited.keys() or not is_same(reply, record.reply):
            record.notify()
        record.reply = reply
        record.version = version
        record.is_stripped &= bool(record.inherited)
        record.is_withheld = False
        record.failing_since = None
        self.on_stored(record)

    def _may_inherit(self, record: Record, request: QueryOptions) -> bool:
        if Holder.DNS in record.holders:
            return request.datacenter in ("", self.datacenter)
        whole = self.find_whole(HEALTH_SERVICE_NODES, request)
        return whole is not None and name_read(HEALTH_SERVICE_NODES, whole, self.datacenter) == record.key.read

    async def store(self, record: Record, request: QueryOptions, reply: Any, *, was_new: bool) -> None:
        """Check the cluster, and `put` a reply. `was_new` is `cluster.is_new` from before the read. Raises `DiscoveryError`."""
        if record.inherited or has_content(record.reply):
            await self.cluster.check()
            if was_new and not self.cluster.is_new:
                # The reply may be from before the restore.
                return
        elif has_content(reply):
            with suppress(DiscoveryError):
                await self.cluster.check()
        self.put(record, request, reply)

    async def publish(
        self,
        key: Key,
        request: ServiceSpecificRequest,
        reply: IndexedCheckServiceNodes,
        *,
        is_withheld: bool = False,
        is_public: bool = False,
    ) -> None:
        """Store all instances of a service in the records that exist for it, unless the reply is doubtful.

        `is_public` means that the servers have no ACLs, so that every token gets this reply.
        """
        # Replies to the anonymous token never say that they are filtered.
        is_complete = not reply.results_filtered_by_acls and request.token not in ("", ANONYMOUS_SECRET)
        with suppress(DiscoveryError):
            is_complete = is_complete or (not request.token and reads_all_instances(self.identities.find("").authorizer))
        is_lower_case = request.service_name == fold(request.service_name)
        service = key.read if is_lower_case else self._name_service(request)
        # A rule that allows one spelling does not allow the others, so their empty replies prove nothing.
        is_kept = service in self.kept and (is_lower_case or reply.nodes or not self.identities.enabled)
        if is_kept and not is_public:
            is_kept = self.may_keep is not None and await self.may_keep(key.permissions, is_complete)
        kept = self.kept.get(service, {}).values() if is_kept else ()
        records = dict.fromkeys(filter(None, (self._records.get(key), *kept)))
        was_new = self.cluster.is_new
        with suppress(DiscoveryError):
            for record in records:
                record.is_withheld = is_withheld
                if not is_withheld:
                    await self.store(record, request, reply, was_new=was_new)

    def _name_service(self, whole: ServiceSpecificRequest) -> bytes:
        """Return the key of a service in `kept`. DNS reads names in lower case."""
        return name_read(HEALTH_SERVICE_NODES, replace(whole, service_name=fold(whole.service_name)), self.datacenter)

    def is_lost(self, method: str, request: QueryOptions) -> bool:
        """Return whether DNS has instances of a service that the caller may read, and that only an earlier cluster has known."""
        whole = self.find_whole(method, request) if self.cluster.is_new else None
        if whole is None:
            return False
        with suppress(DiscoveryError):
            return self.identities.find(request.token).authorizer.allows(SERVICE, Access.READ, whole.service_name) and any(
                has_content(each.merge()) and not (each.cluster_hash == self.cluster.current_hash and has_content(each.reply))
                for each in self.kept.get(self._name_service(whole), {}).values()
            )
        return False

    async def observe(self, request: ServiceSpecificRequest, reply: IndexedCheckServiceNodes) -> None:
        """Publish the reply to a forwarded read, if it has a whole service."""
        whole = self.find_whole(HEALTH_SERVICE_NODES, request) if self._records else None
        if whole is None or is_narrowed(request) or request.filter:
            return
        key = Key(name_read(HEALTH_SERVICE_NODES, whole, self.datacenter), "unknown")
        with suppress(DiscoveryError):
            identity = self.identities.find(request.token)
            # Otherwise the server has applied permissions that this agent does not know yet.
            if not reply.data_index or reply.index <= identity.changed_index:
                key = Key(key.read, identity.sharing_key if self.identities.enabled else request.token)
        # Callers empty long lists (`release_in_steps`).
        nodes = sorted(reply.nodes, key=name_instance) if request.source.node else reply.nodes.copy()
        await self.publish(key, whole, replace(reply, nodes=nodes))

    async def review(self, record: Record, request: QueryOptions, catalog: Catalog) -> bool:
        """Stop inheriting instances that the new cluster omits for a good reason. Return whether there were any."""
        has_acls = self.identities.enabled
        if self._is_local(record.reply, request) and await review(record, request, catalog, self.cluster, has_acls=has_acls):
            self.on_stored(record)
            return True
        return False

    def _is_local(self, reply: object, request: QueryOptions) -> bool:
        """Return whether a reply has instances of this cluster. Nodes of other clusters can have the same names."""
        source = reply if isinstance(reply, PreparedQueryExecuteResponse) else request
        is_instances = isinstance(source, PreparedQueryExecuteResponse | ServiceSpecificRequest)
        return is_instances and source.datacenter in ("", self.datacenter) and not getattr(source, "peer_name", "")

    async def read_last_known(self, record: Record, request: Any) -> Any:
        """Return the reply to `request` with the inherited instances, and with the current state of this agent's own."""
        reply = record.merge()
        if not self._is_local(reply, request):
            return reply
        corrected = [self.correct(each) async for batch in in_batches(reply.nodes or ()) for each in batch]
        if isinstance(reply, PreparedQueryExecuteResponse):
            return replace(reply, nodes=select_again(reply, corrected))
        return narrow_reply(replace(reply, nodes=[each for each in corrected if each]), request)

    # --- Refresh -----------------------------------------------------------------------------------------------------

    def follow(
        self, key: Key, holder: Holder, seconds: float, catalog: Catalog, method: Method[Any, Any], request: QueryOptions
    ) -> Record:
        """Hold a record, and refresh it with a blocking query for the next `seconds`."""
        record = self.hold(key, holder)
        now = runtime.monotonic()
        # A running query waits too long for a new holder, or has paused.
        if record.task is None or record.holders[holder] < now:
            cancel_task(record.task)
            record.token = request.token
            pacing = _DNS_PACING if holder is Holder.DNS and Holder.CACHED not in record.holders else _PACING
            record.task = start_task(keep_running(self._refresh, record, catalog, method, remove_options(request), pacing))
        record.holders[holder] = now + seconds
        return record

    async def _refresh(
        self, record: Record, catalog: Catalog, method: Method[Any, Any], request: QueryOptions, pacing: Pacing
    ) -> None:
        is_local = is_decided_locally(method, request, self.datacenter)
        is_shared = is_local and self.identities.enabled and record.key.permissions != DNS_PERMISSIONS
        has_failed = record.failing_since is not None
        usual_wait_ns = _WAIT_NS if is_local else REMOTE_WAIT_NS

        async def read(index: int) -> int | None:
            nonlocal has_failed
            started = runtime.monotonic()
            expired = (each for each in (Holder.CACHED, Holder.REPEATED) if record.holders.get(each, math.inf) <= started)
            self.release(record, *expired)
            if max(record.holders.values(), default=started) <= started:
                return None
            if record.inherited:
                await self.review(record, request, catalog)
            is_repeated = Holder.REPEATED in record.holders
            wait_ns = RECOVERY_WAIT_NS if has_failed else usual_wait_ns
            wait_ns = _SHORT_WAIT_NS if is_repeated or record.inherited else wait_ns
            was_new = self.cluster.is_new
            try:
                async with asyncio.timeout(MAX_SILENCE_SECONDS if is_repeated else None):
                    query = replace_options(request, min_query_index=index, max_query_time=Nanoseconds(wait_ns))
                    result = await catalog.call_watched(method, query)
            except TimeoutError:
                raise RequestFailed(f"no server responded within {MAX_SILENCE_SECONDS:.1f} s") from None
            reply = result.reply
            if not self.is_permitted(record):
                return None
            if reply.index < index:
                if has_failed and not reply.known_leader:
                    # That server may only lag.
                    return index
                self.epoch += 1
            # A server also replies when the permissions change, and this agent may learn of that only afterwards.
            if is_shared and reply.data_index and reply.index > max(index, self.identities.find(record.token).changed_index):
                return index
            is_unchanged = record.reply is not None and reply.index == record.reply.index
            # A server of Consul keeps the index then. A rebuilt cluster can also have other data at the same index.
            if is_shared and is_unchanged and not is_same(reply, record.reply) and not self.cluster.is_new:
                return None
            await self.store(record, request, reply, was_new=was_new)
            has_failed = False
            is_early = reply.index <= index and runtime.monotonic() < started + _SHORT_WAIT_NS / 2e9
            # DNS then needs no refresh, because it gets a watch, or cannot rely on one, because the server does not block.
            if (result.watch is not None and is_local) or is_early:
                self.release(record, Holder.REPEATED)
            return int(reply.index)

        def on_error(error: DiscoveryError, seconds: float) -> None:
            nonlocal has_failed
            has_failed = True
            record.failing_since = record.failing_since or runtime.monotonic()
            # The next lookup calls the server again, and gets the error.
            self.release(record, Holder.REPEATED)
            if Holder.CACHED in record.holders:
                values = fields(method=method, retry_seconds=seconds, error=error)
                _log.info("background refresh failed, will retry", extra=values)

        with suppress(DiscoveryError):
            await follow(read, pacing, on_error, index=max(1, record.reply.index if record.reply else 0), is_fatal=is_refusal)
        if record.task is asyncio.current_task():
            record.task = None
            self.stop(record)
