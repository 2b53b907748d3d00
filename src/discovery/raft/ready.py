"""Actions that the core requests from its caller, and the order in which the caller must execute them.

* Send `messages` at once. A leader's appends are among them: it writes to disk in parallel with its followers, and counts itself
  only after its own write has finished (dissertation, 10.2.1).
* Send `messages_after_persist` (votes, acknowledgements, vote requests) when the write of this `Ready` and all earlier ones are
  durable.
* Complete writes in the order of their `write_id`.
* Apply `committed` entries at once: they are already durable on this server.
"""

from collections.abc import Sequence

import msgspec

from .messages import Entry, HardState, InstallSnapshot, Message, SnapshotMeta


class LogRead(msgspec.Struct, frozen=True):
    """Request to read the stored entries from `low` to at most `high` (inclusive).

    `reader` names the follower or the state machine that needs them.
    """

    reader: str
    low: int
    high: int


class Ready(msgspec.Struct, kw_only=True):
    """Bundle of pending actions. Execute each of them once."""

    write_id: int | None = None
    """ID to pass to `Raft.persisted` when the write is durable. None if there is no write to wait for.

    If `must_sync` is false there is nothing to write, but earlier writes must finish first.
    """
    hard_state: HardState | None = None
    entries: tuple[Entry, ...] = ()
    """Entries to store in one atomic write with `hard_state`. They replace all stored entries from the first index on."""
    messages: list[Message] = msgspec.field(default_factory=list)
    messages_after_persist: list[Message] = msgspec.field(default_factory=list)
    committed: tuple[Entry, ...] = ()
    """Entries to apply in order. Report them with `Raft.applied`."""
    log_reads: Sequence[LogRead] = ()
    """Entries to read from the disk, in any order and at any time. Pass each result to `Raft.finish_log_read`."""
    reads: list[tuple[int, int]] = msgspec.field(default_factory=list)
    """(token, index) of confirmed reads. The caller may respond when the state machine has applied `index`."""
    reads_failed: list[int] = msgspec.field(default_factory=list)
    """Tokens of reads that failed because this server lost its leadership."""
    snapshots_to_send: list[InstallSnapshot] = msgspec.field(default_factory=list)
    """Headers of snapshots to stream to their targets. Report the result of each with `Raft.report_snapshot`."""
    install_snapshot: SnapshotMeta | None = None
    """Snapshot to restore. Then restart the stored log after it and call `Raft.snapshot_installed`.

    It includes all entries that were returned but not applied yet. Do not apply those afterwards.
    """

    @property
    def must_sync(self) -> bool:
        return self.hard_state is not None or bool(self.entries)

    @property
    def is_empty(self) -> bool:
        return (
            self.write_id is None
            and not self.messages
            and not self.committed
            and not self.log_reads
            and not self.reads
            and not self.reads_failed
            and not self.snapshots_to_send
            and self.install_snapshot is None
        )
