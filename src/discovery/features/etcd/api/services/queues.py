"""Queues of locks and elections, with the same keys as in the clients' own implementations.

Each participant has the key `name/<lease in hex>`. The key with the lowest `create_revision` under `name/` is the first.
"""

import asyncio
import logging
from contextlib import ExitStack
from typing import Final

from discovery.features.etcd.api import messages as m
from discovery.features.etcd.api.watching.dispatcher import Dispatcher, Subscriber, Watcher
from discovery.features.etcd.api.watching.events import Selection
from discovery.features.etcd.state import errors
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.backend import Tracker
from discovery.features.etcd.state.errors import EtcdError
from discovery.tasks import run_in_steps, runtime
from discovery.transport.grpc.calls import Call
from discovery.wire.grpc import GrpcError, Status

from .context import Context
from .lease import grant_lease

_log = logging.getLogger(__name__)

_DEFAULT_TTL_SECONDS: Final = 60
"""TTL of the lease that etcd grants to a caller without one."""
_LATE_WRITE_SECONDS: Final = 300.0
"""Time for which a write that has timed out is expected. It may take effect when the cluster has a quorum again."""


def queue_range(name: bytes) -> tuple[bytes, bytes]:
    """Return `key` and `range_end` of all keys under `name/`."""
    return name + b"/", name + b"0"


def _read_own_pair(joined: o.TxnResult) -> m.KeyValue:
    read = joined.responses[1]
    assert isinstance(read, o.RangeResult)
    return m.KeyValue.FromString(read.kvs[0])


