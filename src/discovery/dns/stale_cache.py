"""Cache of the latest catalog replies, for use while the catalog cannot be read. Two options enable it.

- `serve_stale_for` limits the time since a reply was read. Source: RFC 8767, "Serving Stale Data to Improve DNS Resiliency".
- `use_cache` keeps each service and node up to date with a blocking query, so that an outage begins with current data however
  old the last lookup is. Prepared queries cannot block, so `cache_max_age` limits their age. Source: Consul's observed responses.

Only replies with an instance or a node are used, because an outdated "not found" would hide services that exist.

A new cluster (`cluster_tracker.py`) replies, but its catalog is incomplete. So it *inherits* the stored instances: each stays in
the answers until the new cluster knows something about it, the cluster is no longer new, or it is too old. For example:

1. The stored reply for `web` has instances on the nodes `a` and `b`. The servers lose their data.
2. The new cluster returns no instance. The answer has `a` and `b`.
3. `a` registers again. The answer has the new record of `a`, and the inherited record of `b`.
4. `a` deregisters, and the new cluster marks the node `b` as failed. The answer is empty.

Ignoring only empty replies would not work: step 3 would send all traffic to `a`, and step 4 would never take effect.
"""

import asyncio
import hashlib
import math
from collections.abc import Callable
from contextlib import suppress
from itertools import compress
from pathlib import Path
from typing import Final, Protocol, TypeGuard

import msgspec
from msgspec.structs import replace

from discovery.acl.authorizer import Authorizer
from discovery.acl.identity import Identity, is_refusal
from discovery.acl.instances import may_read_instance, reads_all_instances
from discovery.acl.permissions import NODE, Access
from discovery.base.bounded_map import BoundedMap
from discovery.base.errors import DiscoveryError, NotFound, is_no_path_error
from discovery.base.identifiers import fold
from discovery.model.records import CONSUL_SERVICE, CRITICAL, CheckServiceNode
from discovery.model.rpc import methods
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import (
    IndexedCheckServiceNodes,
    IndexedNodeServices,
    NodeSpecificRequest,
    PreparedQueryExecuteRequest,
    PreparedQueryExecuteResponse,
    QueryOptions,
    QuerySource,
    ServiceSpecificRequest,
    replace_options,
)
from discovery.model.selection.instances import Policy, split_by_health
from discovery.tasks import Pacing, cancel_task, follow, in_batches, runtime, start_task

from .answer_file import Answer, AnswerFile, Contents, Grant, StoredReply
from .cluster_tracker import SETTLE_SECONDS, ClusterTracker, UnknownToNewCluster
from .denials import can_read_instances, has_content
from .interfaces import Catalog, CatalogReply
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
_STORED_METHODS: Final = frozenset({methods.HEALTH_SERVICE_NODES, methods.CATALOG_NODE_SERVICES, methods.PREPARED_QUERY_EXECUTE})
_MAX_AGE_ERROR: Final = 0.01
"""Fraction of `serve_stale_for` by which the file may overstate an age. It saves writes while a reply does not change."""
_REVIEW_SECONDS: Final = 2.0
_REVIEWED_INSTANCES: Final = 8
"""Maximum number of a reply's inherited instances whose nodes are looked up in the new cluster per `_REVIEW_SECONDS`."""
_SYNC_SECONDS: Final = 0.5
"""Time for an agent to register its services after its node, and for this agent's subscriptions to receive them."""

_InstancesReply = IndexedCheckServiceNodes | PreparedQueryExecuteResponse


class LocalAgent(msgspec.Struct, frozen=True, kw_only=True):
    """What the DNS caches need from their agent. The defaults describe an agent without a data directory or services."""

    datacenter: str = ""
    data_dir: Path | None = None
    cluster: ClusterTracker = msgspec.field(default_factory=lambda: ClusterTracker(None, int))
    correct: Callable[[CheckServiceNode], CheckServiceNode | None] = lambda instance: instance
    """Function that updates an instance if it is on the agent's node. It returns None for one that was deregistered."""
    is_catching_up: Callable[[], bool] = lambda: False
    """Function that returns whether this is a server that forwards stale reads. Its watches then miss the leader's changes."""
    has_found_servers: Callable[[], bool] = lambda: True
    has_acls: bool
    denies_unchecked_tokens: bool


class NotCached(DiscoveryError):
    """The cache has no reply to this lookup that is recent enough."""


