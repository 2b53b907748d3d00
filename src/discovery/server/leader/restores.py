"""Restores of the whole state. The leader writes it to the log in chunks, so that all servers replace it at the same index.

Each server verifies the chunks while it applies them. At the last one it drops its state, and loads the chunks from its log.
"""

import asyncio
import logging
import os
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import nullcontext
from functools import partial
from typing import BinaryIO, Final

from discovery.base.errors import DiscoveryError, NoLeader, OutcomeUnknown, RequestFailed
from discovery.model import commands as c
from discovery.replication.replica import Replica
from discovery.server.external_data import FindExternalData
from discovery.state.snapshot import InvalidSnapshot, split_snapshots
from discovery.state.store import verify_backup
from discovery.tasks import RAFT_THREADS, load_module, runtime
from discovery.telemetry import fields
from discovery.wire.archive import read_start, read_state

from .leader_tasks import MainLeaderTasks

_log = logging.getLogger(__name__)

_CHUNK_BYTES: Final = 768 * 1024
"""Bytes of a restore chunk, except the last. It is over half of a log entry's limit, so each chunk gets its own entry."""
_CHUNKS_IN_FLIGHT: Final = 8


class Restores:
    """Executes restores on the leader, one at a time. `announce` asks the agents to sync with the restored catalog.

    `check` gets the capabilities of a verified backup and a reader of its bytes, and raises `DiscoveryError` to reject it.
    """

    def __init__(
        self,
        replica: Replica,
        leader_tasks: MainLeaderTasks,
        find_external_data: FindExternalData,
        check: Callable[[Collection[str], Callable[[], Iterator[bytes]]], Awaitable[None]],
        announce: Callable[[], None],
    ) -> None:
        self._announce = announce
        self._replica = replica
        self._reader = replica.reader
        self._leader_tasks = leader_tasks
        self._find_external_data = find_external_data
        self._check = check
        self._lock = asyncio.Lock()
        leader_tasks.add(self._discard_unfinished)

    async def restore(self, archive: BinaryIO) -> None:
        """Replace the state by that of our own archive, or of a snapshot of another product.

        Raises `RequestFailed` if the state is unchanged, and the errors of `Replica.propose` for the last chunk.
        """
        schema = self._reader.schema
        size = await RAFT_THREADS.run(archive.seek, 0, os.SEEK_END)
        if foreign := schema.find_format(await RAFT_THREADS.run(read_start, archive)):
            conversion = await RAFT_THREADS.run((await load_module(foreign.module)).Conversion, archive)
            for loss in conversion.describe_losses():
                _log.warning(f"part of {foreign.program}'s snapshot is not restored", extra=fields(part=loss))
            await self._restore_snapshots(conversion.encode, size)
        else:
            await self._restore_snapshots(partial(_read_state, archive), size)

    async def _restore_snapshots(self, read: Callable[[], Iterator[bytes]], archive_bytes: int) -> None:
        """Restore the state, and any data that a feature stores outside the state.

        Each call of `read` returns a new iterator over the bytes of the archive's snapshots.
        """
        used_capabilities, *others = await RAFT_THREADS.run(verify_backup, self._reader.schema, read(), archive_bytes)
        if others and not await self._find_external_data(used_capabilities):
            raise InvalidSnapshot("there is data after the footer")
        old_and_new = await self._reader.read(lambda store: used_capabilities | store.used_capabilities)
        external = await self._find_external_data(old_and_new)
        self._require_capabilities(used_capabilities)
        await self._check(used_capabilities, read)
        # Another leader discards the external data of an unfinished restore.
        term = self._replica.term
        async with external.restore(split_snapshots(read())) if external else nullcontext():
            await self._write_chunks(await RAFT_THREADS.run(lambda: next(split_snapshots(read()))), term)
            self._announce()

    async def replace_state(self, chunks: Iterator[bytes], used_capabilities: Iterable[str]) -> None:
        """Replace the state by a verified snapshot, whose chunks are read in a thread. Raises what `restore` raises."""
        self._require_capabilities(used_capabilities)
        await self._write_chunks(chunks, self._replica.term)

    def _require_capabilities(self, names: Iterable[str]) -> None:
        for name in names:
            self._replica.hooks.require_capability(self._reader.schema.capabilities[name])

    async def _write_chunks(self, chunks: Iterator[bytes], term: int) -> None:
        async with self._lock:
            restore_id = runtime.create_uuid()
            proposed: deque[asyncio.Future[RequestFailed | None]] = deque()
            pending = bytearray()
            try:
                while chunk := await RAFT_THREADS.run(_take_chunk, chunks, pending):
                    await _wait_for_results(proposed, remaining=_CHUNKS_IN_FLIGHT - 1)
                    proposed.append(self._propose(c.RestoreChunk(restore_id, chunk, last=False), term))
                await _wait_for_results(proposed, remaining=0)
                proposed.append(self._propose(c.RestoreChunk(restore_id, b"", last=True, unix_seconds=runtime.time()), term))
            except NoLeader, OutcomeUnknown:
                # Only the last chunk changes the state, so the outcome is known.
                reason = self._replica.space.describe() or "the leader changed"
                raise RequestFailed(f"restore interrupted: {reason}; the state is unchanged, repeat the restore") from None
            # The leader's tasks would take the dropped state for the real one, and they must start again with the new one.
            self._leader_tasks.stop()
            proposed[0].add_done_callback(
                lambda _: self._leader_tasks.start_after_restore() if self._replica.leader_ready else None
            )
            await _wait_for_results(proposed, remaining=0)

    def _propose(self, command: c.RestoreChunk, term: int) -> asyncio.Future[RequestFailed | None]:
        """Propose a chunk of a restore.

        Raise `NoLeader` if the term is no longer `term`, because earlier chunks may be missing.
        """
        if self._replica.term != term:
            raise NoLeader
        return self._replica.propose(command)

    async def _discard_unfinished(self) -> None:
        """Discard an unfinished restore that failed or that an earlier leader began.

        As long as a restore is unfinished, no server can compact its log.
        """
        if await self._reader.read(lambda store: store.is_restoring) and not self._lock.locked():
            # An empty snapshot is invalid, so all servers reject it and forget the chunks before it.
            await self._replica.propose(c.RestoreChunk(runtime.create_uuid(), b"", last=True))
            _log.warning("unfinished restore discarded, the state is unchanged; repeat the restore if it is still needed")


def _read_state(archive: BinaryIO) -> Iterator[bytes]:
    archive.seek(0)
    yield from read_state(archive)


async def _wait_for_results(proposed: deque[asyncio.Future[RequestFailed | None]], *, remaining: int) -> None:
    """Wait until at most `remaining` commands are in progress. Raise the error of one that has failed."""
    while proposed and (len(proposed) > remaining or proposed[0].done()):
        result = await asyncio.shield(proposed.popleft())
        if isinstance(result, DiscoveryError):
            raise result


def _take_chunk(pieces: Iterator[bytes], pending: bytearray) -> bytes:
    """Return the data for the next log entry, or empty bytes at the end. `pending` keeps the rest of the last piece."""
    while len(pending) < _CHUNK_BYTES and (piece := next(pieces, None)) is not None:
        pending += piece
    chunk = bytes(pending[:_CHUNK_BYTES])
    del pending[:_CHUNK_BYTES]
    return chunk
