"""Replication of configuration entries and intentions from the primary datacenter. It runs on the leader of each other one.

A datacenter may have entries of its own, from an earlier release or from a time without a primary datacenter. Replication starts
only when it would lose none of them. Until then, writes stay in this datacenter.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from discovery.features.mesh.schema import ENTRY_REPLICATION, INTERNAL_MESH_CONFIGURATION, MeshConfiguration, ReplicationStart
from discovery.features.mesh.state import State as MeshState
from discovery.model import capabilities as features
from discovery.model.errors import DiscoveryError, NoLeader, RequestFailed
from discovery.model.methods import Method
from discovery.model.requests import ConfigEntryRequest, Request
from discovery.server.context import ServerContext
from discovery.server.leader import choose_copy_wait_ns, propose_groups
from discovery.tasks import load_module
from discovery.telemetry import fields

from .entry_changes import LOCAL_KIND, describe_intention, find_local_only, find_lost_intentions, plan_changes
from .primary import PrimaryDatacenter

_MAX_NAMED: Final = 20
_LISTED_PER_SECOND: Final = 5000


class EntryReplicator:
    """Task of the leader, which also decides where writes of entries and intentions are executed."""

    def __init__(self, server: ServerContext, primary: PrimaryDatacenter) -> None:
        self._primary = primary
        self._replica = server.replica
        self._store = server.store
        self._log = server.log
        self._length = 0
        """Number of entries and intentions in the last reply."""
        self._start_lock = asyncio.Lock()
        """Prevents a local write between the comparison with the primary datacenter and the start."""
        self._replication = primary.add_replication(
            "entries",
            self._read_remote,
            self._replicate,
            "configuration entries and intentions not copied from the primary datacenter, will retry",
        )

    async def run(self) -> None:
        """Run until cancelled."""
        await self._replication.run()

    async def write(self, method: Method[Any, Any], request: Request, write_locally: Callable[[], Awaitable[Any]]) -> Any:
        """Execute the write of a client in the datacenter that owns the data, and return its reply when it can be read here."""
        if isinstance(request, ConfigEntryRequest) and request.kind == LOCAL_KIND:
            return await write_locally()
        async with self._start_lock:
            if not self._has_started() and not await self._try_start():
                return await write_locally()
        reply = await self._primary.forward(method, request)
        if method.write:
            await self._replication.catch_up()
        return reply

    def _has_started(self) -> bool:
        # After a promotion elsewhere, the entries are still copies. `Primary` keeps them from another cluster.
        return bool(self._store.feature(MeshState).replication_source)

    async def _try_start(self) -> bool:
        """Return False if this datacenter has data of its own, or if servers are too old. Raise for other obstacles."""
        if await asyncio.to_thread(find_local_only, await self._read_local(), MeshConfiguration()):
            return False
        try:
            await self._start(await self._read_remote(0))
        except NoLeader:
            raise
        except DiscoveryError as error:
            if features.is_unavailable(error):
                return False
            raise RequestFailed(
                f"replication from the primary datacenter {self._primary.name} has not started: {error}"
            ) from None
        return True

    async def _start(self, remote: MeshConfiguration) -> None:
        if own := await asyncio.to_thread(find_local_only, await self._read_local(), remote):
            raise RequestFailed(
                f"these exist only in this datacenter; write them in the primary one, or delete them here: {_summarize(own)}"
            )
        await self._replica.propose(ReplicationStart(self._primary.name))
        self._log.info(
            "replication of configuration entries and intentions started", extra=fields(primary_datacenter=self._primary.name)
        )

    async def _replicate(self, remote: MeshConfiguration) -> None:
        self._length = len(remote.entries) + len(remote.intentions)
        async with self._start_lock:
            if not self._has_started():
                await self._start(remote)
        lost = await asyncio.to_thread(find_lost_intentions, await self._read_local(), remote)
        if denials := [describe_intention(row) for row in lost if row.action != "allow"]:
            self._log.warning(
                "removing or changing intentions that deny, to match the primary datacenter",
                extra=fields(intentions=", ".join(denials)),
            )
        await self._apply(remote)
        self._replication.pause_seconds = self._length / _LISTED_PER_SECOND

    async def _apply(self, remote: MeshConfiguration) -> None:
        """Store all of `remote` that can be stored. Raises `RequestFailed` for the rest."""
        plan = await asyncio.to_thread(plan_changes, self._store.schema, await self._read_local(), remote, self._primary.name)
        if errors := await propose_groups(self._replica, plan.groups):
            raise RequestFailed(_summarize(errors))
        if plan.refused:
            raise RequestFailed(f"correct or delete these entries in the primary datacenter: {_summarize(plan.refused)}")

    async def _read_remote(self, index: int) -> MeshConfiguration:
        self._replica.hooks.require_capability(ENTRY_REPLICATION)
        remote = await self._primary.read(INTERNAL_MESH_CONFIGURATION, index, choose_copy_wait_ns(self._length))
        if remote.is_from_consul:
            module = await load_module("discovery.features.mesh.entries.from_consul")
            remote = await asyncio.to_thread(module.convert_configuration, remote)
        return remote

    async def _read_local(self) -> MeshConfiguration:
        await self._replica.finish_entry()
        return self._store.feature(MeshState).read_configuration().value


def _summarize(texts: Sequence[str]) -> str:
    return ", ".join(texts[:_MAX_NAMED]) + (f" and {len(texts) - _MAX_NAMED} more" if len(texts) > _MAX_NAMED else "")
