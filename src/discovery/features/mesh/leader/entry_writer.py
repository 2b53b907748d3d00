"""Admission of the changes of entries and intentions, and warnings about stored ones above a limit.

Two changes can be harmless alone and forbidden together. So the leader checks one change at a time, after the earlier ones that
could affect it (`entries/scopes.py`) are applied, and proposes it in the same term. Changes of unrelated services thus share log
entries. The leader also waits for the end of a restore, which may replace the entries.
"""

import asyncio
from collections.abc import Iterable
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any, Final, overload

from msgspec.structs import replace

from discovery.base.errors import DiscoveryError, NoLeader
from discovery.features.mesh.entry_sizes import find_oversized
from discovery.features.mesh.schema import ConfigEntryChange, IntentionChange, IntentionRequest
from discovery.features.mesh.state import State as MeshState
from discovery.model.mesh.config_entries import SERVICE_INTENTIONS
from discovery.model.rpc.requests import ConfigEntryRequest
from discovery.server.context import ServerContext
from discovery.state.config_entries import CONFIG_ENTRIES
from discovery.state.containers.tables import Steps
from discovery.state.store import StateStore
from discovery.tasks import Pauses, load_module
from discovery.telemetry import fields
from discovery.validation.problems import refuse_added_in_steps

if TYPE_CHECKING:
    from discovery.features.mesh.entries.limits import Rule
    from discovery.features.mesh.entries.scopes import Scope

_RESTORE_CHECK_SECONDS: Final = 0.1
_SCAN_PAUSE_SECONDS: Final = 5.0
_SCANNED_PER_SECOND: Final = 100

Change = ConfigEntryChange | IntentionChange
type _Pending = dict[str | None, asyncio.Future[Any]]
"""Results of the proposed changes that are not applied yet, by each service in their scope. None is the scope of all services."""


class EntryWriter:
    """Writer of the changes that clients and the configuration request."""

    def __init__(self, server: ServerContext) -> None:
        self._server = server
        self._entry_lock = asyncio.Lock()
        """Lock for the changes of all entries except intentions."""
        self._intention_lock = asyncio.Lock()
        """Lock for all changes. Other entries take it after their long checks, so that a denial does not wait for those."""
        self._pending: _Pending = {}

    @overload
    async def write(self, command: ConfigEntryChange) -> bool: ...
    @overload
    async def write(self, command: IntentionChange) -> str: ...
    async def write(self, command: Change) -> object:
        """Return the result of a normalized change. Raises the error of the first rule that rejects it, and those of a write."""
        replica = self._server.replica
        reader = self._server.reader
        with ExitStack() as locks:
            scope = await self._admit(command, locks)
            is_deleted = isinstance(command, ConfigEntryChange) and await reader.read(_deletes_nothing, command.request)
            result = replica.propose(self._server.add_author(replace(command, is_admitted=True)))
            # The command stays in the log if its request ends, and later checks must still wait for it.
            keys: Iterable[str | None] = scope or [None]
            self._pending.update(dict.fromkeys(keys, result))
            result.add_done_callback(partial(self._forget, keys))
        if isinstance(value := await asyncio.shield(result), DiscoveryError):
            raise value
        # As in Consul, the deletion of a missing entry succeeds with any index. The stored command must keep its result.
        return is_deleted or value

    async def check(self, command: ConfigEntryChange) -> None:
        """Raise the error that `write` would have, and change nothing."""
        with ExitStack() as locks:
            await self._admit(command, locks)
            await self._server.reader.read(_try_change, command)

    def _forget(self, keys: Iterable[str | None], result: asyncio.Future[Any]) -> None:
        for key in keys:
            if self._pending.get(key) is result:
                del self._pending[key]

    async def _wait_for_restore(self) -> None:
        """Wait until a restore has ended or this server no longer leads.

        The last chunk of a restore is proposed only when an earlier one is applied. So it follows a command that is proposed now.
        """
        replica = self._server.replica
        while await self._server.reader.read(lambda store: store.is_restoring) and replica.leader_ready:
            await replica.leadership.wait_for_change(_RESTORE_CHECK_SECONDS)

    async def _admit(self, command: Change, locks: ExitStack) -> Scope:
        """Return the scope of a change, or raise the error of the first rule that rejects it. `locks` gets the locks to release.

        Raises `NoLeader` if another leader or a restore may have changed the entries meanwhile.
        """
        replica = self._server.replica
        reader = self._server.reader
        request = command.request
        await load_module("discovery.features.mesh.entries.admission")
        from discovery.features.mesh.entries import admission

        async def take(lock: asyncio.Lock) -> None:
            await lock.acquire()
            locks.callback(lock.release)
            await self._wait_for_restore()

        def run[T](store: StateStore, steps: Steps[T]) -> Steps[T]:
            while True:
                yield
                if not replica.leader_ready or replica.term != term or store.is_restoring or store.watches.restores != restores:
                    raise NoLeader
                try:
                    next(steps)
                except StopIteration as end:
                    result: T = end.value
                    return result

        def find_scope(store: StateStore) -> Steps[Scope]:
            return run(store, admission.find_scope(store.feature(MeshState), request))

        def apply_first_rules(store: StateStore) -> Steps[None]:
            return run(store, _apply_rules(admission.list_rules(store.feature(MeshState), request), postponed))

        is_intention = isinstance(request, IntentionRequest) or request.kind == SERVICE_INTENTIONS
        await take(self._intention_lock if is_intention else self._entry_lock)
        term = replica.term
        restores = reader.watches.restores
        while True:
            # An earlier change may alter the scope, even if it is applied during the search.
            earlier = self._pending.copy()
            scope = await reader.read_in_steps(find_scope)
            if not await _wait_for_overlapping(earlier, scope):
                break
        # These rules are generators over the tables. So they may run only inside a read, and not after a restore.
        postponed: list[Rule] = []
        await reader.read_in_steps(apply_first_rules)
        if not is_intention:
            await take(self._intention_lock)
            await _wait_for_overlapping(self._pending, scope)
        await reader.read_in_steps(run, _apply_rules(postponed))
        return scope


