"""Snapshots of the state: takes them to compact the log, and installs those that the leader sends.

Capturing the state is a shallow copy on the event loop. A thread encodes and writes it. `snapshot_sender` sends snapshots.
"""

import asyncio
import logging
import time
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from discovery.model.errors import RequestFailed
from discovery.model.identifiers import StateIndex
from discovery.raft.errors import InvariantViolated
from discovery.raft.messages import InstallSnapshot, SnapshotMeta, SnapshotProgress
from discovery.state.store import LoadedSnapshot, StateStore
from discovery.storage.snapshots import Receiver, SnapshotStore
from discovery.tasks import BackgroundTasks, run_in_steps
from discovery.telemetry import Metrics, fields
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport.raft.snapshots import SnapshotRefused

from .replica import Replica

_CHUNK_PAUSE: Final = 0.001
"""Seconds. About the time it takes to encode a chunk."""


class SnapshotPolicy(msgspec.Struct, frozen=True):
    """Conditions for taking a snapshot."""

    threshold: int = 16384
    """Number of commands since the last snapshot."""
    interval: float = 30.0
    """Seconds between two checks of the threshold."""
    trailing: int = 10000
    """Number of commands that remain in the log, so that a slow follower does not need the snapshot."""


class Snapshots:
    """Owner of the snapshot files of this server."""

    def __init__(
        self,
        *,
        replica: Replica,
        store: StateStore,
        files: SnapshotStore,
        policy: SnapshotPolicy,
        metrics: Metrics,
        log: logging.Logger,
    ) -> None:
        self._replica = replica
        self._store = store
        self._files = files
        self.policy = policy
        self._metrics = metrics
        self._log = log
        self._progress_log = RateLimitedLog(log)
        self._last_index = StateIndex(store.index)
        """State index of the last snapshot."""
        self._lock = asyncio.Lock()
        self._installing = False
        self._loaded: LoadedSnapshot | None = None
        """Received state that replaces the present one when the replica requests it."""
        self._interrupted: Receiver | None = None
        """Partial snapshot of a transfer whose connection was lost."""
        self._log_too_large = asyncio.Event()
        self._tasks = BackgroundTasks()
        replica.hooks.install_snapshot = self._start_install
        replica.hooks.log_too_large = self._log_too_large.set

    def start(self) -> None:
        self._tasks.spawn(self._take_when_due())

    async def stop(self) -> None:
        """Cancel all work. The next start removes partial files."""
        await self._tasks.cancel_all()
        if self._interrupted is not None:
            self._interrupted.abort()
            self._interrupted = None

    # --- Take ---

    async def _take_when_due(self) -> None:
        while True:
            try:
                # Not `wait_for`: in Python 3.11 it may swallow a cancellation.
                async with asyncio.timeout(self.policy.interval):
                    await self._log_too_large.wait()
            except TimeoutError:
                pass
            if self._log_too_large.is_set() or self._store.index - self._last_index >= self.policy.threshold:
                await self.take()
            self._log_too_large.clear()

    async def take(self) -> None:
        """Take a snapshot and compact the log. If this fails, log the error and leave log and older snapshots unchanged."""
        async with self._lock:
            await self._prepare_capture()
            if self._installing or self._replica.applied_index == 0 or self._replica.apply_failure:
                return
            try:
                await self._take()
            except OSError as error:
                self._log.error("failed to take a snapshot, the log is not compacted", extra=fields(error=error))

    async def _prepare_capture(self) -> None:
        """Do the slow part of a capture in steps. The caller must then capture the state without another `await`."""
        await self._replica.finish_entry()
        await run_in_steps(self._store.prepare_catalog_reads())
        await self._replica.finish_entry()

    async def _take(self) -> None:
        clock = time.monotonic
        started = clock()
        meta, index, view = self._replica.describe_snapshot(), StateIndex(self._store.index), self._store.capture()
        captured = clock()
        finished = await asyncio.to_thread(self._files.save, meta, _throttle(view.chunks()))
        self._metrics.raft_fsm_snapshot.observe(captured - started)
        self._metrics.fsm_persist.observe(clock() - captured)
        self._replica.compact(finished, self.policy.trailing)
        self._last_index = index
        self._metrics.raft_snapshot_take.observe(clock() - started)
        seconds, capture_seconds = round(clock() - started, 3), round(captured - started, 3)
        self._log.info(
            "snapshot taken",
            extra=fields(index=finished.index, bytes=finished.size, seconds=seconds, capture_seconds=capture_seconds),
        )
        await run_in_steps(view.release())

    async def capture(self) -> tuple[SnapshotMeta, StateIndex, Iterator[bytes]]:
        """Return the metadata, the state index and the encoded chunks of the current state. Raises `RequestFailed`."""
        await self._prepare_capture()
        if self._installing:
            raise RequestFailed("a snapshot is being installed")
        return self._replica.describe_snapshot(), StateIndex(self._store.index), self._store.capture().chunks()

    # --- Receive and install ---

    def receive(self, sender: str, meta: bytes) -> "_IncomingSnapshot":
        """Accept a snapshot from the leader. `meta` is an encoded `InstallSnapshot`. Raises an exception if not."""
        try:
            header = msgspec.msgpack.decode(meta, type=InstallSnapshot)
        except (ValueError, RecursionError) as error:
            raise SnapshotRefused(f"malformed metadata: {error}") from None
        if header.sender != sender:
            raise SnapshotRefused(f"server {sender} sends a snapshot in the name of {header.sender}")
        self._replica.check_snapshot(header)
        if self._installing:
            raise SnapshotRefused("another snapshot is being installed")
        if header.meta.index <= self._replica.applied_index:
            # Raft's reply tells the leader which entries are applied here.
            self._replica.receive([header])
            raise SnapshotRefused(f"all entries up to index {self._replica.applied_index} are applied already")
        self._log.info("receiving snapshot", extra=fields(sender=sender, index=header.meta.index, bytes=header.meta.size))
        return _IncomingSnapshot(self, self._replica, self._open_receiver(header.meta), header)

    def load(self, receiver: Receiver) -> LoadedSnapshot:
        """Verify and decode a received snapshot completely. Changes neither the state nor the stored snapshots.

        May run in another thread. Raises `CorruptSnapshot` and `InvalidSnapshot`.
        """
        return self._store.load_snapshot(receiver.read_chunks())

    def install(self, header: InstallSnapshot, loaded: LoadedSnapshot) -> None:
        """Pass a verified and stored snapshot to the replica, which replaces the state if it still needs the snapshot."""
        self._loaded = loaded
        self._replica.receive([header])
        if self._replica.installing != header.meta:
            self._loaded = None

    def _open_receiver(self, meta: SnapshotMeta) -> Receiver:
        """Resume the interrupted transfer if it was of the same snapshot. Otherwise start a new one."""
        interrupted, self._interrupted = self._interrupted, None
        if interrupted is not None and interrupted.meta == meta:
            self._log.info("resuming interrupted snapshot transfer", extra=fields(index=meta.index, offset=interrupted.offset))
            return interrupted
        if interrupted is not None:
            interrupted.abort()
        return self._files.receive(meta)

    def log_progress(self, receiver: Receiver) -> None:
        self._progress_log.info("receiving snapshot", received_bytes=receiver.offset, total_bytes=receiver.meta.size)

    def keep_interrupted(self, receiver: Receiver) -> None:
        """Keep a partial snapshot, so that the leader can resume the transfer."""
        if self._interrupted is not None:
            self._interrupted.abort()
        self._interrupted = receiver

    def _start_install(self, meta: SnapshotMeta) -> None:
        """Install a received snapshot in the background.

        Until the end, the state is ahead of the index that Raft counts as applied. No snapshot must be captured then.
        """
        loaded, self._loaded = self._loaded, None
        if loaded is None:
            raise InvariantViolated(f"snapshot {meta.index} is to be installed, but was not received")
        self._installing = True
        started = time.monotonic()
        self._tasks.spawn(run_in_steps(self._store.install_snapshot(loaded)))
        self._last_index = StateIndex(self._store.index)
        self._metrics.raft_fsm_restore.observe(time.monotonic() - started)

        def on_log_restarted() -> None:
            self._installing = False
            self._replica.snapshot_installed(meta)
            self._log.info("snapshot installed", extra=fields(index=meta.index))

        self._replica.restart_log_after(meta, on_log_restarted)


