"""Snapshot archives for operators: `consul snapshot save` and `consul snapshot restore`."""

from __future__ import annotations

import asyncio
import logging
import time
import uuid
from collections.abc import AsyncIterable, Callable, Iterator
from typing import TYPE_CHECKING, BinaryIO

from discovery.acl.permissions import ACL, Access
from discovery.model import commands as c
from discovery.model import features
from discovery.model.errors import DiscoveryError, NoLeader
from discovery.model.requests import QueryMeta
from discovery.server.replication.replica import Replica
from discovery.server.replication.snapshots import Snapshots
from discovery.state.store import StateStore
from discovery.telemetry import fields
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.archive_receiver import ArchiveReceiver
from discovery.transport.rpc.datacenters import DatacenterForwarder
from discovery.transport.rpc.forwarder import as_discovery_errors
from discovery.transport.rpc.snapshots import restore_snapshot, save_snapshot

if TYPE_CHECKING:
    from discovery.server.access.guard import Guard

_log = logging.getLogger(__name__)


class SnapshotArchive:
    """Saves and restores the state of any datacenter. Forwards requests that this server cannot execute itself.

    `no_leader_reason` explains why there is no leader. `on_restored` is called on the leader when the state was replaced. An
    archive contains all tokens, so `guard` requires the permission to change them. None: there are no access control lists.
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
        on_restored: Callable[[], None],
        guard: Guard | None = None,
    ) -> None:
        self._datacenter = datacenter
        self._replica = replica
        self._snapshots = snapshots
        self._dialer = dialer
        self._forwarder = forwarder
        self._no_leader_reason = no_leader_reason
        self._on_restored = on_restored
        self._guard = guard
        self._archives = ArchiveReceiver()
        self._save_lock = asyncio.Lock()
        """Only one archive is created at a time, because it needs memory for the whole state."""
        self._restore_lock = asyncio.Lock()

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
                await self._restore_own_state(file)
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

    async def _restore_own_state(self, file: BinaryIO) -> None:
        """Write the state to the log in chunks, so that all servers replace it at the same index."""
        chunks, used_features = await asyncio.to_thread(_read_valid_state, file)
        for name in used_features:
            self._replica.hooks.require_feature(features.BY_NAME[name])
        restore_id = str(uuid.uuid4())
        async with self._restore_lock:
            chunk: bytes | None = await asyncio.to_thread(next, chunks)
            while chunk is not None:
                following = await asyncio.to_thread(next, chunks, None)
                result = await self._replica.propose(c.RestoreChunk(restore_id, chunk, last=following is None))
                if isinstance(result, DiscoveryError):
                    raise result
                chunk = following
        if self._replica.leader_ready:
            self._on_restored()

    def _leader_address(self) -> str:
        if not self._replica.leader_address:
            raise NoLeader(self._no_leader_reason())
        return self._replica.leader_address


def _read_valid_state(file: BinaryIO) -> tuple[Iterator[bytes], set[str]]:
    """Check the state of our own or of Consul's archive, and return it in our format with its features. Call this in a thread."""
    from discovery.wire import archive

    if not archive.is_from_consul(file):
        loaded = StateStore().load_snapshot(archive.read_state(file))
        file.seek(0)
        return archive.read_state(file), loaded.database.used_features
    from discovery.consul_snapshot.conversion import Conversion

    conversion = Conversion(file)
    StateStore().load_snapshot(conversion.encode())
    for loss in conversion.describe_losses():
        _log.warning("part of Consul's snapshot is not restored", extra=fields(part=loss))
    return conversion.encode(), set()
