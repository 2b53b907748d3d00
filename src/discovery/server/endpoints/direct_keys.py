"""Fast path that executes several reads or writes of keys at once. It leaves all unusual cases to the dispatcher."""

from collections.abc import Mapping, Sequence
from typing import Any, Final, Protocol

from discovery.acl.identity import EVERYONE
from discovery.base.errors import DiscoveryError, Moved, NoLeader
from discovery.base.identifiers import Address
from discovery.model.authors import MAX_TEXT_LENGTH, build_author
from discovery.model.commands import KV
from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import KeyRouter
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import KeyRequest, KVSRequest
from discovery.replication.condition import Condition
from discovery.server.access.guard import Guard
from discovery.server.context import GroupContext
from discovery.server.execution.dispatch import Consistency
from discovery.state.store import StateStore
from discovery.tasks import replace_outcomes, runtime
from discovery.transport.rpc.batches import SendAlone

from .kv import require_writable, validate_kv

_NOT_EXECUTED: Final = (NoLeader, Moved, type(None))
_NOT_READ: Final = (*_NOT_EXECUTED, SendAlone)
_MAX_VALUE_BYTES: Final = 4096
"""Maximum size of a value that is written in a batch, so that even the largest batch fits into one log entry."""


def is_key_batch(method: Method[Any, Any], requests: Sequence[Any]) -> bool:
    """Return whether a batch consists of key writes, or of key reads that all have the same consistency mode."""
    if method is methods.KVS_GET:
        return len({(each.allow_stale, each.require_consistent) for each in requests}) == 1
    return method is methods.KVS_APPLY


class BatchLink(Protocol):
    """Connection of a follower to its leader, for several requests at once."""

    async def call_many(self, address: Address, method: Method[Any, Any], requests: Sequence[Any]) -> list[Any]:
        """Execute requests at the leader, and return the reply or the exception of each.

        `NoLeader` means that the request was certainly not executed.
        """


