"""Catalog reads for DNS.

A DNS response can be cached only while a watch reports changes. Replies from other servers have none, so the record of a repeated
stale lookup is refreshed with a blocking query, and serves as its watch.
"""

import math
from collections.abc import Callable, Coroutine
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from discovery.acl.identity import is_refusal
from discovery.base.bounded_map import BoundedMap
from discovery.base.errors import DiscoveryError, NotFound, is_no_path_error
from discovery.model.mesh.virtual_ips import INTERNAL_VIRTUAL_IP
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import Catalog, CatalogReply, Watch
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import IndexedCheckServiceNodes, QueryOptions, QuerySource
from discovery.tasks import runtime

from .dns_token import DnsToken
from .last_known import KEEP_SECONDS, LastKnown
from .new_cluster import UnknownToNewCluster
from .record import DNS_PERMISSIONS, Holder, Key, Record, has_content, name_read
from .records import Records

REPEAT_SECONDS: Final = 1.0
"""Maximum time between two equal lookups for them to count as repeated."""
IDLE_SECONDS: Final = 10.0
"""Time without lookups after which the refresh of a repeated one ends."""
_MAX_REPEATED: Final = 512
_KEPT_METHODS: Final = frozenset({methods.HEALTH_SERVICE_NODES, methods.CATALOG_NODE_SERVICES, methods.PREPARED_QUERY_EXECUTE})
_BLOCKING_METHODS: Final = frozenset({methods.HEALTH_SERVICE_NODES, methods.CATALOG_NODE_SERVICES, INTERNAL_VIRTUAL_IP})


class KeptReply(msgspec.Struct, gc=False):
    """Reply from a record. Without a watch, it is a last known answer."""

    reply: Any
    watch: Watch | None = None


class _LastKnownCatalog(msgspec.Struct):
    call_watched: Callable[[Any, Any], Coroutine[Any, Any, KeptReply]]


