"""Task that keeps the table of virtual IPs in agreement with the catalog and the config entries.

A *virtual IP* is an address that stands for a service, so that a transparent proxy can tell which service a connection is for.
Every server compares the table with the services that need an address. The leader writes the differences to the log.

A follower can be missing rows that the leader has, because it skipped their commands while it ran an older release. So if a
difference remains on a follower after a pause, the follower asks the leader to write the whole table to the log again.
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from discovery.base.errors import DiscoveryError, NoLeader
from discovery.base.identifiers import fold
from discovery.features.mesh.schema import INTERNAL_REPEAT_VIRTUAL_IPS, VirtualIpChange
from discovery.features.mesh.state import State as MeshState
from discovery.features.mesh.state.virtual_ips import Comparison
from discovery.model.mesh.virtual_ips import VirtualIp
from discovery.model.rpc.requests import Empty, Request
from discovery.server.context import ServerContext
from discovery.state.catalog.peer_catalogs import IMPORTED_NAMES
from discovery.state.catalog.virtual_ips import VIRTUAL_IPS
from discovery.state.store import StateStore
from discovery.tasks import Pauses, runtime
from discovery.telemetry import fields

_log = logging.getLogger("discovery.server")

PAUSE_SECONDS: Final = 2.0
"""Time after which the leader repeats a failed change, and for which a follower waits for a correction."""


class VirtualIpAllocator:
    """Writer of all changes of virtual IPs. It proposes one command at a time, because each depends on the previous result."""

    def __init__(self, server: ServerContext) -> None:
        self._server = server
        self._reader = server.reader
        self._lock = asyncio.Lock()
        self._is_due = asyncio.Event()
        self._retry_at = 0.0

    def notice_changes(self, store: StateStore) -> None:
        """Wake `run` if the table may be outdated. Call it after each log entry."""
        if _has_work(store):
            self._is_due.set()

    async def run(self) -> None:
        wrong: set[str] = set()
        # A read raises this error if the server stops in the middle of an entry.
        with suppress(NoLeader):
            while True:
                if not await self._reader.read(_has_work):
                    wrong = set()
                    await self._wait_for_changes()
                    continue
                if self._server.replica.leader_ready:
                    await self._update()
                else:
                    with suppress(DiscoveryError):
                        wrong = await self._check_copy(wrong)
                if await self._reader.read(_has_work):
                    await asyncio.sleep(PAUSE_SECONDS)

    async def _wait_for_changes(self) -> None:
        self._is_due.clear()
        watch = self._reader.watches.watch((VIRTUAL_IPS, IMPORTED_NAMES))
        watch.on_fire(self._is_due.set)
        try:
            # Only this call notices changed imports, so that `notice_changes` stays cheap.
            if not await self._reader.read(lambda store: _refresh_comparison(store).has_work):
                await self._is_due.wait()
        finally:
            watch.cancel()

    async def assign(self) -> None:
        """Update the table for all writes so far. If that fails, return anyway, and leave the retry to `run`."""
        # The write has succeeded, so its request must not get the error of a read. If in doubt, `_update` finds out.
        if self._reader.try_read(_has_work) is not False and runtime.monotonic() >= self._retry_at:
            # The update must outlive a cancelled request. Otherwise its command could still be pending while the next one is
            # planned.
            await asyncio.shield(self._server.tasks.spawn(self._update()))

    async def set_manual(self, service: str, addresses: Sequence[str]) -> list[str] | None:
        """Set the manual addresses of a service, and return the other services from which one of them was taken.

        Return None if `service` has no virtual IP.
        """
        await self.assign()
        async with self._lock:
            while True:
                command, stored = await self._reader.read(_plan_manual, service, addresses)
                if command is None:
                    return None
                if command.rows[0] == stored or await self._server.propose(command):
                    return [row.name for row in command.rows[1:]]

    async def repeat(self, _request: Request) -> Empty:
        """Write the whole table to the log again."""
        if self._server.agent_options.connect.enabled:
            async with self._lock:
                command = await self._reader.read(lambda store: store.feature(MeshState).virtual_ips.plan_repetition())
                await self._server.propose(command)
        return Empty()

    async def _update(self) -> None:
        pauses = Pauses()
        async with self._lock:
            try:
                for _ in range(await self._reader.read(lambda store: _refresh_comparison(store).count_steps())):
                    await pauses.pause_if_due()
                    command = await self._reader.read(_compare)
                    if command is not None and self._server.replica.leader_ready:
                        await self._server.propose(command)
            except DiscoveryError as error:
                self._retry_at = runtime.monotonic() + PAUSE_SECONDS
                _log.debug("failed to assign virtual IPs, will retry", extra=fields(error=error, retry_seconds=PAUSE_SECONDS))

    async def _check_copy(self, wrong_before: set[str]) -> set[str]:
        """Return some services whose rows are wrong on this follower. `wrong_before` is the result of the previous call.

        If a service is wrong both times, the leader is not about to correct it. Then request the whole table, and return an empty
        set.
        """
        pauses = Pauses()
        command: VirtualIpChange | None = None
        while command is None and await self._reader.read(_has_work):
            await pauses.pause_if_due()
            command = await self._reader.read(_compare)
        wrong = set() if command is None else {*command.released, *(row.key for row in command.rows)}
        if wrong.isdisjoint(wrong_before):
            return wrong
        await self._server.dispatcher.call(INTERNAL_REPEAT_VIRTUAL_IPS, Request(datacenter=self._server.options.datacenter))
        return set()


def _has_work(store: StateStore) -> bool:
    return store.feature(MeshState).virtual_ip_comparison.has_work


def _refresh_comparison(store: StateStore) -> Comparison:
    comparison = store.feature(MeshState).virtual_ip_comparison
    comparison.set_imports(store.list_imported_names())
    return comparison


def _compare(store: StateStore) -> VirtualIpChange | None:
    return _refresh_comparison(store).compare()


def _plan_manual(store: StateStore, service: str, addresses: Sequence[str]) -> tuple[VirtualIpChange | None, VirtualIp | None]:
    """Return the command, and the service's current row."""
    virtual_ips = store.feature(MeshState).virtual_ips
    return virtual_ips.plan_manual(service, addresses), virtual_ips.table.rows.get(fold(service))