async def _wait_for_overlapping(pending: _Pending, scope: Scope) -> bool:
    """Wait until the changes whose scopes overlap `scope` are applied or have failed. Return whether there were any."""
    results = set(pending.values()) if scope is None else {pending[key] for key in (None, *scope) if key in pending}
    if results:
        await asyncio.wait(results)
    return bool(results)


def _try_change(store: StateStore, command: ConfigEntryChange) -> None:
    store.try_change(partial(store.feature(MeshState).writes.apply_entry, command.request))


def _apply_rules(rules: Iterable[Rule], postponed: list[Rule] | None = None) -> Steps[None]:
    """Raise the error of the first problem that a change adds. `postponed`, if given, gets the rules that read intentions."""
    for rule in rules:
        if rule.reads_intentions and postponed is not None:
            postponed.append(rule)
        else:
            yield from refuse_added_in_steps(rule.after, rule.before)
        yield


def _deletes_nothing(store: StateStore, request: ConfigEntryRequest) -> bool:
    return request.op == "delete-cas" and store.config_entries.get(request.kind, request.name).value is None


async def report_oversized(server: ServerContext) -> None:
    """Log each stored object above a limit once. It may come from the log, a snapshot or another datacenter."""
    reported: set[tuple[str, str]] = set()
    while True:
        try:
            rows = await server.reader.read(lambda store: dict(store.config_entries.table.rows))
        except NoLeader:
            # The server has stopped.
            return
        watch = server.reader.watches.watch((CONFIG_ENTRIES,))
        changed = asyncio.Event()
        try:
            watch.on_fire(changed.set)
            reported = await _log_oversized(server, find_oversized(rows, server.options.datacenter), reported)
            pause_seconds = _SCAN_PAUSE_SECONDS + len(rows) / _SCANNED_PER_SECOND if rows else 0
            del rows
            await asyncio.sleep(pause_seconds)
            await changed.wait()
        finally:
            watch.cancel()


async def _log_oversized(
    server: ServerContext, objects: Iterable[tuple[str, str, str]], reported: set[tuple[str, str]]
) -> set[tuple[str, str]]:
    """Return the kind and name of each object with an excess, and log those that are not in `reported`."""
    pauses = Pauses()
    found = set()
    for kind, name, excess in objects:
        if excess:
            found.add((kind, name))
        if excess and (kind, name) not in reported:
            values = fields(kind=kind, name=name[:200], problem=excess)
            server.log.warning("stored configuration is above a limit, delete or shrink it", extra=values)
        await pauses.pause_if_due()
    return found