class StaleReply[Reply](msgspec.Struct, gc=False):
    """Implementation of `CatalogReply`, without a watch."""

    reply: Reply
    watch: None = None


class _Entry(msgspec.Struct):
    """Stored reply, the times at which it was last read and looked up, and the task that keeps it up to date."""

    reply: StoredReply
    read_at: float
    used_at: float
    task: asyncio.Task[None] | None = None
    cluster_hash: str = ""
    """Cluster that has last replied."""
    inherited: frozenset[tuple[str, str]] = frozenset()
    """Nodes and IDs of the instances that come from an earlier cluster. While there are any, `read_at` is their time."""
    review_at: float | None = None
    saved_at: float = -math.inf


class StaleCache:
    """Wrapper of `catalog` that stores its replies. During an outage, lookups read them through `cached_replies`."""

    def __init__(self, catalog: Catalog, clock: Callable[[], float], agent: LocalAgent) -> None:
        self._catalog = catalog
        self._agent = agent
        self._cluster = self._agent.cluster
        self._cluster.on_changed = self._save
        self._grant = Grant()
        self._file: AnswerFile | None = None
        self._options = DnsOptions()
        self._clock = clock
        self._entries: BoundedMap[bytes, _Entry] = BoundedMap(MAX_REPLIES)
        self.cached_replies = _CachedReplies(self._get)

    def configure(self, options: DnsOptions) -> None:
        """Apply new options. Drop the stored replies if neither `use_cache` nor `serve_stale_for` is set any longer."""
        self._options = options
        self._cluster.distrust_seconds = options.serve_stale_for or SETTLE_SECONDS
        if not options.survives_outages:
            self.clear()
        self._save()

    def clear(self) -> None:
        """Drop all replies, and cancel their blocking queries."""
        for entry in self._entries.values():
            cancel_task(entry.task)
        if self._entries and self._file is not None:
            self._file.save_now()
        self._entries.clear()

    # --- File --------------------------------------------------------------------------------------------------------

    async def load(self) -> bool:
        """Read the replies of the agent's previous run, and return whether there are any. Then keep the file up to date."""
        if self._agent.data_dir is None:
            return False
        self._file = AnswerFile(self._agent.data_dir, self._capture)
        contents = await self._file.load()
        if contents is None:
            return False
        now = self._clock()
        for answer in reversed(contents.answers):
            # The clock may have been set back. A small step must not discard the answers, and a large one must not renew them.
            age = abs(runtime.time() - answer.read_at)
            if age < self._options.serve_stale_for:
                entry = _Entry(answer.reply, now - age, now, cluster_hash=answer.cluster_hash, inherited=answer.inherited)
                self._entries.put(answer.key, entry)
        if self._entries:
            self._cluster.known = contents.cluster
            self._grant = contents.grant
        else:
            self._save()
        return bool(self._entries)

    async def close(self) -> None:
        file = self._file
        self._file = None
        try:
            if file is not None:
                await file.close()
        finally:
            self.clear()

    def _save(self) -> None:
        if self._file is not None:
            self._file.save_soon()

    def _capture(self) -> Contents:
        now = self._clock()
        offset = runtime.time() - now
        answers = [
            Answer(key, entry.reply, entry.read_at + offset, entry.cluster_hash, entry.inherited)
            for key, entry in reversed(self._entries.items())
            if now - entry.read_at < self._options.serve_stale_for
        ]
        return Contents(self._cluster.known, self._grant, answers)

    # --- Permissions -------------------------------------------------------------------------------------------------

    async def apply_permissions(self, identity: Identity | None) -> None:
        """Drop the replies that the DNS token may no longer read in full. None means that it was rejected."""
        if identity is not None and identity.sharing_key == self._grant.sharing_key:
            return
        is_foreign = await self._is_token_foreign()
        # Every cluster has an anonymous token, so its existence does not show that an operator has created it again.
        if is_foreign and (identity is None or (identity.is_anonymous and not can_read_instances(identity))):
            return
        if identity is None:
            self.clear()
            return
        grant = Grant(identity.sharing_key, identity.authorizer.key, self._cluster.current_hash)
        # A sharing key contains an index, which has no meaning in another cluster.
        is_other_cluster = self._cluster.is_new or grant.cluster_hash != self._grant.cluster_hash
        if not (is_other_cluster and (reads_all_instances(identity.authorizer) or grant.rules_key == self._grant.rules_key)):
            for key, entry in list(self._entries.items()):
                if not await self._is_readable(entry.reply, identity.authorizer):
                    self._drop(key)
        # The identity may still come from the previous cluster. Only a successful read shows that the new one has the token.
        self._set_grant(replace(grant, cluster_hash=self._grant.cluster_hash) if is_foreign else grant)

    async def _is_readable(self, reply: StoredReply, authorizer: Authorizer) -> bool:
        """Return whether this agent can tell that a token may read a stored reply. Other clusters have their own permissions."""
        if isinstance(reply, IndexedNodeServices):
            node = reply.node_services.node if reply.node_services else None
        else:
            node = reply.nodes[0].node if reply.nodes else None
        if node is None or node.datacenter != self._agent.datacenter or node.peer_name:
            return False
        if isinstance(reply, IndexedNodeServices):
            return authorizer.allows(NODE, Access.READ, node.node)
        return reads_all_instances(authorizer) or all(
            [all(may_read_instance(authorizer, each) for each in batch) async for batch in in_batches(reply.nodes or ())]
        )

    def _set_grant(self, grant: Grant) -> None:
        if grant != self._grant:
            self._grant = grant
            self._save()

    async def _is_token_foreign(self) -> bool:
        """Return whether the servers are a new cluster that has never accepted the DNS token, and so cannot have revoked it."""
        was_new = self._cluster.is_new
        # If no server replies, the last known cluster decides.
        with suppress(DiscoveryError):
            await self._cluster.check()
        return (was_new or self._cluster.is_new) and self._grant.cluster_hash != self._cluster.current_hash

    # --- Reads -------------------------------------------------------------------------------------------------------

    async def call_watched[QueryT: QueryOptions, Reply](
        self, method: Method[QueryT, Reply], request: QueryT
    ) -> CatalogReply[Reply]:
        """Call the catalog, and store its reply for use during an outage. Raise `DiscoveryError`.

        If the servers reject the token or report that the object does not exist, drop the stored reply.
        """
        if method not in _STORED_METHODS:
            return await self._catalog.call_watched(method, request)
        # mypy cannot infer that `Reply` is now a `StoredReply`. A `cast` would add a call to every lookup.
        stored_method: Method[QueryT, StoredReply] = method  # type: ignore[assignment]
        key = _key(method, request)
        result = await self._read(key, stored_method, request)
        if (entry := self._entries.get(key)) is not None:
            entry.used_at = self._clock()
            self._entries.touch(key)
            if self._options.use_cache and entry.task is None and method != methods.PREPARED_QUERY_EXECUTE:
                entry.task = start_task(self._follow(entry, stored_method, request))
            if entry.inherited and self._is_local(entry.reply, request) and await self._review(entry, request):
                result = await self._read(key, stored_method, request)
            if entry.inherited:
                result = StaleReply(await self._correct(request, entry.reply))
        return result  # type: ignore[return-value]

    async def _read[QueryT: QueryOptions](
        self, key: bytes, method: Method[QueryT, StoredReply], request: QueryT
    ) -> CatalogReply[StoredReply]:
        # A restore may happen between the reply and the check of the cluster.
        was_new = self._cluster.is_new
        try:
            result = await self._catalog.call_watched(method, request)
        except DiscoveryError as error:
            if is_refusal(error):
                if not await self._is_token_foreign():
                    self._drop(key)
            elif isinstance(error, NotFound) or is_no_path_error(error):
                await self._cluster.check()
                if (was_new or self._cluster.is_new) and not self._is_confirmed(key):
                    raise UnknownToNewCluster from error
                if isinstance(error, NotFound):
                    self._drop(key)
            raise
        if isinstance(result.reply, IndexedCheckServiceNodes) and not result.reply.is_confirmed:
            # Its cluster is unknown. If it is the new one, the reply lacks the inherited instances.
            if self._cluster.is_new:
                raise UnknownToNewCluster
            return result
        try:
            await self._cluster.check()
        except DiscoveryError:
            if not has_content(result.reply):
                raise
            # The reply may be the incomplete one of a new cluster, so it must not replace the stored instances.
            if self._entries.get(key) is not None and not self._cluster.is_new:
                return result
        if was_new and not self._cluster.is_new:
            return await self._read(key, method, request)
        if self._grant.cluster_hash != self._cluster.current_hash and (request.token or has_content(result.reply)):
            self._set_grant(replace(self._grant, cluster_hash=self._cluster.current_hash))
        self._store(key, method, request, result.reply)
        return result

    def _drop(self, key: bytes) -> None:
        if (entry := self._entries.pop(key)) is not None:
            cancel_task(entry.task)
            if self._file is not None:
                self._file.save_now()

    def _store[QueryT: QueryOptions](
        self, key: bytes, method: Method[QueryT, StoredReply], request: QueryT, reply: StoredReply
    ) -> None:
        """Store a reply, with the instances that it inherits. Raise `UnknownToNewCluster` if it may be falsely empty."""
        now = self._clock()
        entry = self._entries.get(key)
        inherited = []
        if self._cluster.is_new and request.datacenter == self._agent.datacenter:
            if entry is not None and now - entry.read_at <= self._find_max_age(method):
                inherited = self._list_inherited(entry, reply)
            if not (inherited or has_content(reply) or self._is_confirmed(key)):
                raise UnknownToNewCluster
        if entry is None:
            if not (has_content(reply) and (self._options.survives_outages or self._cluster.is_new)):
                return
            entry = _Entry(reply, now, now)
            for evicted in self._entries.put(key, entry):
                cancel_task(evicted.task)
        version = _compute_version(entry)
        entry.cluster_hash = self._cluster.current_hash
        entry.inherited = frozenset(map(_identify, inherited))
        if inherited and not isinstance(reply, IndexedNodeServices):
            entry.reply = replace(reply, nodes=[*(reply.nodes or ()), *inherited])
        else:
            entry.reply = reply
            entry.read_at = now
        if version != _compute_version(entry) or entry.read_at - entry.saved_at > self._options.serve_stale_for * _MAX_AGE_ERROR:
            entry.saved_at = now
            self._save()

    async def _follow[QueryT: QueryOptions](self, entry: _Entry, method: Method[QueryT, StoredReply], request: QueryT) -> None:
        """Keep a reply up to date while it is in use and the servers accept the token."""
        key = _key(method, request)

        async def read(index: int) -> int | None:
            if not self._options.use_cache or self._clock() - entry.used_at > KEEP_SECONDS:
                return None
            # After an error the index is 0, but the read must not count as a lookup, which has a short time limit.
            result = await self._read(key, method, replace_options(request, allow_stale=True, min_query_index=index or 1))
            return result.reply.index

        # The lookups report these errors.
        with suppress(DiscoveryError):
            await follow(read, _PACING, lambda *_: None, index=entry.reply.index, is_fatal=is_refusal)
        entry.task = None

    async def _get[QueryT: QueryOptions, Reply](self, method: Method[QueryT, Reply], request: QueryT) -> Reply:
        entry = self._entries.get(_key(method, request))
        now = self._clock()
        if entry is None or not has_content(entry.reply) or now - entry.read_at > self._find_max_age(method):
            raise NotCached(f"no recent reply to {method} is cached")
        entry.used_at = now
        # The key contains the method, which determines the type of the reply.
        return await self._correct(request, entry.reply)  # type: ignore[return-value]

    def _is_local(self, reply: StoredReply, request: QueryOptions) -> TypeGuard[_InstancesReply]:
        """Return whether a reply has instances of this cluster. Nodes of other clusters can have the same names."""
        source = reply if isinstance(reply, PreparedQueryExecuteResponse) else request
        if not isinstance(source, PreparedQueryExecuteResponse | ServiceSpecificRequest):
            return False
        return source.datacenter == self._agent.datacenter and not source.peer_name

    async def _correct(self, request: QueryOptions, reply: StoredReply) -> StoredReply:
        """Return a stored reply with the current state of this agent's own instances."""
        if not self._is_local(reply, request):
            return reply
        tag = fold(request.service_tag) if isinstance(request, ServiceSpecificRequest) else ""
        # The resolver expects that the servers have removed the unhealthy instances of a prepared query.
        needs_filter = isinstance(reply, PreparedQueryExecuteResponse) and not reply.is_panic
        instances: list[CheckServiceNode] = []
        async for batch in in_batches(reply.nodes or ()):
            found = [
                each for each in map(self._agent.correct, batch) if each and (not tag or tag in map(fold, each.service.tags))
            ]
            instances += split_by_health(found, Policy())[0] if needs_filter else found
        return replace(reply, nodes=instances)

    def _find_max_age[QueryT: QueryOptions, Reply](self, method: Method[QueryT, Reply]) -> float:
        options = self._options
        if not options.use_cache:
            return options.serve_stale_for
        limit = options.cache_max_age if method == methods.PREPARED_QUERY_EXECUTE else 0.0
        return max(options.serve_stale_for, limit or KEEP_SECONDS)

    # --- New cluster -------------------------------------------------------------------------------------------------

    def _is_confirmed(self, key: bytes) -> bool:
        """Return whether the current cluster has known everything in the stored reply, so that its empty reply counts."""
        entry = self._entries.get(key)
        return entry is not None and entry.cluster_hash == self._cluster.current_hash and not entry.inherited

    def _list_inherited(self, entry: _Entry, reply: StoredReply) -> list[CheckServiceNode]:
        if isinstance(reply, IndexedNodeServices) or isinstance(entry.reply, IndexedNodeServices):
            return []
        stored = {_identify(each): each for each in entry.reply.nodes or () if each.service.service != CONSUL_SERVICE}
        candidates = entry.inherited if entry.cluster_hash == self._cluster.current_hash else frozenset(stored)
        missing = candidates.difference(map(_identify, reply.nodes or ()))
        return [instance for name, instance in stored.items() if name in missing]

    async def _review(self, entry: _Entry, request: QueryOptions) -> bool:
        """Stop inheriting instances that the new cluster omits for a good reason. Return whether there were any."""
        interval = self._cluster.scale(_REVIEW_SECONDS)
        if entry.review_at is None:
            # All agents notice the new cluster at the same time.
            entry.review_at = self._clock() + runtime.current().rng.uniform(0, interval - _REVIEW_SECONDS)
        if self._clock() < entry.review_at:
            return False
        entry.review_at = self._clock() + interval
        sample = runtime.current().rng.sample(sorted(entry.inherited), min(len(entry.inherited), _REVIEWED_INSTANCES))
        results = await asyncio.gather(*(self._is_superseded(node, service_id, request) for node, service_id in sample))
        if not any(results):
            return False
        await asyncio.sleep(_SYNC_SECONDS)
        entry.inherited -= set(compress(sample, results))
        self._save()
        return True

    async def _is_superseded(self, node: str, service_id: str, request: QueryOptions) -> bool:
        """Return whether the new cluster has the instance (with other tags, say), or knows that it is down or deregistered."""
        question = NodeSpecificRequest(node=node, datacenter=request.datacenter, token=request.token, allow_stale=True)
        result = await self._catalog.call_watched(methods.INTERNAL_NODE_INFO, question)
        if not result.reply.dump:
            return False
        info = result.reply.dump[0]
        is_registered = any(fold(service.id) == service_id for service in info.services or ())
        is_down = any(check.status == CRITICAL and not check.service_id for check in info.checks or ())
        # Only the node's agent sets tagged addresses. With ACLs, it may have its own token back, but not the service's token.
        has_synced = bool(info.tagged_addresses) and not self._agent.has_acls
        return is_registered or is_down or has_synced


