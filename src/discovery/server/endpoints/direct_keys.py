"""Reads and writes of single keys without a task. Everything that would have to wait first is left to `dispatch`."""

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from discovery.model import methods
from discovery.model.delegate import OnWritten
from discovery.model.errors import NoLeader
from discovery.model.records import DirEntry
from discovery.model.requests import KVSRequest
from discovery.server.access.guard import Guard
from discovery.server.replication.replica import Replica
from discovery.state.store import StateStore
from discovery.telemetry import Metrics
from discovery.transport.rpc.forwarder import LeaderForwarder

from .write_checks import WriteValidator


class ServerKeys:
    """Implementation of `model.delegate.DirectKeys` on a server.

    `retry` starts a write again that was not executed because the leader has changed.
    """

    def __init__(
        self,
        *,
        datacenter: str,
        replica: Replica,
        store: StateStore,
        validator: WriteValidator,
        guard: Guard | None,
        leader_link: LeaderForwarder,
        retry: Callable[[KVSRequest, OnWritten], None],
        metrics: Metrics,
    ) -> None:
        self._datacenter = datacenter
        self._replica = replica
        self._store = store
        self._validator = validator
        self._guard = guard
        self._leader_link = leader_link
        self._retry = retry
        self._metrics = metrics

    def read_keys(self, keys: Sequence[str], token: str, *, stale: bool) -> Sequence[DirEntry | None]:
        replica = self._replica
        # The lease is checked after the requests have arrived, and the store cannot change before it is read.
        if replica.is_applying or not (stale or replica.has_valid_lease()):
            return ()
        entries = self._store.kv_get_all(keys)
        if self._guard is not None:
            entries = self._guard.hide_entries(entries, token)
        self._metrics.rpc_query.inc_many(1.0, sum(map(bool, entries)))
        return entries

    def start_write(self, request: KVSRequest, on_written: OnWritten) -> bool:
        replica = self._replica
        # A lock may be subject to a lock-delay.
        if request.datacenter != self._datacenter or request.op == "lock":
            return False
        if not replica.leader_ready:
            return self._forward(request, on_written)
        if self._guard is not None and (replica.is_applying or not self._guard.check_now(methods.KVS_APPLY, request)):
            return False
        try:
            applied = replica.propose(self._validator.validate_kv(request))
        except NoLeader:
            return False
        applied.add_done_callback(partial(self._on_applied, request, on_written, time.monotonic()))
        return True

    def _forward(self, request: KVSRequest, on_written: OnWritten) -> bool:
        replica = self._replica
        address = replica.leader_address
        if not address or replica.is_leader or replica.stopped:
            return False
        self._leader_link.start(address, methods.KVS_APPLY, request, partial(self._finish, request, on_written))
        return True

    def _on_applied(self, request: KVSRequest, on_written: OnWritten, started: float, applied: asyncio.Future[Any]) -> None:
        self._metrics.kvs_apply.observe(time.monotonic() - started)
        self._finish(request, on_written, applied.exception() or applied.result())

    def _finish(self, request: KVSRequest, on_written: OnWritten, outcome: Any) -> None:
        if isinstance(outcome, NoLeader):
            self._retry(request, on_written)
        else:
            on_written(outcome)
