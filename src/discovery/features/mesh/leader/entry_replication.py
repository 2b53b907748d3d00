"""Replication of config entries and intentions from the primary datacenter. It runs on the leader of each secondary one.

Usually each round makes the local entries and intentions equal to those of the primary datacenter. But a datacenter may have *own
objects*, which it wrote under an earlier release or while it had no primary datacenter. It then copies too, but keeps some of
these objects (`own_entries.py`). When none are left, the command `ReplicationStart` records that, and all later rounds are plain
copies.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from discovery.acl.authorizer import ALLOW_ALL
from discovery.base.errors import DiscoveryError, NoLeader, RequestFailed
from discovery.features.mesh.schema import INTERNAL_MESH_CONFIGURATION, MeshConfiguration, ReplicationStart
from discovery.features.mesh.state import State as MeshState
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import ConfigEntryRequest, Request
from discovery.server.context import ServerContext
from discovery.server.leader import choose_copy_wait_ns, propose_groups
from discovery.state.store import StateStore
from discovery.tasks import load_module
from discovery.telemetry import fields

from .entry_changes import LOCAL_KIND, describe_intention, describe_lost, find_lost_intentions, plan_changes
from .own_entries import Merge, identify_all, merge
from .primary import PrimaryDatacenter

_MAX_NAMED: Final = 20
_LISTED_PER_SECOND: Final = 5000


class EntryReplicator:
    """Leader task that copies the entries and intentions. It also decides in which datacenter a client's write is executed."""

    def __init__(self, server: ServerContext, primary: PrimaryDatacenter) -> None:
        self._primary = primary
        self._replica = server.replica
        self._reader = server.reader
        self._log = server.log
        self._options = server.options
        self._copies: set[bytes] = set()
        """Identities of the objects that this leader has seen in the primary datacenter.

        An object that was deleted there before this server became the leader is missing here, so it counts as an own object.
        """
        self._length = 0
        """Number of entries and intentions in the last reply."""
        self._start_lock = asyncio.Lock()
        """Prevents a local write between a comparison with the primary datacenter and the changes that follow from it."""
        self._replication = primary.add_replication(
            "entries",
            self._read_remote,
            self._replicate,
            "config entries and intentions not copied from the primary datacenter, will retry",
        )

    async def run(self) -> None:
        """Run until cancelled."""
        await self._replication.run()

    async def write[Reply](
        self, method: Method[Any, Reply], request: Request, write_locally: Callable[[], Awaitable[Reply]]
    ) -> Reply:
        """Execute the write of a client in the datacenter that owns the data, and return its reply when it can be read here."""
        if isinstance(request, ConfigEntryRequest) and request.kind == LOCAL_KIND:
            return await write_locally()

        async def try_locally() -> Reply | None:
            async with self._start_lock:
                is_local = not await self._reader.read(_has_started) and await self._is_local_write(request)
                return await write_locally() if is_local else None

        # A command stays in the log if its request ends, and the next comparison must still wait for it.
        reply = await asyncio.shield(try_locally())
        if reply is None:
            reply = await self._primary.forward(method, request)
        if method.write:
            await self._replication.catch_up()
        return reply

    async def _is_local_write(self, request: Request) -> bool:
        """Return whether a write must be executed here instead of in the primary datacenter.

        That is the case for the deletion of an own object. Raises `RequestFailed` if the primary datacenter cannot be read.
        """
        try:
            return (await self._merge(await self._read_remote(0))).is_deletion_of_own(request)
        except NoLeader:
            raise
        except DiscoveryError as error:
            raise RequestFailed(
                f"replication from the primary datacenter {self._primary.name} has not started: {error}"
            ) from None

    async def _merge(self, remote: MeshConfiguration) -> Merge:
        """Return what to store while this datacenter may have objects of its own."""
        local = await self._read_local()
        origin = await self._reader.read(lambda store: store.origin.get())
        # A secondary datacenter has only a partial origin before its first plain copy. So this state comes from a primary one,
        # and `Primary` has confirmed that the current one descends from it.
        if origin.marks and not origin.is_partial:
            return Merge(remote, [], [])
        present, originals = [await asyncio.to_thread(identify_all, each) for each in (local, remote)]
        self._copies = self._copies & present | originals
        allows = self._options.access.connects_by_default(ALLOW_ALL, is_denied_by_servers=False)
        return await asyncio.to_thread(merge, local, remote, self._copies, allows_by_default=allows)

    async def _replicate(self, remote: MeshConfiguration) -> None:
        self._length = len(remote.entries) + len(remote.intentions)
        async with self._start_lock:
            if not await self._reader.read(_has_started):
                await self._start(remote)
        lost = await asyncio.to_thread(find_lost_intentions, await self._read_local(), remote)
        if denials := [describe_intention(row) for row in lost if row.action != "allow"]:
            self._log.warning(
                "removing or changing intentions that deny, to match the primary datacenter",
                extra=fields(intentions=", ".join(denials)),
            )
        await self._apply(remote)
        self._replication.pause_seconds = self._length / _LISTED_PER_SECOND

    async def _start(self, remote: MeshConfiguration) -> None:
        """Start the plain copies. If this datacenter has objects of its own, copy the rest and raise `RequestFailed`."""
        merged = await self._merge(remote)
        if lost := await asyncio.to_thread(describe_lost, await self._read_local(), merged.wanted):
            self._log.warning(
                "replacing intentions and entries by those of the primary datacenter; write them there if you need them",
                extra=fields(objects=", ".join(lost)),
            )
        if own := merged.describe_own():
            advice = f"these exist only in this datacenter; write them in the primary one, or delete them here: {_summarize(own)}"
            await self._apply(merged.wanted)
            raise RequestFailed(advice)
        await self._replica.propose(ReplicationStart(self._primary.name))
        self._copies = set()
        self._log.info(
            "replication of config entries and intentions started", extra=fields(primary_datacenter=self._primary.name)
        )

    async def _apply(self, wanted: MeshConfiguration) -> None:
        """Store all of `wanted` that can be stored. Raises `RequestFailed` with the errors of the rest."""
        # Rounds do not overlap. A write of `LOCAL_KIND` may come in between, but no command here changes or depends on that kind.
        local = await self._read_local()
        primary = self._primary.name
        term = self._replica.term
        plan = await asyncio.to_thread(plan_changes, local, wanted, primary)
        is_restoring = await self._reader.read(lambda store: store.is_restoring)
        if plan and (self._replica.term != term or is_restoring):
            # The commands could be applied to other entries than those for which they were planned.
            raise NoLeader
        if errors := await propose_groups(self._replica, plan):
            raise RequestFailed(_summarize(errors))

    async def _read_remote(self, index: int) -> MeshConfiguration:
        remote = await self._primary.read(INTERNAL_MESH_CONFIGURATION, index, choose_copy_wait_ns(self._length))
        if remote.is_from_consul:
            await load_module("discovery.features.mesh.entries.from_consul")
            from discovery.features.mesh.entries.from_consul import convert_configuration

            remote = await asyncio.to_thread(convert_configuration, remote)
        return remote

    async def _read_local(self) -> MeshConfiguration:
        return await self._reader.read(lambda store: store.feature(MeshState).read_configuration().value)


def _summarize(texts: Sequence[str]) -> str:
    return ", ".join(texts[:_MAX_NAMED]) + (f" and {len(texts) - _MAX_NAMED} more" if len(texts) > _MAX_NAMED else "")


def has_own_entries(store: StateStore) -> bool:
    """Return whether replication could delete or replace intentions or entries that are not known to be copies."""
    if _has_started(store):
        return False
    has_entries = any(entry["Kind"] != LOCAL_KIND for entry in store.config_entries.table.rows.values())
    return has_entries or bool(store.feature(MeshState).intentions.list_all().value)


def _has_started(store: StateStore) -> bool:
    # After a promotion elsewhere, the entries are still copies. `Primary` keeps them from another cluster.
    return bool(store.feature(MeshState).replication_source)
