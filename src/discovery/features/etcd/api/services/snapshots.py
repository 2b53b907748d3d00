"""The methods of the Maintenance service that read the whole store: snapshots and hashes."""

import asyncio
import logging
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager
from hashlib import sha256
from typing import Final

from discovery.features.etcd.api import messages as m
from discovery.features.etcd.api.export import bbolt
from discovery.features.etcd.api.export.buckets import StoreView, hash_buckets
from discovery.features.etcd.state.errors import EtcdError
from discovery.tasks import MinimumRate, Pauses, run_in_steps
from discovery.telemetry import fields
from discovery.transport.grpc.calls import Call, Router
from discovery.wire.grpc import GrpcError, Status

from .context import Context, parse

_log = logging.getLogger(__name__)

_BLOB_BYTES: Final = 32 * 1024
_MAX_VIEWS: Final = 4
"""Calls that run at once. Each keeps versions in memory that a compaction would free."""
_STALL_SECONDS: Final = 60
_CATCH_UP_SECONDS: Final = 2


class SnapshotService:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._backend = context.backend
        self._view_slots = asyncio.Semaphore(_MAX_VIEWS)

    def add_to(self, router: Router) -> None:
        router.add_unary("/etcdserverpb.Maintenance/Hash", self._hash)
        router.add_unary("/etcdserverpb.Maintenance/HashKV", self._hash_keys)
        router.add_server_stream("/etcdserverpb.Maintenance/Snapshot", self._send_snapshot)

    async def _hash(self, _data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        async with self._open_view(call) as view:
            checksum = await run_in_steps(hash_buckets(view.data_buckets()))
            return self._context.encode(m.HashResponse(hash=checksum), view.revision)

    async def _hash_keys(self, data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        requested = parse(m.HashKVRequest, data).revision
        async with self._open_view(call, requested) as view:
            revision = requested if requested > 0 else view.revision
            checksum = await run_in_steps(hash_buckets(view.key_buckets(revision)))
            response = m.HashKVResponse(hash=checksum, compact_revision=view.compact_revision, hash_revision=revision)
            return self._context.encode(response, view.revision)

    async def _send_snapshot(self, _data: bytes, call: Call) -> None:
        self._context.admit(call)
        backend = self._backend
        async with self._open_view(call) as view:
            store = backend.store
            rate = MinimumRate()
            voter_ids = [member.id for member in backend.roster.members if member.has_vote]
            buckets = view.file_buckets(backend.status().applied_index, backend.term, voter_ids)
            layout = await run_in_steps(bbolt.measure(buckets))
            remaining = layout.size
            digest = sha256()
            pauses = Pauses()
            for blob in _split_into_blobs(bbolt.encode_file(buckets, layout)):
                digest.update(blob)
                remaining -= len(blob)
                call.send(self._context.encode(m.SnapshotResponse(remaining_bytes=remaining, blob=blob), view.revision))
                if not await rate.wait(_wait_for_client(call), len(blob)):
                    raise GrpcError(Status.ABORTED, f"the client reads less than {rate.BYTES_PER_SECOND} bytes per second")
                # Fails if a restore has replaced the store. The view would keep all of the old one in memory.
                store.keyspace.check_retained(store.revision)
                await pauses.pause_if_due()
            call.send(self._context.encode(m.SnapshotResponse(blob=digest.digest()), view.revision))
            _log.info("etcd snapshot sent", extra=fields(revision=view.revision, size=layout.size))

    @asynccontextmanager
    async def _open_view(self, call: Call, needed_revision: int = 0) -> AsyncIterator[StoreView]:
        """Capture the current state. Raises `EtcdError` if `needed_revision` is compacted or in the future."""
        await self._catch_up()
        async with self._view_slots:
            store = self._backend.store
            # Authentication or the roles may have changed while the call waited.
            store.authorizer.require_root(call.caller)
            store.keyspace.resolve(needed_revision, store.revision)
            view = StoreView(store)
            try:
                await run_in_steps(view.prepare())
                yield view
            finally:
                self._context.tasks.spawn(run_in_steps(view.release()))

    async def _catch_up(self) -> None:
        """Wait for all acknowledged writes if that is possible. Operators also need a snapshot when the quorum is lost."""
        if not self._backend.has_caught_up:
            await self._backend.barrier()
            return
        try:
            async with asyncio.timeout(_CATCH_UP_SECONDS):
                await self._backend.barrier()
        except TimeoutError, EtcdError:
            _log.warning(
                "no leader has confirmed the state of this server, its etcd snapshot or hash may be missing recent writes"
            )


async def _wait_for_client(call: Call) -> None:
    try:
        async with asyncio.timeout(_STALL_SECONDS):
            await call.drain()
    except TimeoutError:
        raise GrpcError(Status.ABORTED, f"the client has not read the snapshot for {_STALL_SECONDS} seconds; try again") from None


def _split_into_blobs(parts: Iterable[bytes]) -> Iterator[bytes]:
    pending = bytearray()
    for part in parts:
        pending += part
        while len(pending) >= _BLOB_BYTES:
            yield bytes(pending[:_BLOB_BYTES])
            del pending[:_BLOB_BYTES]
    if pending:
        yield bytes(pending)
