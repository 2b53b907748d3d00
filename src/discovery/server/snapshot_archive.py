"""Snapshot archives for operators: `consul snapshot save` and `consul snapshot restore`."""

import asyncio
import os
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import BinaryIO, Final

from discovery.acl.permissions import ACL, Access
from discovery.base.errors import Moved, NoLeader, RequestFailed
from discovery.model.feature import Schema
from discovery.model.rpc.delegate import ArchiveSink
from discovery.model.rpc.requests import QueryMeta
from discovery.raft.messages import SnapshotMeta
from discovery.replication.replica import Replica
from discovery.replication.snapshots import Snapshots
from discovery.server.leader.restores import Restores
from discovery.storage.archive_file import ArchiveFile, require_space
from discovery.tasks import RAFT_THREADS, MinimumRate, run_in_steps, runtime
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.datacenters import DatacenterForwarder
from discovery.transport.rpc.forwarder import as_discovery_errors
from discovery.transport.rpc.snapshots import restore_snapshot, save_snapshot
from discovery.wire import archive

from .access.guard import Guard
from .external_data import FindExternalData

_MAX_DOWNLOADS: Final = 4
"""Maximum number of archives that clients download at once. Each download keeps the old versions of changed rows in memory."""
_QUEUE_SECONDS: Final = 60.0
_MOVE_WAIT_SECONDS: Final = 120.0
"""Maximum time for which a save is retried while data is moving between Raft groups."""
_MOVE_RETRY_SECONDS: Final = 0.2

_MAX_CONCURRENT: Final = 4


