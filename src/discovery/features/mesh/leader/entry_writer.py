"""Writes of entries and intentions within their limits, and warnings about stored ones above them.

Two entries can be harmless alone and too large together. So the leader checks a change only when all earlier ones are applied,
and proposes it in the same term.
"""

import asyncio
from collections.abc import Iterator
from itertools import chain
from typing import Any, Final

from discovery.features.mesh.schema import ConfigEntryChange, Intention, IntentionChange, IntentionRequest
from discovery.features.mesh.state import State as MeshState
from discovery.features.mesh.state.entry_limits import check_change, find_oversized, measure_sources, require_limits
from discovery.features.mesh.state.intentions import pair_key, with_defaults
from discovery.model.config_entries import SERVICE_INTENTIONS
from discovery.model.errors import DiscoveryError, NoLeader
from discovery.model.requests import ConfigEntryRequest
from discovery.model.support import Finding, find_gaps, refuse_added_protections
from discovery.server.context import ServerContext
from discovery.state.config_entries import CONFIG_ENTRIES
from discovery.state.store import StateStore
from discovery.tasks import Pauses, load_module
from discovery.telemetry import fields

_SCAN_PAUSE_SECONDS: Final = 5.0
_SCANNED_PER_SECOND: Final = 100

Change = ConfigEntryChange | IntentionChange


class EntryWriter:
    """Writer of the changes that clients and the configuration request."""

    def __init__(self, server: ServerContext) -> None:
        self._server = server
        self._entry_lock = asyncio.Lock()
        self._intention_lock = asyncio.Lock()
        """Separate, so that a denial does not wait for the checks of chains."""

    async def write(self, command: Change) -> Any:
        """Return the result of a normalized change. Raises `InvalidRequest` if it exceeds a limit, and the errors of a write."""
        if isinstance(command, IntentionChange) and command.request.op == "delete":
            return await self._server.propose(command)
        is_intention = isinstance(command, IntentionChange) or command.request.kind == SERVICE_INTENTIONS
        lock = self._intention_lock if is_intention else self._entry_lock
        await lock.acquire()
        try:
            await self.check(command)
            is_deleted = isinstance(command, ConfigEntryChange) and _deletes_nothing(self._server.store, command.request)
            result = self._server.replica.propose(self._server.add_author(command))
        except BaseException:
            lock.release()
            raise
        # The command stays in the log if its request ends, and the next check must still wait for it.
        result.add_done_callback(lambda _: lock.release())
        if isinstance(value := await asyncio.shield(result), DiscoveryError):
            raise value
        # As in Consul, the deletion of a missing entry succeeds with any index. The stored command must keep its result.
        return is_deleted or value

    async def check(self, command: Change) -> None:
        """Refuse a change that exceeds a limit, or adds a problem or a protection that proxies lack.

        Raises `NoLeader` if another leader may have changed the entries meanwhile.
        """
        replica, store, pauses = self._server.replica, self._server.store, Pauses()
        problems = await load_module("discovery.features.mesh.entries.problems")
        await replica.finish_entry()
        term, entries = replica.term, store.config_entries
        if not replica.leader_ready:
            raise NoLeader
        steps = _check(store, command)
        if isinstance(command, ConfigEntryChange):
            steps = chain(steps, problems.refuse_new_problems(entries, command.request))
        for _ in steps:
            await pauses.pause_if_due()
            await replica.finish_entry()
            if replica.term != term or store.config_entries is not entries:
                raise NoLeader
        refuse_new_protections(store, command.request)


def refuse_new_protections(store: StateStore, request: ConfigEntryRequest | IntentionRequest) -> None:
    """Raise `InvalidRequest` if a change adds a protection that proxies lack."""
    if isinstance(request, ConfigEntryRequest):
        if request.op.startswith("upsert"):
            refuse_added_protections(find_gaps(request.kind, request.entry or {}), _find_stored_gaps(store, request))
    elif request.op != "delete" and (intention := request.intention) is not None and intention.permissions:
        others = store.feature(MeshState).intentions.list_to(intention.destination_name)
        replaced = [each for each in others if pair_key(each) == pair_key(with_defaults(intention))]
        refuse_added_protections(_find_intention_gaps([intention]), _find_intention_gaps(replaced))


def _find_stored_gaps(store: StateStore, request: ConfigEntryRequest) -> Iterator[Finding]:
    # Unlike the stored row, the view also has the intentions with an ID. It is built only if the generator runs.
    yield from find_gaps(request.kind, store.config_entries.get(request.kind, request.name).value or {})


def _find_intention_gaps(intentions: list[Intention]) -> Iterator[Finding]:
    sources = [{"Name": each.source_name, "Permissions": each.permissions} for each in intentions]
    return find_gaps(SERVICE_INTENTIONS, {"Sources": sources})


def _deletes_nothing(store: StateStore, request: ConfigEntryRequest) -> bool:
    return request.op == "delete-cas" and store.config_entries.get(request.kind, request.name).value is None


def _check(store: StateStore, command: Change) -> Iterator[None]:
    if isinstance(command, ConfigEntryChange):
        yield from check_change(store.feature(MeshState).chains, command.request)
    elif (intention := command.request.intention) is not None:
        name = intention.destination_name
        stored, key = store.feature(MeshState).intentions.list_to(name), pair_key(with_defaults(intention))
        kept = [each for each in stored if pair_key(each) != key and not (each.id and each.id == intention.id)]
        entry = store.config_entries.find(SERVICE_INTENTIONS, name) or {"Name": name}
        after, before = (
            measure_sources([each.permissions for each in sources], entry) for sources in ([*kept, intention], stored)
        )
        require_limits(SERVICE_INTENTIONS, name, after, before)


async def report_oversized(server: ServerContext) -> None:
    """Log each stored object above a limit once. It may come from the log, a snapshot or another datacenter."""
    reported: set[tuple[str, str]] = set()
    while True:
        try:
            await server.replica.finish_entry()
        except NoLeader:
            # The server has stopped.
            return
        watch, changed = server.store.watches.watch((CONFIG_ENTRIES,)), asyncio.Event()
        rows, pauses, found = dict(server.store.config_entries.table.rows), Pauses(), set()
        try:
            watch.on_fire(changed.set)
            for kind, name, excess in find_oversized(rows, server.options.datacenter):
                if excess:
                    found.add((kind, name))
                if excess and (kind, name) not in reported:
                    values = fields(kind=kind, name=name[:200], problem=excess)
                    server.log.warning("stored configuration is above a limit, delete or shrink it", extra=values)
                await pauses.pause_if_due()
            reported, pause_seconds = found, _SCAN_PAUSE_SECONDS + len(rows) / _SCANNED_PER_SECOND if rows else 0
            del rows
            await asyncio.sleep(pause_seconds)
            await changed.wait()
        finally:
            watch.cancel()