class _Get(Protocol):
    async def __call__[QueryT: QueryOptions, Reply](self, method: Method[QueryT, Reply], request: QueryT) -> Reply: ...


class _CachedReplies:
    def __init__(self, get: _Get) -> None:
        self._get = get

    async def call_watched[QueryT: QueryOptions, Reply](
        self, method: Method[QueryT, Reply], request: QueryT
    ) -> CatalogReply[Reply]:
        """Return a stored reply. Raises `NotCached`."""
        return StaleReply(await self._get(method, request))


def _key[QueryT: QueryOptions, Reply](method: Method[QueryT, Reply], request: QueryT) -> bytes:
    """Return the cache key of a request.

    It ignores the consistency mode, and the client's address, which only affects the order.
    """
    if isinstance(request, PreparedQueryExecuteRequest):
        request = replace(request, source=QuerySource())
    return hashlib.sha256(lookup_key(method, replace_options(request, allow_stale=True, max_stale_duration=0))).digest()


def _identify(instance: CheckServiceNode) -> tuple[str, str]:
    return fold(instance.node.node), fold(instance.service.id)


def _compute_version(entry: _Entry) -> object:
    """Return a value that changes if the entry must be saved again. Prepared queries have no useful index or stable order."""
    if isinstance(entry.reply, PreparedQueryExecuteResponse):
        return {(each.node.address, each.service.address, each.service.port) for each in entry.reply.nodes or ()}
    return entry.reply.index, entry.cluster_hash
