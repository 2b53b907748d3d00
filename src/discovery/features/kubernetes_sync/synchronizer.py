"""Synchronization of Kubernetes' Services into the catalog.

All their instances are registered on one catalog node that exists only for this purpose and has no agent. Its name is
`kubernetes_sync.node_name`, by default `k8s-sync`. In this module, "the node" always means this catalog node.

Several agents may synchronize the same Kubernetes cluster at once, without a lock or a leader. Each has its own copy of
Kubernetes' objects, and that copy may be outdated. An agent with an old copy must not undo the work of an agent with a newer
copy.

Terms:

- The *mirror* is this agent's copy of Kubernetes' objects. A watch updates it, and a *refresh* lists all objects again.
- The *wanted* instances are the instances that the catalog should have according to the mirror.
- The *stored* instances are the instances on the node, as this agent last read or wrote them.

The agent repeatedly compares the wanted with the stored instances, and writes the differences. Two rules protect newer data.
First, each write is a check-and-set, so it fails if another writer has changed the instance since this agent read it. Second, if
a read of the catalog shows a change by another writer, this agent refreshes its mirror before it writes to the instances of that
Service. The mirror is then newer than the other writer's change.

An example with the agents A and B:

1. A pod of the Service `web` is deleted. A's watch reports that, but B's watch hangs.
2. A removes the pod's instance from the catalog.
3. B reads the catalog, as it does every `READ_SECONDS`. It finds that another writer has removed an instance that is still wanted
   according to B's mirror.
4. B does not register the instance again, but refreshes its mirror first. If Kubernetes is unreachable, B waits.
5. The refreshed mirror no longer has the pod, so B has nothing to write.

Check-and-set alone would not be enough. After step 3, B knows the catalog's latest state, so its write would succeed and send
callers to a pod that no longer exists.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from discovery.base.error_kinds import ErrorKind
from discovery.base.error_texts import find_kind
from discovery.base.errors import DiscoveryError, RequestFailed
from discovery.base.identifiers import fold
from discovery.config.options import KubernetesSync
from discovery.model.agentless import KUBERNETES_SOURCE
from discovery.model.records import EXTERNAL_SOURCE, Node, NodeService
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.delegate import Delegate
from discovery.tasks import Pauses, in_batches, runtime
from discovery.telemetry import Metrics, fields

from . import FAILING_SECONDS, INSTANCES, PROBLEMS, WRITES
from .mirror import Mirror, Outage, wait_for
from .objects import Key
from .registrations import Admission, Claim, Wanted, admit, build_wanted, find_defeats, find_owner, record_defeats

_log = logging.getLogger(__package__)

READ_SECONDS: Final = 30.0
"""Time between two reads of the catalog. A blocking query would return all instances after each of our own writes."""
_PAUSE_SECONDS: Final = 0.05
"""Pause after each update of the catalog, so that several changes accumulate and are written together."""
_UNREADY_SECONDS: Final = 10.0
"""Time for which the synchronization must fail before the agent's pod reports that it is not ready.