class ArchiveReceiver:
    """Stores archives in `directory` and verifies them before their use. Only a few at a time, because they need disk space."""

    def __init__(self, schema: Schema, directory: Path) -> None:
        self._schema = schema
        self._directory = directory
        self._receiving = 0

    @asynccontextmanager
    async def receive(self, chunks: AsyncIterable[bytes]) -> AsyncIterator[BinaryIO]:
        """Yield a file with a verified archive, or with a file of another product. It is deleted afterwards.

        Raises `RequestFailed`.
        """
        if self._receiving >= _MAX_CONCURRENT:
            raise RequestFailed(f"{_MAX_CONCURRENT} other snapshots are being restored, try again later")
        self._receiving += 1
        try:
            async with AsyncExitStack() as files:
                file = await files.enter_async_context(self._store(chunks))
                # The HTTP API has compressed a file that is not an archive.
                if self._schema.find_format(await self._run(archive.peek_compressed, file)):
                    file = await files.enter_async_context(self._store(self._read(archive.decompress(file))))
                    size = (await self._run(os.fstat, file.fileno())).st_size
                else:
                    size = (await self._run(archive.verify, file)).size
                # The state is written to the log, on the same disk.
                await self._run(require_space, self._directory, size)
                yield file
        finally:
            self._receiving -= 1

    @asynccontextmanager
    async def _store(self, chunks: AsyncIterable[bytes]) -> AsyncIterator[BinaryIO]:
        writer, file = await self._run(self._create_file)
        try:
            async for chunk in chunks:
                await self._run(writer.write, chunk)
            await self._run(writer.finish)
            yield file
        finally:
            # The file system needs time to free gigabytes.
            await asyncio.shield(RAFT_THREADS.run(_close, writer, file))

    def _create_file(self) -> tuple[ArchiveFile, BinaryIO]:
        """Create a temporary file, and return a writer and a reader for it.

        It is unlinked at once, so a crash leaves nothing behind.
        """
        writer = ArchiveFile(self._directory / f"restore-{runtime.create_uuid()}.tmp")
        try:
            return writer, writer.path.open("rb")
        finally:
            writer.path.unlink()

    async def _run[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run an operation on the file in a thread. Raises `RequestFailed`."""
        try:
            return await RAFT_THREADS.run(function, *args, **kwargs)
        except OSError as error:
            raise RequestFailed(f"cannot store the snapshot in {self._directory}: {error.strerror}") from None

    async def _read(self, chunks: Iterator[bytes]) -> AsyncIterator[bytes]:
        while chunk := await self._run(next, chunks, b""):
            yield chunk


def _close(writer: ArchiveFile, file: BinaryIO) -> None:
    writer.discard()
    file.close()


class SnapshotArchive:
    """Saves and restores the state of any datacenter. Forwards requests that this server cannot execute itself.

    `no_leader_reason` explains why there is no leader. An archive contains all tokens, so `guard` requires the permission to
    change tokens. `guard` is None if ACLs are disabled. Received archives are stored in `directory`.
    """

    def __init__(
        self,
        *,
        datacenter: str,
        replica: Replica,
        snapshots: Snapshots,
        directory: Path,
        dialer: Dialer,
        forwarder: DatacenterForwarder,
        no_leader_reason: Callable[[], str],
        restores: Restores,
        find_external_data: FindExternalData,
        guard: Guard | None,
    ) -> None:
        self._datacenter = datacenter
        self._replica = replica
        self._snapshots = snapshots
        self._dialer = dialer
        self._forwarder = forwarder
        self._no_leader_reason = no_leader_reason
        self._restores = restores
        self._find_external_data = find_external_data
        self._guard = guard
        self._archives = ArchiveReceiver(replica.reader.schema, directory)
        self._downloads = asyncio.Semaphore(_MAX_DOWNLOADS)

    async def save(self, sink: ArchiveSink, *, datacenter: str, token: str, stale: bool) -> None:
        """Write an archive of the state to `sink`.

        With `stale`, any server may write its own state. A server whose state is not up to date does so only if there is no
        leader, because its state may then be all that is left.
        """
        stale = stale and (self._replica.freshness.condition.stale_reads == "own" or not self._replica.known_leader)
        if datacenter not in ("", self._datacenter):
            await self._forwarder.save_snapshot(sink, datacenter, token=token, stale=stale)
        elif not stale and not self._replica.is_leader:
            leader = self._leader_address()
            call = save_snapshot(self._dialer, leader, sink, datacenter=self._datacenter, token=token, stale=False)
            await as_discovery_errors(call)
        else:
            if not stale:
                await self._replica.barriers.confirm_leadership()
            await self._require_permission(token)
            await self._serve_download(sink)

    async def _serve_download(self, sink: ArchiveSink) -> None:
        try:
            async with asyncio.timeout(_QUEUE_SECONDS):
                await self._downloads.acquire()
        except TimeoutError:
            raise RequestFailed(f"{_MAX_DOWNLOADS} other snapshots are being saved, try again later") from None
        try:
            await self.save_own_state(sink)
        finally:
            self._downloads.release()

    async def save_own_state(self, sink: ArchiveSink) -> None:
        """Write an archive of this server's state to `sink`. The caller checks permissions and consistency.

        The archive begins with its size, so the state is encoded twice: once to measure it, and once to send it. That way the
        archive need not be held in memory or on disk. Raises `RequestFailed`.
        """
        deadline = runtime.monotonic() + _MOVE_WAIT_SECONDS
        while True:
            try:
                return await self._try_to_save(sink)
            except Moved as error:
                if runtime.monotonic() > deadline:
                    raise RequestFailed(f"{error}; tried for {_MOVE_WAIT_SECONDS:g} s") from None
            await asyncio.sleep(_MOVE_RETRY_SECONDS)

    async def _try_to_save(self, sink: ArchiveSink) -> None:
        """Make one attempt to write an archive.

        Raises `RequestFailed`, or `Moved` if nothing was written and a retry may succeed.
        """
        position, view = await self._snapshots.capture()
        drops = self._replica.reader.drops
        rate = MinimumRate()

        async def send(pieces: Iterator[bytes]) -> None:
            while piece := await asyncio.to_thread(next, pieces, b""):
                if self._replica.reader.drops != drops:
                    # The view would keep the whole old state in memory.
                    raise RequestFailed("the state was replaced while the snapshot was saved, try again")
                if not await rate.wait(sink.write(piece), len(piece)):
                    raise RequestFailed(f"the snapshot is read too slowly, expected {rate.BYTES_PER_SECOND} bytes per second")

        async with AsyncExitStack() as views:
            views.push_async_callback(run_in_steps, view.release())
            external = await self._find_external_data(view.capabilities)
            attachment = await views.enter_async_context(external.attach(view)) if external else None
            size = await run_in_steps(view.measure()) + (attachment.size if attachment else 0)
            last_contact = int(self._replica.freshness.last_contact() * 1e9)
            await sink.start(QueryMeta(index=view.index, known_leader=self._replica.known_leader, last_contact=last_contact))
            packer = archive.Packer(_describe(position, view.index, size))
            await send(packer.add(view.chunks()))
            if attachment:
                async for chunk in attachment.chunks:
                    await send(packer.add([chunk]))
            await send(packer.finish())

    async def restore(self, chunks: AsyncIterable[bytes], *, datacenter: str, token: str) -> None:
        """Replace the whole state by that of an archive. Reject a corrupt archive before anything changes."""
        await self._require_permission(token)
        if datacenter not in ("", self._datacenter):
            await self._forwarder.restore_snapshot(chunks, datacenter, token=token)
        elif self._replica.is_leader:
            async with self._archives.receive(chunks) as file:
                await self._restores.restore(file)
        else:
            leader = self._leader_address()
            await as_discovery_errors(restore_snapshot(self._dialer, leader, chunks, datacenter=self._datacenter, token=token))

    async def _require_permission(self, token: str) -> None:
        if self._guard is not None:
            await self._guard.require(token, ACL, Access.WRITE)

    def _leader_address(self) -> str:
        if not self._replica.leader_address:
            raise NoLeader(self._no_leader_reason())
        return self._replica.leader_address


class RemoteSnapshots:
    """Snapshot requests that arrive at the server port. `check` gets their token, and raises an error to reject them."""

    def __init__(self, archive: SnapshotArchive, check: Callable[[str], Awaitable[None]]) -> None:
        self._archive = archive
        self._check = check

    async def save_snapshot(self, sink: ArchiveSink, *, datacenter: str, token: str, stale: bool) -> None:
        await self._check(token)
        await self._archive.save(sink, datacenter=datacenter, token=token, stale=stale)

    async def restore_snapshot(self, archive: AsyncIterable[bytes], *, datacenter: str, token: str) -> None:
        await self._check(token)
        await self._archive.restore(archive, datacenter=datacenter, token=token)


def _describe(position: SnapshotMeta, index: int, size: int) -> archive.ArchiveMeta:
    servers = [
        {"Suffrage": 0 if server.voter else 1, "ID": server.id, "Address": server.address}
        for server in position.configuration.servers
    ]
    return archive.ArchiveMeta(
        version=archive.OWN_VERSION,
        id=f"{position.term}-{index}-{int(runtime.time() * 1000)}",
        index=index,
        term=position.term,
        peers=None,
        configuration={"Servers": servers},
        configuration_index=position.configuration_index,
        size=size,
    )
