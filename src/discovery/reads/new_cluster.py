"""Protection against the incomplete replies of a new cluster (`cluster_tracker.py`).

A read is *lost* if the previous cluster has answered it with contents, and the new cluster has not. It then fails instead of
returning an empty result. All other reads get their usual results, including empty ones. So do reads of locks, and of
keys that were deleted through this agent.

For DNS and `?cached`, a record also *inherits* its instances. Each stays in the answers until the new cluster knows something
about it, or is no longer new:

1. The record of `web` has instances on the nodes `a` and `b`. The servers lose their data.
2. The new cluster returns no instance. The answer has `a` and `b`.
3. `a` registers again. The answer has the new instance on `a`, and the inherited one on `b`.
4. `a` deregisters, and the new cluster marks the node `b` as failed. The answer is empty.

Ignoring only empty replies would not work: step 3 would send all traffic to `a`, and step 4 would never take effect.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from itertools import compress
from typing import Final

from msgspec.structs import replace

from discovery.base.bounded_map import BoundedMap
from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import fold
from discovery.model.records import CONSUL_SERVICE, CRITICAL, DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import Catalog
from discovery.model.rpc.requests import KVSRequest, NodeSpecificRequest, QueryMeta, QueryOptions, ServiceSpecificRequest
from discovery.model.selection.exclusive import STANDBY, find_holder
from discovery.model.selection.narrowing import is_narrowed, widen
from discovery.model.semaphores import SEMAPHORE_FLAGS
from discovery.tasks import runtime

from .cluster_tracker import ClusterTracker
from .record import InstancesReply, Record, has_content, name_instance, name_read

CONTENTS: Final[dict[str, str]] = {
    methods.HEALTH_SERVICE_NODES: "nodes",
    methods.HEALTH_SERVICE_CHECKS: "health_checks",
    methods.CATALOG_SERVICE_NODES: "service_nodes",
    methods.KVS_GET: "entries",
    methods.KVS_LIST: "entries",
    methods.KVS_LIST_KEYS: "keys",
}
"""Methods whose reads can be lost, and the field of the reply that has the contents."""
_MAX_READS: Final = 4096
"""Maximum number of remembered reads for each method."""
_MAX_LOCK_ENTRIES: Final = 16
"""Number of a list's entries that are searched for a lock. The directory of a lock has little else."""
_REVIEW_SECONDS: Final = 2.0
_REVIEWED_INSTANCES: Final = 8
"""Maximum number of a record's inherited instances whose nodes are looked up in the new cluster per `_REVIEW_SECONDS`."""
_SYNC_SECONDS: Final = 0.5
"""Time for an agent to register its services after its node, and for this agent's subscriptions to receive them."""


class UnknownToNewCluster(DiscoveryError):
    def __init__(self) -> None:
        super().__init__('the servers are a new cluster that does not know this name; run "discovery doctor"')


class LostReads:
    """For each read whose last reply had contents, the hash of the cluster that has sent it, and the time.

    `is_inherited` returns whether a read was lost before this agent has started.
    """

    def __init__(self, cluster: ClusterTracker, datacenter: str, is_inherited: Callable[[str, QueryOptions], bool]) -> None:
        self._cluster = cluster
        self._datacenter = datacenter
        self._is_inherited = is_inherited
        self._sources: dict[str, BoundedMap[int, tuple[str, int]]] = {method: BoundedMap(_MAX_READS) for method in CONTENTS}
        self._deletions: BoundedMap[tuple[str, bool], int] = BoundedMap(_MAX_READS)
        """Time of each deletion through this agent, by its key and whether it was recursive. Time counts the deletions."""
        self._time = 0

    def note_write(self, request: KVSRequest) -> None:
        """Record a successful write, because what the agent has deleted is not lost."""
        if request.op.startswith("delete") and request.datacenter in ("", self._datacenter):
            self._time += 1
            self._deletions.put((request.dir_ent.key, request.op == "delete-tree"), self._time)

    def _is_deleted(self, method: str, request: QueryOptions, since: int) -> bool:
        name = getattr(request, "key", getattr(request, "prefix", None))
        return name is not None and any(
            time > since and (name.startswith(key) if is_tree else name == key and method == methods.KVS_GET)
            for (key, is_tree), time in self._deletions.items()
        )

    async def check(self, method: str, request: QueryOptions, reply: QueryMeta) -> None:
        """Raise `DiscoveryError` if the reply to a method of `CONTENTS` is empty because the servers may have lost the data."""
        if request.datacenter not in ("", self._datacenter):
            return
        sources = self._sources[method]
        reads = [request]
        if isinstance(request, ServiceSpecificRequest) and (is_narrowed(request) or request.filter):
            reads.append(widen(request))
        # Without the token, the error would reveal a name to callers that may not read it.
        keys = [hash((request.token, name_read(method, each, self._datacenter))) for each in reads]
        contents = getattr(reply, CONTENTS[method])
        if contents and CONTENTS[method] == "entries" and any(map(_is_lock, contents[:_MAX_LOCK_ENTRIES])):
            sources.pop(keys[0])
        elif contents:
            with suppress(DiscoveryError):
                await self._cluster.check()
            # A view that is not confirmed may be from the previous cluster.
            for key in keys if getattr(reply, "is_confirmed", True) else ():
                sources.put(key, (self._cluster.current_hash, self._time))
        elif reply.results_filtered_by_acls:
            return
        elif source := sources.get(keys[0]) or sources.get(keys[-1]):
            cluster_hash, time = source
            # A restore may happen between the reply and the check.
            was_new = self._cluster.is_new
            await self._cluster.check()
            is_replaced = (was_new or self._cluster.is_new) and cluster_hash != self._cluster.current_hash
            if is_replaced and not self._is_deleted(method, request, time):
                raise UnknownToNewCluster
            sources.pop(keys[0])
        elif self._is_inherited(method, request):
            raise UnknownToNewCluster


