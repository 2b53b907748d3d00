"""Snapshots of the state: taking them to shorten the log, and installing those that the leader sends.

The Raft log grows with every write, even with deletions. A *snapshot* is a file with the whole state after one log entry. Once it
is on the disk, the entries up to that one can be deleted, which is called *compaction*. A follower that needs deleted entries
gets the snapshot instead (`snapshot_sender`).

The rule for taking a snapshot is that it must not stall the server. The event loop only *captures* the state, which means making
a shallow copy, and a thread encodes that copy. For example:

1. The periodic check finds that a snapshot is due (`log_retention.decide_snapshot`). The server has applied entry 900.
2. The event loop captures the state, and continues with entry 901.
3. A thread encodes the copy and writes the file, with a pause after each chunk. It also decodes each chunk again. If the
   snapshot could not be loaded, the file is discarded, and the log and the older snapshots remain.
4. The log is compacted up to entry 900, except for some *trailing* entries, which let a slow follower catch up without the
   snapshot.

Encoding on the event loop would delay heartbeats and cause elections. Encoding the live state in a thread would mix the results
of different entries.

A received snapshot is first stored and verified. Only then does the follower drop its state, load the snapshot, and restart its
log after it. So a corrupt transfer changes nothing. An interrupted transfer can be resumed.

Compaction alone does not make the files smaller. A server returns disk space to the file system when half of its data has been
deleted, and while its disk is almost full. It then takes a snapshot if that is smaller than the stored data, and deletes the
older snapshots and the log before the new one.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator
from typing import Final

import msgspec

from discovery.base.errors import RequestFailed
from discovery.raft.messages import InstallSnapshot, SnapshotMeta, SnapshotProgress
from discovery.state.snapshot import InvalidSnapshot, Rows, Snapshot
from discovery.state.store import StateStore, pass_verified, verify_snapshot
from discovery.storage.errors import CorruptSnapshot
from discovery.storage.snapshots import Receiver, SnapshotStore
from discovery.tasks import RAFT_THREADS, BackgroundTasks, ReadAhead, keep_running, run_in_steps, runtime
from discovery.telemetry import Metrics, fields
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport.raft.snapshots import SnapshotRefused

from .condition import Condition
from .log_retention import LastSnapshot, Situation, StateSize, decide_snapshot
from .replica import MessageRefused, Replica

_CHUNK_PAUSE: Final = 0.001
"""Seconds to pause after each chunk of a snapshot. This is about the time it takes to encode a chunk."""
_CHECK_INTERVAL: Final = 1.0
"""Maximum seconds between two checks of the size of the log."""
_RETRY_FACTOR: Final = 10
"""Pause after a failed snapshot, as a multiple of its duration. Each attempt may fill the disk again."""
_LOW_SPACE_INTERVAL: Final = 60.0
"""Seconds between snapshots on an almost full disk, even if the estimated size of the state has not fallen.