class ServerKeys:
    """Implementation of `model.rpc.delegate.DirectKeys` on a server."""

    def __init__(self, server: GroupContext, guard: Guard | None, leader_link: BatchLink) -> None:
        self._server = server
        self._replica = server.replica
        self._reader = server.reader
        self._dispatcher = server.dispatcher
        self._metrics = server.metrics
        self._guard = guard
        self._leader_link = leader_link
        self._write_rule = server.dispatcher.endpoints[methods.KVS_APPLY].rule

    @property
    def key_router(self) -> KeyRouter | None:
        return self._dispatcher.key_router

    def read_keys(self, keys: Sequence[str], token: str, *, needs_lease: bool) -> Sequence[DirEntry | None]:
        # The lease is checked after the requests have arrived, and the store cannot change before it is read.
        if not self._dispatcher.may_read("leader" if needs_lease else "consistent"):
            return ()
        return self._reader.try_read(self._read_keys, keys, token) or ()

    def _read_keys(self, store: StateStore, keys: Sequence[str], token: str) -> Sequence[DirEntry | None]:
        entries = store.kv.rows.get_all(keys)
        if self._guard is not None:
            entries = self._guard.hide_entries(store, entries, token)
        count = sum(map(bool, entries))
        self._metrics.rpc_query.inc_many(1.0, count)
        self._metrics.client_rpc.inc_many(1.0, count)
        return entries

    async def execute_batch(
        self, method: Method[Any, Any], requests: Sequence[Any], refusals: Mapping[int, DiscoveryError]
    ) -> list[object]:
        """Execute a batch that `is_key_batch` has accepted, and return the reply or the exception of each request.

        `refusals` has errors by position in the batch. Those requests are not executed, and get their error as the outcome.
        """
        admitted = [each for position, each in enumerate(requests) if position not in refusals]
        execute = self._write_batch if method.write else self.read_batch
        outcomes: list[object] = list(await execute(admitted)) if admitted else []
        for position, refusal in refusals.items():
            outcomes.insert(position, refusal)
        return outcomes

    async def read_batch(self, requests: Sequence[KeyRequest]) -> list[Any]:
        """Execute reads of the local datacenter with the same consistency. Return the reply or the exception of each.

        Reads that would delay the others, such as those with a token that another datacenter has to resolve, get `SendAlone`.
        """
        replica = self._replica
        first = requests[0]
        router = self._dispatcher.key_router
        if router is not None and all(router.takes(methods.KVS_GET, each) for each in requests):
            return await router.call_many(methods.KVS_GET, requests)
        consistency: Consistency
        if first.allow_stale:
            consistency = "stale"
        elif first.require_consistent:
            consistency = "consistent"
        else:
            consistency = "leader"
        if consistency == "leader" and replica.leader_address and self._is_follower():
            outcomes = await self._leader_link.call_many(replica.leader_address, methods.KVS_GET, requests)
        else:
            outcomes = await self._dispatcher.read_many(methods.KVS_GET, requests, consistency)
        remaining = [position for position, outcome in enumerate(outcomes) if isinstance(outcome, _NOT_READ)]
        if len(remaining) == len(requests):
            return await replace_outcomes(
                outcomes, {each: self._dispatcher.call(methods.KVS_GET, requests[each]) for each in remaining}
            )
        for position in remaining:
            outcomes[position] = SendAlone()
        return outcomes

    def _is_follower(self) -> bool:
        return not self._replica.is_leader and self._replica.freshness.condition is not Condition.STOPPED

    async def write_keys(self, requests: Sequence[KVSRequest]) -> list[bool | Exception]:
        self._metrics.client_rpc.inc_many(1.0, len(requests))
        return await self._write_batch(requests)

    async def _write_batch(self, requests: Sequence[KVSRequest]) -> list[bool | Exception]:
        replica = self._replica
        router = self._dispatcher.key_router
        if router is not None and any(router.takes(methods.KVS_APPLY, each) for each in requests):
            return await router.call_many(methods.KVS_APPLY, requests)
        outcomes: list[Any] = [None] * len(requests)
        if replica.leader_ready:
            outcomes = await self._apply(requests)
        elif replica.leader_address and self._is_follower():
            outcomes = await self._leader_link.call_many(replica.leader_address, methods.KVS_APPLY, requests)
        if set(map(type, outcomes)) == {bool}:
            return outcomes
        remaining = [position for position, outcome in enumerate(outcomes) if isinstance(outcome, _NOT_EXECUTED)]
        return await replace_outcomes(
            outcomes, {each: self._dispatcher.call(methods.KVS_APPLY, requests[each]) for each in remaining}
        )

    async def _apply(self, requests: Sequence[KVSRequest]) -> list[Any]:
        """Execute the writes as the leader. Return the reply or the error of each, or None if the dispatcher must execute it."""
        for admit in self._server.hooks.before_key_write:
            await admit(each.dir_ent for each in requests)
        try:
            checked = await self._reader.read(lambda store: [self._check(store, each) for each in requests])
        except NoLeader:
            return [None] * len(requests)
        commands = [each for each in checked if type(each) is KV]
        if len(commands) == len(checked):
            return await self._execute(commands)
        outcomes = iter(await self._execute(commands) if commands else ())
        return [next(outcomes) if type(each) is KV else each for each in checked]

    async def _execute(self, commands: list[KV]) -> list[Any]:
        started = runtime.monotonic()
        try:
            proposal = self._replica.propose_keys(commands)
        except DiscoveryError:
            # The dispatcher finds out which of the writes are affected.
            return [None] * len(commands)
        try:
            results = await proposal
        except DiscoveryError as error:
            return [error.with_traceback(None)] * len(commands)
        self._metrics.kvs_apply.observe_many(runtime.monotonic() - started, len(commands))
        return results

    def _check(self, store: StateStore, request: KVSRequest) -> KV | DiscoveryError | None:
        """Return the command for a write, its error, or None if the dispatcher must execute it."""
        # A lock may be subject to a lock-delay.
        if request.op == "lock" or len(request.dir_ent.value or b"") > _MAX_VALUE_BYTES:
            return None
        try:
            if self._guard is None:
                identity = EVERYONE
            elif (checked := self._guard.check_now(store, self._write_rule, request)) is None:
                return None
            else:
                identity = checked
            require_writable(store, request.op, request.dir_ent)
            texts = identity.description[:MAX_TEXT_LENGTH], request.received_by[: 2 * MAX_TEXT_LENGTH]
            author = build_author(identity.accessor_id, *texts, self._dispatcher.datacenter)
            return validate_kv(request, author)
        except DiscoveryError as error:
            # With its traceback, the error would refer to the list that contains it, and both would remain in memory.
            return error.with_traceback(None)
