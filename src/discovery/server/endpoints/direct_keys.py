"""Reads and writes of the keys of several requests at once. All unusual cases are left to the dispatcher."""

import asyncio
import time
from collections.abc import Sequence
from typing import Any, Final

from discovery.model import methods
from discovery.model.errors import DiscoveryError, NoLeader
from discovery.model.records import DirEntry
from discovery.model.requests import KVSRequest
from discovery.server.access.guard import Guard
from discovery.server.replication.replica import Replica
from discovery.state.store import StateStore
from discovery.tasks import replace_outcomes
from discovery.telemetry import Metrics
from discovery.transport.rpc.forwarder import LeaderForwarder

from .dispatch import Dispatcher
from .write_checks import WriteValidator

_NOT_EXECUTED: Final = (NoLeader, type(None))


class ServerKeys:
    """Implementation of `model.delegate.DirectKeys` on a server."""

    def __init__(
        self,
        *,
        replica: Replica,
        store: StateStore,
        validator: WriteValidator,
        guard: Guard | None,
        leader_link: LeaderForwarder,
        dispatcher: Dispatcher,
        metrics: Metrics,
    ) -> None:
        self._replica = replica
        self._store = store
        self._validator = validator
        self._guard = guard
        self._leader_link = leader_link
        self._dispatcher = dispatcher
        self._metrics = metrics

    def read_keys(self, keys: Sequence[str], token: str, *, needs_lease: bool) -> Sequence[DirEntry | None]:
        replica = self._replica
        # The lease is checked after the requests have arrived, and the store cannot change before it is read.
        if replica.is_applying or replica.stopped or (needs_lease and not replica.has_valid_lease()):
            return ()
        entries = self._store.kv_get_all(keys)
        if self._guard is not None:
            entries = self._guard.hide_entries(entries, token)
        self._metrics.rpc_query.inc_many(1.0, sum(map(bool, entries)))
        return entries

    async def write_keys(self, requests: Sequence[KVSRequest]) -> list[bool | Exception]:
        replica = self._replica
        outcomes: list[Any] = [None] * len(requests)
        if replica.leader_ready:
            outcomes = await self._apply(requests)
        elif replica.leader_address and not (replica.is_leader or replica.stopped):
            outcomes = await self._leader_link.call_many(replica.leader_address, methods.KVS_APPLY, requests)
        remaining = [position for position, outcome in enumerate(outcomes) if isinstance(outcome, _NOT_EXECUTED)]
        return await replace_outcomes(
            outcomes, {each: self._dispatcher.call(methods.KVS_APPLY, requests[each]) for each in remaining}
        )

    async def _apply(self, requests: Sequence[KVSRequest]) -> list[Any]:
        """Execute the writes as the leader. Return the reply or the error of each, or None if the dispatcher must execute it."""
        started = time.monotonic()
        outcomes: list[Any] = list(map(self._propose, requests))
        count = 0
        for position, proposal in enumerate(outcomes):
            if isinstance(proposal, asyncio.Future):
                try:
                    outcomes[position] = await proposal
                    count += 1
                except DiscoveryError as error:
                    outcomes[position] = error.with_traceback(None)
        self._metrics.kvs_apply.observe_many(time.monotonic() - started, count)
        return outcomes

    def _propose(self, request: KVSRequest) -> asyncio.Future[Any] | DiscoveryError | None:
        if request.op == "lock":
            # It may be subject to a lock-delay.
            return None
        try:
            if self._guard is not None and (self._replica.is_applying or not self._guard.check_now(methods.KVS_APPLY, request)):
                return None
            return self._replica.propose(self._validator.validate_kv(request))
        except DiscoveryError as error:
            # With its traceback, the error would refer to the list that contains it, and both would remain in memory.
            return error.with_traceback(None)