A leader election takes less time, so it does not affect readiness.
"""
_MAX_OPERATIONS: Final = 127
_MAX_BYTES: Final = 256 * 1024
_CLUSTER_META: Final = "external-k8s-cluster"
_CLUSTER_SERVICE: Final = Key("default", "kubernetes")
"""Service whose UID identifies the Kubernetes cluster. The mirror has it anyway, so no further permission is needed."""


class _Write(NamedTuple):
    owner: Key
    verb: str
    instance: NodeService
    """Instance to write or delete. Its `modify_index` is the index that the check-and-set expects in the catalog."""


class _Conflict(Exception):
    """Another writer has changed the node or its instances."""


class Synchronizer:
    """Loop that keeps the node's instances equal to the wanted ones. `read_token` may raise `DiscoveryError`."""

    def __init__(
        self,
        mirror: Mirror,
        delegate: Delegate,
        settings: KubernetesSync,
        datacenter: str,
        read_token: Callable[[], Awaitable[str]],
        metrics: Metrics,
    ) -> None:
        self._mirror = mirror
        self._delegate = delegate
        self._settings = settings
        self._read_token = read_token
        self._options: dict[str, Any] = {"datacenter": datacenter}
        self._outage = Outage(
            "cannot update the services of Kubernetes in the catalog, will retry", "updating the services of Kubernetes again"
        )
        self._wanted: dict[Key, Wanted] = {}
        self._admission = Admission({}, set(), {}, set(), set())
        self._lost: set[Claim] = set()
        """Requests of Services for a catalog name that were rejected because the name was in use (see `registrations.admit`).

        Only the last plan of each `_reconcile` call counts. Its earlier plans may be based on an outdated list of the names in
        use.
        """
        self._node: Node | None = None
        self._own_marks: set[str | int] = set()
        """Values by which we recognize the node as ours: the UIDs that our cluster has had, and the node's create indexes."""
        self._stored: dict[Key, dict[str, NodeService]] = {}
        """Our instances in the catalog, by Service and ID."""
        self._other_ids: dict[str, str] = {}
        """Service names of the instances on our node that no synchronizer has registered, by ID. Both are in lower case."""
        self._foreign: set[str] | None = None
        self._pending: set[Key] = set()
        """Services whose instances may differ from the stored ones."""
        self._changed_by_others: set[Key] = set()
        """Services whose stored instances may be newer than the mirror."""
        self._errors: dict[Key, str] = {}
        """Error for each Service whose write was rejected. The write is repeated after the next read of the catalog."""
        self._problems: dict[Key, list[str]] = {}
        self._is_started = False
        self._writes = metrics.counter(WRITES)
        metrics.gauge(INSTANCES).read = lambda: float(self._count_instances())
        metrics.gauge(PROBLEMS).read = lambda: float(len(self._problems))
        metrics.gauge(FAILING_SECONDS).read = self._measure_failure

    def _measure_failure(self) -> float:
        return max(self._mirror.outage.seconds, self._outage.seconds)

    def explain_unready(self) -> str:
        """Return why the catalog may be out of date, or an empty text."""
        if not self._is_started:
            return "the services of Kubernetes are not synchronized yet"
        return "the synchronization of Kubernetes' services fails" if self._measure_failure() >= _UNREADY_SECONDS else ""

    def _count_instances(self) -> int:
        return sum(map(len, self._stored.values()))

    async def run(self) -> None:
        read_at = 0.0
        while True:
            try:
                if must_read := runtime.monotonic() >= read_at:
                    await self._read_catalog()
                    read_at = runtime.monotonic() + READ_SECONDS
                await self._reconcile(was_read=must_read)
            except _Conflict:
                read_at = 0.0
                await asyncio.sleep(4 * _PAUSE_SECONDS)
            except DiscoveryError as error:
                # The write may have been applied.
                read_at = 0.0
                await self._outage.report_and_pause(error)
            else:
                self._outage.end()
                await asyncio.sleep(_PAUSE_SECONDS)
                await wait_for(self._mirror.has_changed, read_at - runtime.monotonic())

    async def _read_catalog(self) -> None:
        self._options["token"] = await self._read_token()
        request = r.NodeSpecificRequest(node=self._settings.node_name, require_consistent=True, **self._options)
        found = (await self._delegate.call(methods.CATALOG_NODE_SERVICE_LIST, request)).node_services
        stored: dict[Key, dict[str, NodeService]] = {}
        other_ids = {}
        async for batch in in_batches(found.services or ()):
            for instance in batch:
                if owner := find_owner(instance):
                    stored.setdefault(owner, {})[instance.id] = instance
                else:
                    other_ids[fold(instance.id)] = fold(instance.service)
        changed = {key for key in stored.keys() | self._stored.keys() if stored.get(key, {}) != self._stored.get(key, {})}
        self._node = found.node
        self._stored = stored
        self._other_ids = other_ids
        self._changed_by_others |= changed
        self._pending |= changed | self._errors.keys()

    async def _read_names(self) -> None:
        """Read the service names that instances from other sources use, and store them in `_foreign`.

        `_foreign` becomes None if ACLs hide some of the names.
        """
        reply = await self._delegate.call(methods.INTERNAL_SERVICE_SUMMARIES, r.QueryOptions(**self._options))
        own = fold(self._settings.node_name)
        foreign = {
            fold(summary.name)
            async for batch in in_batches(reply.services)
            for summary in batch
            if any(fold(node) != own for node in summary.nodes or ())
        }
        self._foreign = None if reply.results_filtered_by_acls else foreign.union(self._other_ids.values())

    async def _reconcile(self, *, was_read: bool) -> None:
        """Bring the catalog up to date. Raises `DiscoveryError` and `_Conflict`."""
        if not self._mirror.services:
            await self._refresh_mirror()
        node = self._require_own_node()
        if self._node and node != self._node:
            # The next start must recognize the node, even if no instance changes until then.
            await self._write([])
        if was_read:
            await self._read_names()
        writes = await self._plan()
        if self._admission.lost and not self._node:
            # The names may be those of our previous node. The Helm chart removes it before it permits this write.
            await self._write([])
            await self._read_names()
            writes = await self._plan()
        if any(write.owner in self._changed_by_others for write in writes):
            # This lasts as long as the API server is away.
            await self._refresh_mirror()
            await self._read_names()
            writes = await self._plan()
        elif not was_read and (
            self._admission.lost - self._lost
            or any(write.verb == "cas" and not self._is_registered(write.owner) for write in writes)
        ):
            await self._read_names()
            writes = await self._plan()
        self._lost = self._admission.lost
        for key in self._pending:
            self._errors.pop(key, None)
        for owner, _, instance in writes:
            if instance.id in self._other_ids:
                self._errors[owner] = f"the ID {instance.id} was registered by something else. Deregister that instance"
        for batch in _split(write for write in writes if write.instance.id not in self._other_ids):
            await self._write(batch)
        self._pending.clear()
        self._changed_by_others.clear()
        node = self._require_own_node()
        if (meta := record_defeats(node.meta or {}, self._admission.defeated)) != node.meta:
            await self._write([], meta)
        self._report()

    async def _refresh_mirror(self) -> None:
        await self._mirror.refresh()
        self._changed_by_others.clear()

    def _require_own_node(self) -> Node:
        """Return the node as it should be, with the index 0 if it is new. Raises `RequestFailed` if it is not ours."""
        name = self._settings.node_name
        identity = self._mirror.services.get(_CLUSTER_SERVICE)
        if identity is None:
            raise RequestFailed(f"the Service {_CLUSTER_SERVICE}, which identifies the Kubernetes cluster, does not exist")
        meta = {EXTERNAL_SOURCE: KUBERNETES_SOURCE, _CLUSTER_META: identity.metadata.uid}
        node = self._node or Node(node=name, address="127.0.0.1", meta=meta)
        # The UID changes after `kubectl delete services --all`, and a registration by hand can erase the node's metadata.
        self._own_marks.add(identity.metadata.uid)
        mark = (node.meta or {}).get(_CLUSTER_META, None if node.id else node.create_index)
        if mark not in self._own_marks:
            raise RequestFailed(
                f"the node {name} was not registered for this Kubernetes cluster. Set another kubernetes_sync.node_name, "
                "or deregister the node if it is no longer in use"
            )
        self._own_marks.add(node.create_index)
        return replace(node, meta=(node.meta or {}) | meta)

    def _is_registered(self, key: Key) -> bool:
        name = fold(self._wanted[key].name)
        return any(fold(instance.service) == name for instance in self._stored.get(key, {}).values())

    async def _plan(self) -> list[_Write]:
        """Return the writes for the pending Services. Removals come first, because a dead instance does more harm."""
        mirror = self._mirror
        pauses = Pauses()
        for key in mirror.take_changes():
            self._pending.add(key)
            if service := mirror.services.get(key):
                self._wanted[key] = build_wanted(service, mirror.slices.get(key, {}).values(), mirror.nodes, self._settings)
            else:
                self._wanted.pop(key, None)
            await pauses.pause_if_due()
        registered = set(filter(self._is_registered, self._wanted))
        before = self._admission
        defeated = find_defeats(self._node.meta or {}, self._wanted) if self._node else set()
        shared = self._settings.shared_names
        self._admission = admit(self._wanted, registered, before.holders, self._foreign, shared, self._lost, defeated)
        self._pending |= before.refused ^ self._admission.refused
        writes = []
        for key in sorted(self._pending):
            wanted = {} if key in self._admission.refused else self._wanted.get(key, Wanted()).instances
            stored = self._stored.get(key, {})
            writes += [_Write(key, "delete-cas", instance) for name, instance in stored.items() if name not in wanted]
            for name, instance in wanted.items():
                old = stored.get(name)
                new = replace(instance, create_index=old.create_index, modify_index=old.modify_index) if old else instance
                if new != old:
                    writes.append(_Write(key, "cas", new))
            await pauses.pause_if_due()
        return sorted(writes, key=lambda write: write.verb == "cas")

    async def _write(self, writes: list[_Write], meta: dict[str, str] | None = None) -> None:
        """Apply the writes in one transaction. If the servers reject some of them, record the errors and retry without those.

        `meta` replaces the metadata of the node.
        """
        while True:
            node = self._require_own_node()
            # The first operation creates the node, or makes sure that it is still ours.
            ops = [r.TxnOp(node=r.TxnNodeOp("cas", replace(node, meta=meta or node.meta)))]
            ops += [r.TxnOp(service=r.TxnServiceOp(write.verb, node.node, write.instance)) for write in writes]
            try:
                reply = await self._delegate.call(methods.TXN_APPLY, r.TxnRequest(ops=ops, **self._options))
                errors = {error.op_index: error.what for error in reply.errors or ()}
            except DiscoveryError as failure:
                # Servers that are short of memory still accept the removals.
                errors = {number: failure.text for number, write in enumerate(writes, 1) if write.verb == "cas"}
                if failure.kind is not ErrorKind.LOW_MEMORY or not errors:
                    raise
            if not errors:
                self._record(writes, reply.results or [])
                return
            if any(find_kind(text) is ErrorKind.INDEX_STALE for text in errors.values()):
                raise _Conflict
            if 0 in errors:
                raise RequestFailed(f"{errors[0]}. The token needs write access to the node {node.node}")
            self._errors |= {
                writes[number - 1].owner: f"the servers rejected a change: {text}" for number, text in errors.items()
            }
            writes = [write for number, write in enumerate(writes, 1) if number not in errors]
            if not writes:
                return

    def _record(self, writes: list[_Write], results: list[r.TxnResult]) -> None:
        written = {result.service.id: result.service for result in results if result.service}
        self._node = next((result.node for result in results if result.node), self._node)
        if self._node:
            self._own_marks.add(self._node.create_index)
        for owner, verb, instance in writes:
            if verb == "cas" and instance.id in written:
                self._stored.setdefault(owner, {})[instance.id] = written[instance.id]
            else:
                self._stored.get(owner, {}).pop(instance.id, None)
        self._writes.inc(len(writes))

    def _report(self) -> None:
        """Log the problems that are new."""
        problems = {key: list(wanted.problems) for key, wanted in self._wanted.items() if wanted.problems}
        for key, text in (*self._admission.problems.items(), *self._errors.items()):
            problems.setdefault(key, []).append(text)
        for key, texts in problems.items():
            if new := [text for text in texts if text not in self._problems.get(key, ())]:
                more = f" (and {len(new) - 5} more)" if len(new) > 5 else ""
                _log.warning("problem with a Service of Kubernetes", extra=fields(service=key, problem="; ".join(new[:5]) + more))
        self._problems = problems
        if not self._is_started:
            self._is_started = True
            _log.info("services of Kubernetes synchronized", extra=fields(instances=self._count_instances()))


def _split(writes: Iterable[_Write]) -> Iterator[list[_Write]]:
    """Yield transactions that are small enough not to delay other writes."""
    batch: list[_Write] = []
    size = 0
    for write in writes:
        batch.append(write)
        size += len(msgspec.msgpack.encode(write.instance))
        if len(batch) == _MAX_OPERATIONS or size >= _MAX_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch
