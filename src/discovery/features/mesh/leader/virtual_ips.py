"""Task that keeps the table of virtual IPs in agreement with the catalog and the configuration entries.

A *virtual IP* is an address that stands for a service, so that a transparent proxy can tell which service a connection is for.
Every server compares the table with the services that need an address. The leader writes the differences to the log.

A follower can lack rows that the leader has, because it skipped their commands while it ran an older release. So if a difference
remains on a follower after a pause, the follower asks the leader to write the whole table to the log again.
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import fold
from discovery.features.mesh.schema import INTERNAL_REPEAT_VIRTUAL_IPS, VirtualIpChange
from discovery.features.mesh.state import State as MeshState
from discovery.features.mesh.state.virtual_ips import Comparison, VirtualIps
from discovery.model.rpc.requests import Empty, Request
from discovery.server.context import ServerContext
from discovery.state.catalog.peer_catalogs import IMPORTED_NAMES
from discovery.state.catalog.virtual_ips import VIRTUAL_IPS
from discovery.tasks import Pauses, runtime
from discovery.telemetry import fields

_log = logging.getLogger("discovery.server")

PAUSE_SECONDS: Final = 2.0
"""Time after which the leader repeats a failed change, and for which a follower waits for a correction."""


class VirtualIpAllocator:
    """Writer of all changes of virtual IPs. It proposes one command at a time, because each depends on the previous result."""

    def __init__(self, server: ServerContext) -> None:
        self._server = server
        self._comparison: Comparison | None = None
        self._lock = asyncio.Lock()
        self._is_due = asyncio.Event()
        self._retry_at = 0.0

    @property
    def _virtual_ips(self) -> VirtualIps:
        return self._server.store.feature(MeshState).virtual_ips

    @property
    def _has_work(self) -> bool:
        if self._comparison is not None and self._comparison.virtual_ips.table is not self._server.store.catalog.virtual_ips:
            # A restore has replaced the tables.
            self._comparison = None
        return self._comparison is None or self._comparison.has_work

    def notice_changes(self) -> None:
        """Wake `run` if the table may be outdated. Call it whenever the replica has applied entries."""
        if self._has_work:
            self._is_due.set()

    async def run(self) -> None:
        wrong: set[str] = set()
        while True:
            if self._has_work and self._server.replica.leader_ready:
                await self._update()
            elif self._has_work:
                with suppress(DiscoveryError):
                    wrong = await self._check_copy(wrong)
            if self._has_work:
                await asyncio.sleep(PAUSE_SECONDS)
            else:
                wrong = set()
                await self._wait_for_changes()

    async def _wait_for_changes(self) -> None:
        self._is_due.clear()
        # The watch also fires when a snapshot is installed, which happens without applying log entries.
        watch = self._server.store.watches.watch((VIRTUAL_IPS, IMPORTED_NAMES))
        watch.on_fire(self._is_due.set)
        try:
            # Only this call notices changed imports, so that `notice_changes` stays cheap.
            if not (await self._get_comparison()).has_work:
                await self._is_due.wait()
        finally:
            watch.cancel()

    async def assign(self) -> None:
        """Update the table for all writes so far. If that fails, return anyway, and leave the retry to `run`."""
        if self._has_work and runtime.monotonic() >= self._retry_at:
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
                await self._server.replica.finish_entry()
                command = self._virtual_ips.plan_manual(service, addresses)
                if command is None:
                    return None
                if command.rows[0] == self._virtual_ips.table.rows[fold(service)] or await self._server.propose(command):
                    return [row.name for row in command.rows[1:]]

    async def repeat(self, _request: Request) -> Empty:
        """Write the whole table to the log again."""
        if self._server.agent_options.connect.enabled:
            async with self._lock:
                await self._server.replica.finish_entry()
                await self._server.propose(self._virtual_ips.plan_repetition())
        return Empty()

    async def _get_comparison(self) -> Comparison:
        await self._server.replica.finish_entry()
        mesh = self._server.store.feature(MeshState)
        if self._comparison is None or self._comparison.virtual_ips is not mesh.virtual_ips:
            self._comparison = mesh.virtual_ips.compare_with(mesh.intentions)
        self._comparison.set_imports(self._server.store.list_imported_names())
        return self._comparison

    async def _update(self) -> None:
        pauses = Pauses()
        async with self._lock:
            try:
                for _ in range((await self._get_comparison()).count_steps()):
                    await pauses.pause_if_due()
                    command = (await self._get_comparison()).compare()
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
        while command is None and self._has_work:
            await pauses.pause_if_due()
            command = (await self._get_comparison()).compare()
        wrong = set() if command is None else {*command.released, *(row.key for row in command.rows)}
        if wrong.isdisjoint(wrong_before):
            return wrong
        await self._server.dispatcher.call(INTERNAL_REPEAT_VIRTUAL_IPS, Request(datacenter=self._server.options.datacenter))
        return set()