def _is_lock(entry: DirEntry) -> bool:
    """Return whether a key belongs to a lock or a semaphore. Their clients must see that it is missing, and then create it."""
    return bool(entry.lock_index) or entry.flags == SEMAPHORE_FLAGS


def inherit(record: Record, reply: object, cluster_hash: str) -> bool:
    """Update what a record inherits, given a new cluster's reply. Return False if that reply is empty and proves nothing."""
    earlier = record.inherited
    if record.cluster_hash not in ("", cluster_hash) and isinstance(record.reply, InstancesReply):
        instances = record.narrow(record.merge()).nodes or ()
        earlier = {name_instance(each): each for each in instances if each.service.service != CONSUL_SERVICE}
    known = set(map(name_instance, reply.nodes or ())) if earlier and isinstance(reply, InstancesReply) else set()
    inherited = {name: each for name, each in earlier.items() if name not in known}
    if inherited and isinstance(reply, InstancesReply) and find_holder(reply.nodes or ()):
        inherited = {name: replace(each, exclusive=STANDBY) for name, each in inherited.items()}
    if not (inherited or record.cluster_hash == cluster_hash or has_content(record.narrow(reply))):
        return False
    record.inherited_at = record.read_at
    record.inherited = inherited
    record.cluster_hash = cluster_hash
    return True


async def review(record: Record, request: QueryOptions, catalog: Catalog, cluster: ClusterTracker, *, has_acls: bool) -> bool:
    """Stop inheriting instances that the new cluster omits for a good reason. Return whether there were any."""

    async def is_superseded(node: str, service_id: str) -> bool:
        """Return whether the new cluster has the instance (with other tags, say), or knows that it is down or deregistered."""
        question = NodeSpecificRequest(node=node, datacenter=request.datacenter, token=request.token, allow_stale=True)
        for info in (await catalog.call_watched(methods.INTERNAL_NODE_INFO, question)).reply.dump or ():
            is_registered = any(fold(service.id) == service_id for service in info.services or ())
            is_down = any(check.status == CRITICAL and not check.service_id for check in info.checks or ())
            # Only the node's agent sets tagged addresses. With ACLs, it may have its own token back, but not the service's.
            return is_registered or is_down or (bool(info.tagged_addresses) and not has_acls)
        return False

    interval = cluster.scale(_REVIEW_SECONDS)
    if record.review_at is None:
        # All agents notice the new cluster at the same time.
        record.review_at = runtime.monotonic() + runtime.current().rng.uniform(0, interval - _REVIEW_SECONDS)
    if runtime.monotonic() < record.review_at:
        return False
    record.review_at = runtime.monotonic() + interval
    sample = runtime.current().rng.sample(sorted(record.inherited), min(len(record.inherited), _REVIEWED_INSTANCES))
    superseded = set(compress(sample, await asyncio.gather(*(is_superseded(*each) for each in sample))))
    if superseded:
        await asyncio.sleep(_SYNC_SECONDS)
        record.inherited = {name: each for name, each in record.inherited.items() if name not in superseded}
        record.notify()
    return bool(superseded)
