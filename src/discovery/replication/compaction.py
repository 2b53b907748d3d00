"""Compaction of the Raft log: measures the applied entries, and deletes those that a snapshot covers.

SQLite keeps the space of deleted entries for later ones. To *shrink* the log is to return that space to the file system, by
copying the remaining entries. Both run as deferred jobs of the log writer, in steps, so that new entries do not wait for long.
"""

from collections.abc import Callable
from typing import Final

from discovery.raft.core import Raft
from discovery.raft.messages import SnapshotMeta
from discovery.storage.log import LogStore

from .disk_space import DiskSpace
from .log_retention import MAX_SHRINK_COPY, AppliedEntries, compute_trailing_limit
from .log_writer import LogWriter

_GROWTH_STEP_BYTES: Final = 1 << 20


class Compaction:
    """Tracks the size of one replica's log, and deletes the entries that a snapshot covers.

    `guard` wraps the callbacks of the log writer, so that none of them runs after the replica has stopped.
    """

    def __init__(
        self,
        *,
        raft: Raft,
        log_store: LogStore,
        writer: LogWriter,
        space: DiskSpace,
        guard: Callable[[Callable[[], None]], Callable[[], None]],
    ) -> None:
        self._raft = raft
        self._log_store = log_store
        self._writer = writer
        self._space = space
        self._guard = guard
        self.on_grown: Callable[[], None] = lambda: None
        """Called when commands with about a megabyte have been applied since the last call."""
        self._grown_bytes = 0
        self._applied = AppliedEntries(raft.applied_index)
        self._end = 0
        """Index up to which the stored log is being deleted. 0 if no deletion is in progress."""
        self._must_shrink = False
        """Whether the next step of the compaction should also make the log files smaller."""

    def record_applied(self, commands: int, size: int) -> None:
        """Record that the next entry was applied. `size` is in bytes."""
        self._applied.add(commands, size)
        if commands:
            self._grown_bytes += size
        if self._grown_bytes >= _GROWTH_STEP_BYTES:
            self._grown_bytes = 0
            self.on_grown()

    def forget_applied(self, meta: SnapshotMeta) -> None:
        """Restart the count of applied entries after a received snapshot has replaced the state and the log."""
        self._applied = AppliedEntries(meta.index)

    def measure_log(self) -> tuple[int, int]:
        """Return the commands and the bytes that were applied after the newest snapshot."""
        return self._applied.measure_after(self._raft.snapshot.index if self._raft.snapshot else 0)

    def measure_reclaimable_bytes(self) -> int:
        """Return the bytes of the log that only a new snapshot can return to the file system."""
        log_bytes = self.measure_log()[1]
        snapshot = self._raft.snapshot
        if snapshot is not None and self.can_shrink(snapshot):
            return log_bytes
        return max(log_bytes, self._log_store.file_bytes)

    @property
    def unused_bytes(self) -> int:
        """Bytes in the log file that deleted entries had left unused when this server started."""
        return self._log_store.unused_bytes

    def can_shrink(self, meta: SnapshotMeta) -> bool:
        """Return whether few enough entries follow the snapshot to copy them in one step, which makes the log file smaller."""
        return self._applied.measure_after(meta.index)[1] <= self._compute_copy_limit()

    def _compute_copy_limit(self) -> int:
        # A small copy may fit into the write-ahead log even on a full disk.
        return min(MAX_SHRINK_COPY, max(self._space.snapshot_bytes, MAX_SHRINK_COPY // 32))

    def compact(self, meta: SnapshotMeta, trailing: int, *, shrinks: bool) -> bool:
        """Delete the log entries that a durable snapshot covers, but keep the last `trailing` commands for slow followers.

        Fewer are kept if they exceed a limit in bytes. Return False if more entries had to stay because followers still need
        them. The caller must then call again later. With `shrinks`, also return the space to the file system, if `can_shrink`
        allows that.
        """
        limit = compute_trailing_limit(meta.size, self._space.spare_bytes + self._applied.measure_after(0)[1])
        max_count = self._applied.count_by_bytes(meta.index, limit)
        count = min(self._applied.count_by_commands(meta.index, trailing), max_count)
        up_to = self._raft.compact(meta, count, max_count)
        self._applied.discard(up_to)
        self._must_shrink |= shrinks and up_to > 0
        is_running = bool(self._end)
        self._end = up_to
        if not is_running:
            self._submit_step()
        return up_to >= meta.index - count

    def _submit_step(self) -> None:
        end = self._end
        if self._must_shrink:
            self._must_shrink = False
            limit = self._compute_copy_limit()
            if self._applied.measure_after(end)[1] > limit:
                # The writer need not count the entries. It can still shorten the write-ahead log.
                limit = 0
            self._writer.submit_deferred(lambda: self._log_store.shrink(end, limit), self._guard(self._submit_step))
        elif self._log_store.base_index < end or self._log_store.is_shrinking:
            self._writer.submit_deferred(lambda: self._log_store.compact_step(end), self._guard(self._submit_step))
        else:
            self._end = 0
