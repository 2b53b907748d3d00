"""Snapshot archives for operators: `consul snapshot save` and `consul snapshot restore`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterable, Callable
from typing import TYPE_CHECKING

from discovery.acl.permissions import ACL, Access
from discovery.model.errors import NoLeader
from discovery.model.requests import QueryMeta
from discovery.server.leader.restores import Restores
from discovery.server.replication.replica import Replica
from discovery.server.replication.snapshots import Snapshots
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.archive_receiver import ArchiveReceiver
from discovery.transport.rpc.datacenters import DatacenterForwarder
from discovery.transport.rpc.forwarder import as_discovery_errors
from discovery.transport.rpc.snapshots import restore_snapshot, save_snapshot

if TYPE_CHECKING:
    from discovery.server.access.guard import Guard


class SnapshotArchive:
    """Saves and restores the state of any datacenter. Forwards requests that this server cannot execute itself.

    `no_leader_reason` explains why there is no leader. An archive contains all tokens, so `guard` requires the permission to
    change them. None: there are no access control lists.
    """

    def __init__(
        self,
        *,
        datacenter: str,
        replica: Replica,
        snapshots: Snapshots,
        dialer: Dialer,
        forwarder: DatacenterForwarder,
        no_leader_reason: Callable[[], str],
        restores: Restores,
        guard: Guard | None = None,
    ) -> None:
        self._datacenter = datacenter
        self._replica = replica
        self._snapshots = snapshots
        self._dialer = dialer
        self._forwarder = forwarder
        self._no_leader_reason = no_leader_reason
        self._restores = restores
        self._guard = guard
        self._archives = ArchiveReceiver()
        self._save_lock = asyncio.Lock()
        """Only one archive is created at a time, because it needs memory for the whole state."""

    async def save(self, *, datacenter: str, token: str, stale: bool) -> tuple[bytes, QueryMeta]:
        """Return an archive of the state and its metadata. With `stale`, any server may return its own state."""
        if datacenter not in ("", self._datacenter):
            return await self._forwarder.save_snapshot(datacenter, token=token, stale=stale)
        if not stale:
            if not self._replica.is_leader:
                leader = self._leader_address()
                call = save_snapshot(self._dialer, leader, datacenter=self._datacenter, token=token, stale=False)
                return await as_discovery_errors(call)
            await self._replica.read_barrier()
        await self._require_permission(token)
        return await self.save_own_state()

    async def save_own_state(self) -> tuple[bytes, QueryMeta]:
        """Return an archive of the state of this server. The caller checks permissions and consistency."""
        async with self._save_lock:
            return await self._create_archive()

    async def _create_archive(self) -> tuple[bytes, QueryMeta]:
        snapshot, index, chunks = await self._snapshots.capture()
        state = await asyncio.to_thread(b"".join, chunks)
        servers = [
            {"Suffrage": 0 if server.voter else 1, "ID": server.id, "Address": server.address}
            for server in snapshot.configuration.servers
        ]
        from discovery.wire import archive

        meta = archive.ArchiveMeta(
            version=archive.VERSION,
            id=f"{snapshot.term}-{index}-{int(time.time() * 1000)}",
            index=index,
            term=snapshot.term,
            peers=None,
            configuration={"Servers": servers},
            configuration_index=snapshot.configuration_index,
            size=len(state),
        )
        data = await asyncio.to_thread(archive.pack, meta, state)
        last_contact = int(self._replica.last_contact() * 1e9)
        return data, QueryMeta(index=index, known_leader=self._replica.known_leader, last_contact=last_contact)

    async def restore(self, chunks: AsyncIterable[bytes], *, datacenter: str, token: str) -> None:
        """Replace the whole state by that of an archive. Refuse a damaged archive before anything changes."""
        await self._require_permission(token)
        self._check_restore(datacenter)
        async with self._archives.receive(chunks) as file:
            if datacenter not in ("", self._datacenter):
                await self._forwarder.restore_snapshot(file, datacenter, token=token)
            elif self._replica.is_leader:
                await self._restores.restore(file)
            else:
                leader = self._leader_address()
                call = restore_snapshot(self._dialer, leader, file, datacenter=self._datacenter, token=token)
                await as_discovery_errors(call)

    async def _require_permission(self, token: str) -> None:
        if self._guard is not None:
            await self._guard.require(token, ACL, Access.WRITE)

    def _check_restore(self, datacenter: str) -> None:
        """Refuse a restore that cannot succeed. Nothing of the archive has been received yet."""
        if datacenter not in ("", self._datacenter):
            self._forwarder.require_route(datacenter)
        elif not self._replica.is_leader:
            self._leader_address()

    def _leader_address(self) -> str:
        if not self._replica.leader_address:
            raise NoLeader(self._no_leader_reason())
        return self._replica.leader_address