The estimate misses some deletions, such as those of prepared queries.
"""


class SnapshotPolicy(msgspec.Struct, frozen=True):
    """Conditions for taking a snapshot."""

    threshold: int = 16384
    """Number of commands since the last snapshot that a new one requires. Fewer suffice if they are large (`log_retention`)."""
    interval: float = 30.0
    """Seconds between two checks of whether `threshold` has been reached."""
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
        self._compaction = replica.compaction
        self._store = store
        self._files = files
        self.policy = policy
        self.capture_lock_delays: Callable[[], Rows] = lambda: tuple
        """Hook that returns the running lock-delays, which depend on the clock and so are not in the store."""
        self._metrics = metrics
        self._log = log
        self._progress_log = RateLimitedLog(log)
        self._measure_state = replica.reader.poll(_measure, _measure(store))
        self._last = LastSnapshot(replica.snapshot.size if replica.snapshot else 0, self._measure_state(), runtime.monotonic())
        self._is_compacted = True
        """False while the log still has old entries that were kept only because lagging followers need them."""
        self._retry_at = 0.0
        self._refresh_at = runtime.monotonic() + _LOW_SPACE_INTERVAL
        """Monotonic time from which an almost full disk causes a snapshot, even if no saving is expected."""
        self._failed_share = 0.0
        """Estimated size of the last failed snapshot, divided by the disk space that it was allowed to use."""
        self._peak_bytes = max(self._last.bytes, replica.compaction.unused_bytes)
        """Largest size of the state since disk space was last returned to the file system.

        It is compared with the current size to notice deletions. At the start, unused space in the log file counts as deleted
        data.
        """
        self._must_shrink = False
        """Whether so much data was deleted that the files must be made smaller, and that has not been done yet."""
        self._lock = asyncio.Lock()
        self._opening = asyncio.Lock()
        self._installation: asyncio.Task[None] | None = None
        """Task that verifies and installs the last received snapshot."""
        self._installed = asyncio.Event()
        self._interrupted: Receiver | None = None
        """Partial snapshot of a transfer whose connection was lost."""
        self._tasks = BackgroundTasks()
        replica.compaction.on_grown = self._record_peak
        replica.space.estimate_snapshot = self._estimate_reserve

    def start(self) -> None:
        self._tasks.spawn(keep_running(self._take_when_due))

    async def stop(self) -> None:
        """Cancel all work. The next start removes partial files."""
        await self._tasks.cancel_all()
        await self._discard_interrupted()

    # --- Take ---

    async def _take_when_due(self) -> None:
        checked_at = runtime.monotonic()
        while True:
            await asyncio.sleep(min(self.policy.interval, _CHECK_INTERVAL))
            if self._interrupted is not None and self._interrupted.meta.index <= self._replica.applied_index:
                await self._discard_interrupted()
            await self._replica.applier.finish_entry()
            now = runtime.monotonic()
            snapshot = self._replica.snapshot
            if checks_threshold := now - checked_at >= self.policy.interval:
                checked_at = now
            if self._is_outdated():
                continue
            decision = decide_snapshot(self._describe_situation(now, checks_threshold=checks_threshold))
            self._peak_bytes = decision.peak_bytes
            self._must_shrink |= decision.must_shrink
            if decision.is_due:
                await self.take()
            elif snapshot is not None and snapshot.index <= self._replica.applied_index:
                if self._needs_space():
                    await self._remove_older(snapshot)
                if self._needs_space() or not self._is_compacted:
                    self._compact(snapshot)

    def _compact(self, snapshot: SnapshotMeta) -> None:
        was_compacted = self._is_compacted
        needs_space = self._needs_space()
        can_shrink = needs_space and self._compaction.can_shrink(snapshot)
        self._is_compacted = self._compaction.compact(snapshot, 0 if can_shrink else self.policy.trailing, shrinks=needs_space)
        if self._is_compacted and can_shrink:
            self._must_shrink = False
        if self._is_compacted and not was_compacted:
            self._log.info("log compacted behind the snapshot", extra=fields(index=snapshot.index))

    async def _remove_older(self, snapshot: SnapshotMeta) -> None:
        try:
            await RAFT_THREADS.run(self._files.remove_older, snapshot)
        except OSError as error:
            self._progress_log.warning("failed to delete an old snapshot, check the disk", error=error)

    def _needs_space(self) -> bool:
        return self._must_shrink or self._replica.space.is_low

    def _record_peak(self) -> None:
        self._peak_bytes = max(self._peak_bytes, self._estimate_bytes())

    def _estimate_bytes(self) -> int:
        return self._last.estimate_next_bytes(self._measure_state())

    def _estimate_reserve(self) -> int:
        """Return the bytes to keep free for a snapshot: half of the state's largest size, but at most its current size.

        Because the largest size counts, the reserve does not shrink until more than half of the data is deleted. Otherwise new
        writes could take the space before the snapshot that frees the deleted data is written.
        """
        size = self._estimate_bytes()
        return min(size, max(size, self._peak_bytes) // 2)

    def _estimate_share(self) -> float:
        """Return the estimated size of a new snapshot divided by the disk space that it may use. Below 1, the snapshot fits."""
        return self._estimate_bytes() / max(1, self._replica.space.snapshot_bytes)

    def _describe_situation(self, now: float, *, checks_threshold: bool) -> Situation:
        replica = self._replica
        commands, log_bytes = self._compaction.measure_log()
        return Situation(
            now=now,
            last=self._last,
            state=self._measure_state(),
            is_state_complete=not replica.freshness.condition.is_missing_state,
            peak_bytes=self._peak_bytes,
            commands=commands,
            log_bytes=log_bytes,
            measure_reclaimable_bytes=self._compaction.measure_reclaimable_bytes,
            threshold=self.policy.threshold if checks_threshold else None,
            is_space_low=replica.space.is_low,
            spare_bytes=replica.space.spare_bytes,
            share=self._estimate_share(),
            refresh_at=self._refresh_at,
            retry_at=self._retry_at,
            failed_share=self._failed_share,
        )

    async def take(self) -> None:
        """Take a snapshot and compact the log. If this fails, log the error and keep the log and the last snapshot."""
        async with self._lock:
            await self._prepare_capture()
            if (
                self._is_outdated()
                or self._replica.applied_index == 0
                or self._replica.freshness.condition is Condition.CANNOT_APPLY
            ):
                return
            started = runtime.monotonic()
            share = self._estimate_share()
            try:
                await self._take()
            except _StateReplaced:
                self._log.info("snapshot cancelled, the state is being replaced")
            except (OSError, RequestFailed) as error:
                pause = max(min(self.policy.interval, 30.0), _RETRY_FACTOR * (runtime.monotonic() - started))
                self._retry_at = runtime.monotonic() + pause
                self._failed_share = share
                self._log.error(
                    "failed to take a snapshot, the log is not compacted; check the disk and its free space"
                    if isinstance(error, OSError)
                    else "failed to take a snapshot that can be loaded, the log is not compacted; report this as a defect",
                    extra=fields(error=error, last_snapshot_bytes=self._last.bytes, retry_seconds=round(pause, 1)),
                )
            self._replica.space.new_snapshot_bytes = 0
            now = runtime.monotonic()
            self._refresh_at = now + max(_LOW_SPACE_INTERVAL, _RETRY_FACTOR * (now - started))

    def _is_outdated(self) -> bool:
        """Return whether a received snapshot or a restore is about to replace the state, so that no snapshot should be taken.

        An unfinished restore also needs its entries to stay in the log.
        """
        return self._replica.installing is not None or self._store.is_restoring

    async def _prepare_capture(self) -> None:
        """Do the slow preparation for copying the state, with pauses. The caller must then copy it without another `await`."""
        if not self._replica.installing:
            await self._replica.reader.read_in_steps(lambda store: store.catalog.node_rows.build_outdated())

    async def _take(self) -> None:
        clock = runtime.monotonic
        started = clock()
        meta = self._replica.describe_snapshot()
        state = self._measure_state()
        view = self._store.capture()
        view.is_restored = self._store.is_restored
        view.add_section("lock_delays", self.capture_lock_delays())
        captured = clock()
        drops = self._store.drops
        try:
            expected_bytes = self._last.estimate_remaining_bytes(state) + self._compaction.measure_log()[1]
            if self._replica.space.spare_bytes < expected_bytes and self._replica.snapshot is not None:
                await RAFT_THREADS.run(self._files.remove_older, self._replica.snapshot)
            chunks = self._throttle(pass_verified(self._store.schema, view.chunks()), drops)
            finished = await RAFT_THREADS.run(self._files.save, meta, self._replica.space.guard(chunks))
        except OSError, RequestFailed, _StateReplaced:
            await run_in_steps(view.release())
            raise
        self._metrics.raft_fsm_snapshot.observe(captured - started)
        self._metrics.fsm_persist.observe(clock() - captured)
        self._is_compacted = False
        self._retry_at = 0.0
        needs_space = self._needs_space()
        self._compact(finished)
        if self._replica.snapshot == finished:
            self._last = LastSnapshot(finished.size, state, started)
            if needs_space:
                self._peak_bytes = finished.size
        self._metrics.raft_snapshot_take.observe(clock() - started)
        seconds = round(clock() - started, 3)
        capture_seconds = round(captured - started, 3)
        self._log.info(
            "snapshot taken",
            extra=fields(index=finished.index, bytes=finished.size, seconds=seconds, capture_seconds=capture_seconds),
        )
        await run_in_steps(view.release())
        if needs_space or self._replica.space.spare_bytes < finished.size:
            await self._remove_older(finished)

    def _throttle(self, chunks: Iterable[bytes], drops: int) -> Iterator[bytes]:
        """Yield the chunks of a snapshot with a pause after each. Raise `_StateReplaced` if the store drops its state meanwhile.

        Continuing would keep the dropped state in memory. The pauses are needed because encoding competes with the event loop for
        the interpreter lock, and all servers take their snapshots at about the same time.
        """
        for chunk in chunks:
            if self._store.drops != drops:
                raise _StateReplaced
            yield chunk
            runtime.sleep(_CHUNK_PAUSE)

    async def capture(self) -> tuple[SnapshotMeta, Snapshot]:
        """Return the metadata and a view of the current state, which the caller releases. Raises `RequestFailed`."""
        await self._prepare_capture()
        if self._replica.installing:
            raise RequestFailed("a snapshot is being installed")
        return self._replica.describe_snapshot(), self._store.capture()

    # --- Receive and install ---

    async def receive(self, sender: str, meta: bytes) -> _IncomingSnapshot:
        """Begin to receive a snapshot from the leader. `meta` is an encoded `InstallSnapshot`.

        Raises `SnapshotRefused` or `MessageRefused` if this server does not accept the snapshot.
        """
        try:
            header = msgspec.msgpack.decode(meta, type=InstallSnapshot)
        except (ValueError, RecursionError) as error:
            raise SnapshotRefused(f"malformed metadata: {error}") from None
        if header.sender != sender:
            raise SnapshotRefused(f"server {sender} sends a snapshot in the name of {header.sender}")
        self._replica.check_snapshot(header)
        self._require_no_installation()
        if header.meta.index <= self._replica.applied_index:
            # Raft's reply tells the leader which entries are applied here.
            self._replica.receive([header])
            raise SnapshotRefused(f"all entries up to index {self._replica.applied_index} are applied already")
        if self._opening.locked():
            # The leader retries for as long as the disk hangs, and each attempt would occupy another thread.
            raise SnapshotRefused(f"an earlier transfer is still waiting for {self._files.directory}; check the disk")
        async with self._opening:
            receiver = await self._open_receiver(header.meta)
        self._log.info("receiving snapshot", extra=fields(sender=sender, index=header.meta.index, bytes=header.meta.size))
        return _IncomingSnapshot(self, self._replica, receiver, header, self._metrics)

    def _require_no_installation(self) -> None:
        if self._replica.freshness.condition is Condition.STOPPED:
            raise SnapshotRefused("the server has stopped")
        if self._installation is not None and not self._installation.done():
            raise SnapshotRefused("another snapshot is being installed")

    async def install(self, header: InstallSnapshot, receiver: Receiver) -> None:
        """Verify a received snapshot and store it. Then replace the state by it, if the replica still needs it.

        Raises `CorruptSnapshot`, `InvalidSnapshot`, `MessageRefused` and `OSError`. The state is unchanged then.
        """
        self._require_no_installation()
        expected = (CorruptSnapshot, InvalidSnapshot, MessageRefused, OSError)
        self._installation = self._tasks.spawn(self._verify_and_install(header, receiver), expected=expected)
        try:
            await self._installation
        finally:
            self._installation = None

    async def _verify_and_install(self, header: InstallSnapshot, receiver: Receiver) -> None:
        await RAFT_THREADS.run(lambda: verify_snapshot(self._store.schema, receiver.read_chunks()))
        self._replica.check_snapshot(header)
        await RAFT_THREADS.run(receiver.finish)
        # A half applied entry would leave its locks and watches in an undefined state until the snapshot is installed.
        await self._replica.applier.finish_entry()
        self._installed.clear()
        self._replica.receive([header])
        if self._replica.installing:
            await self._installed.wait()

    async def _open_receiver(self, meta: SnapshotMeta) -> Receiver:
        """Resume the interrupted transfer if it was of the same snapshot. Otherwise start a new one."""
        interrupted = self._interrupted
        self._interrupted = None
        if interrupted is not None and interrupted.meta == meta:
            self._log.info("resuming interrupted snapshot transfer", extra=fields(index=meta.index, offset=interrupted.offset))
            return interrupted
        if interrupted is not None:
            await RAFT_THREADS.run(interrupted.abort)
        await RAFT_THREADS.run(self._require_space, meta.size)
        return await RAFT_THREADS.run(self._files.receive, meta)

    def _require_space(self, size: int) -> None:
        """Reject a snapshot that does not fit. The leader would otherwise fill the disk with it again and again."""
        space = self._replica.space
        if space.measure_snapshot_space() < size and self._replica.snapshot is not None:
            self._files.remove_older(self._replica.snapshot)
        if (usable := space.measure_snapshot_space()) < size:
            raise SnapshotRefused(f"{self._files.directory} has space for {usable} bytes, expected {size}; free disk space")

    def log_progress(self, receiver: Receiver) -> None:
        self._progress_log.info("receiving snapshot", received_bytes=receiver.offset, total_bytes=receiver.meta.size)

    def keep_interrupted(self, receiver: Receiver) -> None:
        """Keep a partial snapshot, so that the leader can resume the transfer."""
        previous = self._interrupted
        self._interrupted = receiver
        if previous is not None:
            self._tasks.spawn(RAFT_THREADS.run(previous.abort))

    async def _discard_interrupted(self) -> None:
        if (receiver := self._interrupted) is not None:
            self._interrupted = None
            await RAFT_THREADS.run(receiver.abort)

    def start_install(self, meta: SnapshotMeta) -> None:
        self._tasks.spawn(self._replace_state(meta))

    async def _replace_state(self, meta: SnapshotMeta) -> None:
        """Drop the state, load a stored snapshot, and restart the log after it. Reads wait or go to the leader meanwhile."""
        started = runtime.monotonic()
        self._log.info("loading snapshot", extra=fields(index=meta.index, bytes=meta.size))
        reader = ReadAhead(RAFT_THREADS)
        try:
            await reader.run(self._store.install_snapshot(reader.read(self._files.read_chunks(meta))))
        except Exception as error:
            # The old state is lost. The next start loads the newest intact snapshot.
            self._replica.fail(error)
            return
        self._last = LastSnapshot(meta.size, _measure(self._store), started)
        seconds = runtime.monotonic() - started
        self._metrics.raft_fsm_restore.observe(seconds)
        self._metrics.raft_last_restore_ms.set(seconds * 1000)

        def on_log_restarted() -> None:
            self._replica.snapshot_installed(meta)
            self._record_peak()
            self._installed.set()
            self._log.info("snapshot installed", extra=fields(index=meta.index))

        self._replica.restart_log_after(meta, on_log_restarted)


def _measure(store: StateStore) -> StateSize:
    usage = store.usage()
    return StateSize(usage.keys + usage.nodes + usage.instances, usage.large_bytes)


class _StateReplaced(Exception):
    """Error that ends the writing of a snapshot, because the state was replaced in the meantime."""


class _IncomingSnapshot:
    """Snapshot that the leader is sending. Implements `transport.raft.snapshots.SnapshotSink`."""

    def __init__(self, owner: Snapshots, replica: Replica, receiver: Receiver, header: InstallSnapshot, metrics: Metrics) -> None:
        self._owner = owner
        self._replica = replica
        self._receiver = receiver
        self._header = header
        self._metrics = metrics
        self._started_at = runtime.monotonic()

    @property
    def offset(self) -> int:
        return self._receiver.offset

    async def write(self, data: bytes) -> None:
        await RAFT_THREADS.run(self._receiver.write, self._receiver.offset, data)
        self._owner.log_progress(self._receiver)
        header = self._header
        self._replica.receive([SnapshotProgress(sender=header.sender, target=header.target, term=header.term)])

    async def finish(self) -> None:
        """Install the snapshot, if it is valid and the sender still leads."""
        await self._owner.install(self._header, self._receiver)
        self._metrics.raft_install_snapshot.observe(runtime.monotonic() - self._started_at)

    def pause(self) -> None:
        self._owner.keep_interrupted(self._receiver)

    async def abort(self) -> None:
        await RAFT_THREADS.run(self._receiver.abort)
