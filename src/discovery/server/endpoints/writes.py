"""Execution of write requests on the leader: each request becomes a command in the log."""

import asyncio
import time
from collections.abc import Callable
from typing import Any, Final

from discovery.features.mesh.schema import CONFIG_ENTRY_APPLY, INTENTION_APPLY
from discovery.model import commands as c
from discovery.model import methods
from discovery.model.errors import DiscoveryError
from discovery.model.methods import Method
from discovery.model.requests import Empty, RegisterRequest, TxnResponse
from discovery.server.replication.replica import Replica
from discovery.state.store import StateStore
from discovery.state.txn import TxnOutcome
from discovery.tasks import join_in_steps
from discovery.telemetry import Metrics

from .lock_delays import LockDelays
from .write_checks import WriteValidator, require_same_source

_VALIDATED_IN_THREAD: Final = frozenset({CONFIG_ENTRY_APPLY, INTENTION_APPLY})
"""Methods whose validators import modules at their first use. They must not read the store."""


class WriteExecutor:
    """Executes write methods. `validators` contains the function for each method that turns a request into a command."""

    def __init__(
        self, *, replica: Replica, store: StateStore, validator: WriteValidator, lock_delays: LockDelays, metrics: Metrics
    ) -> None:
        self._replica = replica
        self._store = store
        self._lock_delays = lock_delays
        self.validators: dict[str, Callable[[Any], c.Command]] = {
            methods.KVS_APPLY: validator.validate_kv,
            methods.CATALOG_REGISTER: validator.validate_register,
            methods.CATALOG_DEREGISTER: validator.validate_deregister,
            methods.SESSION_APPLY: validator.validate_session,
            methods.TXN_APPLY: validator.validate_txn,
            methods.PREPARED_QUERY_APPLY: validator.validate_prepared_query,
            CONFIG_ENTRY_APPLY: validator.validate_config_entry,
            INTENTION_APPLY: validator.validate_intention,
            methods.OPERATOR_AUTOPILOT_SET_CONFIGURATION: validator.validate_autopilot,
        }
        self._durations = {
            methods.KVS_APPLY: metrics.kvs_apply,
            methods.TXN_APPLY: metrics.txn_apply,
            methods.SESSION_APPLY: metrics.session_apply,
            methods.CATALOG_REGISTER: metrics.catalog_register,
            methods.CATALOG_DEREGISTER: metrics.catalog_deregister,
            methods.PREPARED_QUERY_APPLY: metrics.prepared_query_apply,
        }

    async def execute(self, method: Method[Any, Any], request: Any) -> Any:
        """Execute a write and return its reply. Raises `NoLeader`, `OutcomeUnknown`, and other `DiscoveryError`s."""
        if self._replica.is_applying:
            await self._replica.finish_entry()
        validate = self.validators[method]
        if method in _VALIDATED_IN_THREAD:
            if method == INTENTION_APPLY:
                require_same_source(self._store, request)
            command = await asyncio.to_thread(validate, request)
        else:
            command = validate(request)
        if isinstance(command, c.Register) and await self._is_registered(command.request):
            return Empty()
        refusal = self._lock_delays.refuse(method, request)
        if refusal is not None:
            return refusal
        started = time.monotonic()
        result = await self._replica.propose(command)
        duration = self._durations.get(method)
        if duration is not None:
            duration.observe(time.monotonic() - started)
        if isinstance(result, DiscoveryError):
            raise result
        if isinstance(result, TxnOutcome):
            return TxnResponse(
                errors=result.errors or None, results=None if result.errors else await join_in_steps(result.results)
            )
        return Empty() if method.reply_type is Empty else result

    async def _is_registered(self, request: RegisterRequest) -> bool:
        """Return whether a registration would change nothing, so that it need not go through the log.

        Agents repeat their registrations regularly. The check is a read: only a leader with confirmed leadership may do it.
        """
        if not self._replica.has_valid_lease():
            await self._replica.read_barrier()
        await self._replica.finish_entry()
        return self._store.is_registered(request)