class DnsReads:
    """`Catalog` that reads from `catalog` with the DNS token."""

    def __init__(self, catalog: Catalog, records: Records, *, down_policy: str) -> None:
        self._catalog = catalog
        self._records = records
        self.on_permissions: Callable[[], None] = lambda: None
        """Function that is called when the token or its permissions have changed."""
        self._recent: BoundedMap[bytes, tuple[float, int]] = BoundedMap(4 * _MAX_REPEATED)
        self.token = DnsToken(records.identities, lambda identity: self.kept.judge(identity), self._end_refreshes, down_policy)
        self.kept = LastKnown(records, self.token)
        self.last_known: Catalog = _LastKnownCatalog(self._read_last_known)

    async def close(self) -> None:
        self.token.close()
        self._end_refreshes()
        await self.kept.close()

    def _end_refreshes(self) -> None:
        self._records.stop_all(Holder.REPEATED, Holder.DNS)
        self.on_permissions()

    def _identify(self, method: str, request: Any) -> tuple[Key, Any]:
        """Return the key of a read, and its request without the client's address, which only affects the order."""
        if method == methods.PREPARED_QUERY_EXECUTE:
            # DNS always asks for all splits. The keys in the answer files of earlier releases do not have that field.
            request = replace(request, source=QuerySource(), all_splits=False)
        permissions = DNS_PERMISSIONS if self._records.identities.enabled else request.token
        return Key(name_read(method, request, self._records.datacenter), permissions), request

    async def call_watched[QueryT: QueryOptions, Reply](
        self, method: Method[QueryT, Reply], request: QueryT
    ) -> CatalogReply[Reply]:
        """Execute a read, and keep its record for an outage. Raises `DiscoveryError`."""
        while True:
            if request.token != self.token.secret:
                request = replace(request, token=self.token.secret)
            try:
                result = await self._call(method, request)
            except DiscoveryError as error:
                if not (is_refusal(error) and self.token.is_replaced(request.token)):
                    raise
            else:
                if not (self.token.is_replaced(request.token) and _may_be_hidden(request, result.reply)):
                    return result
            await self.token.abandon(request.token)

    async def _call(self, method: Method[Any, Any], request: QueryOptions) -> CatalogReply[Any]:
        may_repeat = request.allow_stale and (method in _BLOCKING_METHODS or bool(getattr(request, "node_suffix", None)))
        if not (may_repeat or method in _KEPT_METHODS):
            return await self._catalog.call_watched(method, request)
        records = self._records
        key, query = self._identify(method, request)
        record = records.get(key)
        if may_repeat and record is not None and Holder.REPEATED in record.holders and not records.cluster.is_new:
            record.holders[Holder.REPEATED] = runtime.monotonic() + IDLE_SECONDS
            if method in _KEPT_METHODS:
                self._keep(key, method, query, record.reply)
            return KeptReply(record.narrow(record.reply), record.changed)
        if method in _KEPT_METHODS:
            result = await self._read(key, method, request, query)
        else:
            result = await self._catalog.call_watched(method, request)
        if may_repeat and result.watch is None and type(result) is not KeptReply and self._is_repeated(key.read, result.reply):
            record = records.follow(key, Holder.REPEATED, IDLE_SECONDS, self._catalog, method, request)
            if record.reply is None:
                records.put(record, request, result.reply)
            return KeptReply(result.reply, record.changed)
        return result

    def _is_repeated(self, read: bytes, reply: object) -> bool:
        now = runtime.monotonic()
        previous, count = self._recent.get(read, (-math.inf, 0))
        count = count + 1 if now - previous < REPEAT_SECONDS else 1
        self._recent.put(read, (now, count))
        # A resolver that tries many names asks for the A and the AAAA records of each.
        is_unknown = isinstance(reply, IndexedCheckServiceNodes) and not reply.nodes
        return count > 1 + is_unknown and self._records.counts[Holder.REPEATED] < _MAX_REPEATED

    def _keep(self, key: Key, method: Method[Any, Any], query: QueryOptions, reply: object) -> Record | None:
        record = self.kept.keep(key, method, query, has_content=has_content(reply))
        if record is not None and self.kept.retention.use_cache and method in _BLOCKING_METHODS:
            self._records.follow(key, Holder.DNS, KEEP_SECONDS, self._catalog, method, query)
        return record

    async def _read(self, key: Key, method: Method[Any, Any], request: QueryOptions, query: QueryOptions) -> CatalogReply[Any]:
        records = self._records
        cluster = records.cluster
        # A restore may happen between the reply and the check of the cluster.
        was_new = cluster.is_new
        record = self.kept.find(key.read, method, query)
        known_index = record.version.data_index if record else 0
        try:
            result = await self._catalog.call_watched(method, request)
        except DiscoveryError as error:
            if is_refusal(error):
                if not (self.token.is_replaced(request.token) or await self.kept.is_token_foreign()):
                    self.kept.drop(key.read)
            elif isinstance(error, NotFound) or is_no_path_error(error):
                await cluster.check()
                if (was_new or cluster.is_new) and not self._is_confirmed(record):
                    raise UnknownToNewCluster from error
                if isinstance(error, NotFound):
                    self.kept.drop(key.read)
            raise
        reply = result.reply
        if getattr(reply, "is_confirmed", True):
            try:
                await cluster.check()
            except DiscoveryError:
                if not has_content(reply):
                    raise
                # The reply may be the incomplete one of a new cluster, so it must not replace the stored instances.
                if record is not None and not cluster.is_new:
                    return result
            if was_new and not cluster.is_new:
                return await self._read(key, method, request, query)
            if request.token or has_content(reply):
                self.kept.note_accepted_token()
            if record := self._keep(key, method, query, reply):
                # A view notices restores itself, and may lag behind a forwarded reply.
                records.epoch += reply.index < known_index and reply.known_leader and reply.backend != b"streaming"
                records.put(record, query, reply)
        elif cluster.is_new:
            # The reply's cluster is unknown. If it is the new one, the reply lacks the inherited instances.
            raise UnknownToNewCluster
        if record and (record.inherited or record.version.data_index > reply.index) and self.kept.is_recent(record, method):
            if record.inherited and await records.review(record, request, self._catalog):
                return await self._read(key, method, request, query)
            return KeptReply(await records.read_last_known(record, request))
        if cluster.is_new and request.datacenter == records.datacenter and not (has_content(reply) or self._is_confirmed(record)):
            raise UnknownToNewCluster
        return result

    def _is_confirmed(self, record: Record | None) -> bool:
        """Return whether the current cluster has known everything in a record, so that its empty reply counts."""
        return record is not None and record.cluster_hash == self._records.cluster.current_hash and not record.inherited

    async def _read_last_known(self, method: str, request: QueryOptions) -> KeptReply:
        """Return the last known answer. Raise `DiscoveryError` if there is none."""
        key, query = self._identify(method, replace(request, token=self.token.secret))
        record = self.kept.find(key.read, method, query)
        # An outdated "not found" would hide services that exist.
        if record is None or not (self.kept.is_recent(record, method) and has_content(record.narrow(record.merge()))):
            raise DiscoveryError(f"no recent reply to {method} is cached")
        return KeptReply(await self._records.read_last_known(record, request))


def _may_be_hidden(request: QueryOptions, reply: object) -> bool:
    """Return whether the token's permissions may be why a reply is empty. Servers do not tell that to the anonymous token."""
    return not has_content(reply) and (getattr(reply, "results_filtered_by_acls", False) or not request.token)