class Queues:
    def __init__(self, context: Context, dispatcher: Dispatcher) -> None:
        self._context = context
        self._dispatcher = dispatcher

    async def acquire(self, call: Call, name: bytes, lease: int, value: bytes) -> m.KeyValue | None:
        """Join a queue, and return the caller's pair when it is the first. Return None if it was deleted before.

        After a cancellation or an error, the caller leaves the queue.
        """
        context = self._context
        context.admit(call)
        context.check_read(call, *queue_range(name))
        joining = context.tasks.spawn(self._join(call.caller, name, lease, value), expected=(GrpcError,))
        try:
            own: m.KeyValue = await asyncio.shield(joining)
            is_first = await self._wait_until_first(name, own)
            context.check_read(call, *queue_range(name))
            return own if is_first else None
        except BaseException:
            context.tasks.spawn(self._leave_when_joined(name, joining))
            raise

    async def execute(self, txn: o.Txn, caller: o.Caller | None, tracker: Tracker | None = None) -> o.TxnResult:
        """Write a transaction. As in etcd, a mistake in the request has the status UNKNOWN in these services."""
        try:
            return await self._context.write(txn, caller, o.TxnResult, tracker)
        except EtcdError as error:
            if error.failure in (errors.LEASE_NOT_FOUND, errors.EMPTY_KEY):
                raise GrpcError(Status.UNKNOWN, error.text) from None
            raise

    async def find_first(self, name: bytes, revision: int = 0) -> tuple[m.KeyValue | None, int]:
        """Return the first pair at a revision, or now if that is 0 or compacted. Also return the revision that was read."""
        try:
            return await self._read_one(o.Range(*queue_range(name), limit=1, revision=revision, sort_target=o.BY_CREATE))
        except EtcdError as error:
            if error.failure != errors.COMPACTED:
                raise
            return await self.find_first(name)

    async def wait_for_change(self, name: bytes, after: int) -> int:
        """Wait for the first change of a queue after a revision, and return its revision."""
        return await _wait_for_change(self._dispatcher, after, queue_range(name))

    async def _read_one(self, request: o.Range) -> tuple[m.KeyValue | None, int]:
        result = await run_in_steps(self._context.backend.store.read(request))
        assert isinstance(result, o.RangeResult)
        return m.KeyValue.FromString(result.kvs[0]) if result.kvs else None, request.revision or result.revision

    async def _find_predecessor(self, name: bytes, own: m.KeyValue) -> tuple[m.KeyValue | None, int]:
        key, end = queue_range(name)
        limit = own.create_revision - 1
        return await self._read_one(
            o.Range(key, end, limit=1, sort_order=o.SORT_DESCEND, sort_target=o.BY_CREATE, max_create_revision=limit)
        )

    async def _join(self, caller: o.Caller | None, name: bytes, lease: int, value: bytes) -> m.KeyValue:
        if not lease:
            lease = (await grant_lease(self._context, caller, _DEFAULT_TTL_SECONDS)).id
        key = b"%b/%x" % (name, lease)
        # An existing key keeps its place. Its new `mod_revision` protects it from the delayed `_leave` of an earlier call.
        txn = o.Txn(success=[o.Put(key, value, lease), o.Range(key)])
        with ExitStack() as tracking:
            tracker = tracking.enter_context(self._context.backend.track())
            try:
                return _read_own_pair(await self.execute(txn, caller, tracker))
            except EtcdError as error:
                if error.status == Status.UNAVAILABLE:
                    self._context.tasks.spawn(self._leave_after_late_write(name, tracker, tracking.pop_all()))
                raise

    async def _wait_until_first(self, name: bytes, own: m.KeyValue) -> bool:
        has_waited = False
        while self._is_queued(own):
            predecessor, revision = await self._find_predecessor(name, own)
            if predecessor is None:
                break
            await _wait_for_change(self._dispatcher, revision, (predecessor.key, b""), (own.key, b""))
            has_waited = True
        if has_waited:
            # A follower may not know yet that the caller's lease has ended.
            await self._context.backend.barrier()
        return self._is_queued(own)

    def _is_queued(self, own: m.KeyValue) -> bool:
        store = self._context.backend.store
        store.keyspace.check_retained(store.revision)
        pair = store.get(own.key)
        return pair is not None and pair.create_revision == own.create_revision

    async def _leave_when_joined(self, name: bytes, joining: asyncio.Task[m.KeyValue]) -> None:
        await asyncio.wait([joining])
        if not joining.exception():
            await self._leave(name, joining.result())

    async def _leave_after_late_write(self, name: bytes, tracker: Tracker, tracking: ExitStack) -> None:
        """Undo a `_join` whose outcome was unknown. The key alone does not tell it: a repeated call writes the same one."""
        deadline = runtime.monotonic() + _LATE_WRITE_SECONDS
        with tracking:
            while not tracker.results:
                if runtime.monotonic() > deadline:
                    return
                await asyncio.sleep(self._context.options.election_timeout)
            if isinstance(result := tracker.results[0], o.TxnResult):
                await self._leave(name, _read_own_pair(result))

    async def _leave(self, name: bytes, own: m.KeyValue) -> None:
        txn = o.Txn([o.Compare(own.key, o.TARGET_MOD, o.EQUAL, own.mod_revision)], [o.DeleteRange(own.key)])
        if own.version > 1:
            # Another call with the same lease may have told the client that it is the first.
            key, end = queue_range(name)
            is_first = o.Compare(key, o.TARGET_CREATE, o.GREATER, own.create_revision - 1, range_end=end)
            txn = o.Txn([is_first], failure=[txn])
        while True:
            try:
                if self._is_queued(own):
                    # The key must not block the queue if its user has lost the permission meanwhile.
                    await self.execute(txn, o.SERVER)
                return
            except EtcdError as error:
                if error.status not in (Status.UNAVAILABLE, Status.RESOURCE_EXHAUSTED):
                    _log.warning("the key of a cancelled etcd lock or campaign stays until its lease ends: %s", error)
                    return
            await asyncio.sleep(self._context.options.election_timeout)


class _FirstChange(Subscriber):
    revision = 0

    @property
    def is_writable(self) -> bool:
        return True

    async def drain(self) -> None:
        """Return at once, because only a revision is kept."""

    def deliver(self, watcher: Watcher, selection: Selection, revision: int) -> None:
        self._finish(watcher, selection.first_revision)

    def report_compaction(self, watcher: Watcher, compact_revision: int) -> None:
        self._finish(watcher, compact_revision)

    def _finish(self, watcher: Watcher, revision: int) -> None:
        self.discard(watcher)
        self.revision = self.revision or revision
        self.has_lagging.set()  # Wakes `_wait_for_change`.


async def _wait_for_change(dispatcher: Dispatcher, after: int, *ranges: tuple[bytes, bytes]) -> int:
    """Wait until one of the ranges changes after a revision, and return the revision of its first change.

    If the history no longer tells, return the oldest revision that can be read.
    """
    subscriber = _FirstChange(dispatcher)
    watchers = [Watcher(subscriber, key, range_end, after + 1) for key, range_end in ranges]
    try:
        for watcher in watchers:
            subscriber.add(watcher)
        while not subscriber.revision:
            await subscriber.has_lagging.wait()
            await subscriber.catch_up()
        return subscriber.revision
    finally:
        for watcher in watchers:
            subscriber.discard(watcher)
