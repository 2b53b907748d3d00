"""Writes of all services. Those that arrive together share one task and one proposal."""

import logging
from collections.abc import Callable
from typing import Final

from discovery.features.etcd.api.options import EtcdOptions
from discovery.features.etcd.state import errors
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.backend import Backend, Tracker
from discovery.features.etcd.state.errors import EtcdError
from discovery.tasks import BackgroundTasks, GroupCommit

_log = logging.getLogger(__name__)

_MAX_PENDING_WRITES: Final = 20_000
_MAX_PENDING_BYTES: Final = 256 << 20
_NO_QUOTA: Final = 2**63 - 1

_Write = tuple[bytes, Callable[[o.Result], None]]


class Writer:
    """Queue of writes, with limits for the number and size of those without a result."""

    def __init__(self, backend: Backend, options: EtcdOptions, tasks: BackgroundTasks) -> None:
        self._backend = backend
        self._tasks = tasks
        self._member_id = backend.member_id
        self._quota = options.quota_backend_bytes or _NO_QUOTA
        self._max_bytes = options.max_request_bytes
        self._groups: GroupCommit[_Write] = GroupCommit(tasks, self._execute)
        self.pending = self._pending_bytes = 0
        self.failed = 0
        """Number of writes that the cluster has not answered."""

    def submit(
        self, operation: o.Operation, caller: o.Caller | None, done: Callable[[o.Result], None], tracker: Tracker | None = None
    ) -> None:
        """Start a write, and call `done` later. Raises `EtcdError` if the write is too large, or too many are waiting."""
        encoded = o.encode(o.Request(operation, self._member_id, self._quota, caller))
        size = len(encoded)
        if size > self._max_bytes:
            raise EtcdError(errors.REQUEST_TOO_LARGE)
        if self.pending >= _MAX_PENDING_WRITES or self._pending_bytes >= _MAX_PENDING_BYTES:
            raise EtcdError(errors.TOO_MANY_REQUESTS)
        self.pending += 1
        self._pending_bytes += size
        if tracker is None:
            self._groups.add((encoded, done), size)
        else:
            self._tasks.spawn(self._execute([(encoded, done)], tracker))

    async def _execute(self, writes: list[_Write], tracker: Tracker | None = None) -> None:
        await self._groups.close(writes)
        requests, callbacks = zip(*writes, strict=True)
        try:
            results = await self._backend.write(requests, tracker)
        except EtcdError as error:
            self.failed += len(requests)
            results = [error.failure] * len(requests)
        except Exception:
            _log.exception("etcd writes failed, their outcome is unknown")
            self.failed += len(requests)
            results = [errors.TIMEOUT] * len(requests)
        self.pending -= len(requests)
        self._pending_bytes -= sum(map(len, requests))
        for done, result in zip(callbacks, results, strict=True):
            done(result)