def _throttle(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Pause after each chunk.

    Encoding competes with the event loop for the interpreter lock, and all servers take their snapshots at about the same time. A
    snapshot is not urgent.
    """
    for chunk in chunks:
        yield chunk
        time.sleep(_CHUNK_PAUSE)


class _IncomingSnapshot:
    """Snapshot that the leader is sending. Implements `transport.raft.snapshots.SnapshotSink`."""

    def __init__(self, owner: Snapshots, replica: Replica, receiver: Receiver, header: InstallSnapshot) -> None:
        self._owner = owner
        self._replica = replica
        self._receiver = receiver
        self._header = header
        self._writing = False

    @property
    def offset(self) -> int:
        return self._receiver.offset

    async def write(self, data: bytes) -> None:
        self._writing = True
        await asyncio.to_thread(self._receiver.write, self._receiver.offset, data)
        self._writing = False
        self._owner.log_progress(self._receiver)
        header = self._header
        self._replica.receive([SnapshotProgress(sender=header.sender, target=header.target, term=header.term)])

    async def finish(self) -> None:
        """Install the snapshot, if it is valid and the sender still leads."""
        self._writing = True
        loaded = await asyncio.to_thread(self._owner.load, self._receiver)
        self._replica.check_snapshot(self._header)
        await asyncio.to_thread(self._receiver.finish)
        self._owner.install(self._header, loaded)

    def pause(self) -> None:
        """Keep the partial snapshot so that the transfer can resume. Discard it if a thread is still writing to it."""
        if self._writing:
            self._receiver.abort()
        else:
            self._owner.keep_interrupted(self._receiver)

    def abort(self) -> None:
        self._receiver.abort()
