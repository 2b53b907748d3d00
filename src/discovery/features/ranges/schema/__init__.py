"""Records and log commands for ranges, including the protocol that moves keys between Raft groups.

The range table in the main group is only a routing hint. Each group records in its own state which keys it owns.

A move transfers a span from a source group to a target group. It may take several attempts, each with these steps:

1. `Begin` (source) starts the attempt. From then on, the source records which keys in the span change.
2. `Load` (target) stores each `Chunk` read from the source: first all rows, then the changed ones. They are not served yet.
3. `Freeze` (source) rejects further writes to the span. The chunk that contains the final change has `is_last` set.
4. `Release` (source) removes the rows. Before this step, `Abort` can still end the attempt, and `Drop` can cancel the move.
5. `Own` (target) starts serving the rows, and `Publish` (main group) updates the table.

All of these commands except `Publish` return the group's `MoveStatus`. A stale or duplicate command changes nothing, so the
caller must check the status to know whether a step is done. A group takes part in one move at a time, and move ids increase.
"""

from typing import Final

from discovery.model import commands as c
from discovery.model.authors import Author
from discovery.model.commands import Command
from discovery.model.records import DirEntry, Record, Session
from discovery.syntax.field_names import always, new_list

from .spans import MAIN, Ownership, Span, join_spans

CAPABILITY_NAME: Final = "ranges"

# --- Range table ------------------------------------------------------------------------------------------------------


class RangedPrefix(Record, frozen=True, kw_only=True):
    """Settings and state of a ranged prefix. Sizes are in bytes, and a `max_size` of 0 means no limit."""

    prefix: str
    depth: int = 0
    replicas: int = 3
    max_size: int = 0
    split_size: int = 0
    deleting: bool = False
    boundaries: tuple[str, ...] = ()
    """Keys at which an operator has split the prefix. Ranges are never merged across these keys."""
    is_full: bool = False
    """Whether the total size of the prefix's ranges has reached `max_size`."""
    follows_main_group: bool = False
    """Whether the controller adjusts `replicas`, because no operator has set it. Older servers drop it, which fixes the count."""


class RangeReplica(Record, frozen=True, kw_only=True):
    """Replica that a range should have. `server` is a node ID, and `process` is the number of a range process on that server."""

    id: int
    server: str
    process: int = 0
    started: bool = False
    """Whether the replica's directory has been created.

    Once this is set, it may join Raft and must never recreate the directory.
    """
    leaving: bool = False
    server_name: str = ""
    """The server's name when the replica was placed.

    Gossip eventually forgets a lost server, at the latest after a full restart.
    """


class Range(Record, frozen=True, kw_only=True):
    """Row of the range table. `span` is None until the first move into the range is published."""

    id: int
    prefix: str
    span: Span | None = None
    replicas: tuple[RangeReplica, ...] = ()
    founder: int = 0
    """Id of the replica that bootstraps the group, with itself as the only member."""
    recovery: int = 0
    """Id of the replica that must make itself the only member to recover from quorum loss, or 0."""
    phase: str = ""
    """Restore phase, or empty outside a restore. A range with a phase may overlap other ranges, and receives no requests."""


class Move(Record, frozen=True, kw_only=True):
    """Transfer of `span` from the group `source` to the group `target`. `prefix` is the ranged prefix that contains the span."""

    id: int
    source: int
    target: int
    prefix: str
    span: Span


class RangeTable(Record, frozen=True, kw_only=True):
    """All prefixes, ranges and moves in progress. `index` is the state index of the table's last change, or 0."""

    index: int = 0
    next_id: int = 1
    """Next unused id for a range, replica or move. It never decreases, even in a restore."""
    prefixes: tuple[RangedPrefix, ...] = ()
    ranges: tuple[Range, ...] = ()
    moves: tuple[Move, ...] = ()
    draining: tuple[str, ...] = ()
    """Node IDs of the servers that must not hold replicas."""

    def find_prefix(self, key: str) -> RangedPrefix | None:
        """Return the ranged prefix that contains `key`."""
        return next((each for each in self.prefixes if key.startswith(each.prefix)), None)

    def find_range(self, range_id: int) -> Range | None:
        return next((each for each in self.ranges if each.id == range_id), None)

    def find_prefix_of(self, range_id: int) -> RangedPrefix | None:
        row = self.find_range(range_id)
        return self.find_prefix(row.prefix) if row else None

    def find_move(self, group: int) -> Move | None:
        """Return the move whose source or target is `group`."""
        return next((move for move in self.moves if group in (move.source, move.target)), None)

    def ownership_of(self, group: int) -> Ownership:
        """Return the keys that a group owns according to this table."""
        spans = (each.span for each in self.ranges if each.span and not each.phase and group in (MAIN, each.id))
        return Ownership(group == MAIN, join_spans(spans))


class SetTable(Command[bool], tag=60, frozen=True):
    """Compare-and-set of the range table. It succeeds, with the result True, if the stored table still has `table.index`."""

    table: RangeTable


class Publish(Command[None], tag=61, frozen=True):
    """Command that records a finished move in the range table.

    It also removes the source range if that has no span left, and a deleted prefix that has no ranges left.
    """

    move_id: int


# --- Moves ------------------------------------------------------------------------------------------------------------

COPYING: Final = "copying"
FROZEN: Final = "frozen"
ABORTED: Final = "aborted"
RELEASED: Final = "released"
LOADING: Final = "loading"
LOADED: Final = "loaded"
OWNED: Final = "owned"
DROPPED: Final = "dropped"


class Cursor(Record, frozen=True):
    """Progress of a move attempt. The default value is the start."""

    key: str | None = ""
    """Lowest key that has not been copied yet, or None if all keys have been copied."""
    changes: int = 0
    """How many of the changes since `Begin` have been copied."""


class MoveStatus(Record, frozen=True, kw_only=True):
    """A group's progress in its latest move. `move_id` is 0 if the group has never taken part in a move.

    A source goes through `COPYING`, `FROZEN`, and then `RELEASED` or `ABORTED`. A target goes through `LOADING`, `LOADED` (after
    the last chunk) and `OWNED`. Both end in `DROPPED` if the move is cancelled.
    """

    move_id: int = 0
    attempt: int = 0
    phase: str = DROPPED
    cursor: Cursor = Cursor()
    """At a target: where the next chunk must start."""
    index: int = 0
    """State index at which the phase began. For `RELEASED`, this is the value to pass as `Own.source_index`."""


class LockDelay(Record, frozen=True):
    key: str
    remaining_ns: int


class Chunk(Record, frozen=True, kw_only=True):
    """Rows and deleted keys between the cursors `start` and `end`. Each key appears at most once."""

    start: Cursor
    end: Cursor
    rows: list[DirEntry] = always(new_list)
    deleted: list[str] = always(new_list)
    is_current: bool = False
    """Whether the chunk reached the source's latest change at the time it was read."""
    is_last: bool = False
    """Whether the chunk is current and the span was frozen. Only the last chunk has `sessions` and `delays`."""
    sessions: list[Session] = always(new_list)
    """Sessions that hold locks in the span, including those invalidated since `Freeze`."""
    delays: list[LockDelay] = always(new_list)


class Begin(Command[MoveStatus], tag=62, frozen=True):
    """Command that starts an attempt and ends any earlier one. Attempts count from 1. It fails unless the group owns the span."""

    move: Move
    attempt: int


class Load(Command[MoveStatus], tag=63, frozen=True):
    """Command that stores a chunk, if it starts at the target's cursor. A new attempt's first chunk discards all loaded rows."""

    move: Move
    attempt: int
    chunk: Chunk


class Freeze(Command[MoveStatus], tag=64, frozen=True):
    move_id: int
    attempt: int


class Abort(Command[MoveStatus], tag=65, frozen=True):
    move_id: int
    attempt: int


class Release(Command[MoveStatus], tag=66, frozen=True):
    """Command by which the source gives up a frozen span.

    Propose it only after the target has reported `LOADED` for the attempt.
    """

    move_id: int
    attempt: int


class Own(Command[MoveStatus], tag=67, frozen=True):
    """Command by which the target takes ownership. Its state index rises above `source_index`, the index of the `Release`."""

    move_id: int
    attempt: int
    source_index: int


class Drop(Command[MoveStatus], tag=68, frozen=True):
    """Command that permanently cancels a move. It does nothing after `Release` or `Own`.

    Propose it at the source first. The target discards its loaded rows, so propose it there only after the source has reported
    `DROPPED`.
    """

    move_id: int


class Reconcile(Command[bool], tag=76, frozen=True):
    """Command that replaces a recovered range's ownership and move status.

    It succeeds, with the result True, if the range's status is still `expected`.

    The range removes the rows that it no longer owns. If it has loaded rows for a span that it now owns, it starts serving them.
    """

    prefix: str
    expected: MoveStatus
    ownership: Ownership
    status: MoveStatus


# --- Other commands of a group ----------------------------------------------------------------------------------------


class RaiseIndex(Command[int], tag=69, frozen=True):
    """Command that raises the group's state index to at least `index`. The result is the new state index."""

    index: int


class DeletePart(Command[bool], tag=70, frozen=True):
    """Command that deletes the group's keys under `prefix`.

    It fails with `Moved` unless the group owns exactly `expected` under that prefix.
    """

    prefix: str
    expected: Ownership
    author: Author | None = None


class WithSessions[R](Command[R], tag=71, frozen=True):
    """Write to a range, together with copies of the sessions that its locks need. The result is the result of `command`."""

    sessions: list[Session]
    command: c.KV | c.Txn
    author: Author | None = None

    @property
    def is_essential(self) -> bool:
        return isinstance(self.command, c.KV)


def list_locks(command: c.KV | c.Txn) -> list[c.KV]:
    """Return the operations of a write that acquire a lock."""
    if isinstance(command, c.KV):
        return [command] if command.op == "lock" else []
    entries = (op.kv.dir_ent for op in command.request.ops if op.kv is not None and op.kv.verb == "lock")
    return [c.KV("lock", entry.key, entry.value, session=entry.session) for entry in entries]


class EndSession(Command[None], tag=72, frozen=True):
    """Command that removes a range's copy of a session and releases the session's locks. The main group ignores it."""

    session_id: str


class SetMaxSize(Command[None], tag=73, frozen=True):
    """Command that sets the size at which a range rejects writes that add data.

    `max_size` counts the bytes of keys and values, and 0 means no limit.

    If `is_full` is set, the range rejects such writes regardless of its own size, because the prefix as a whole has reached the
    limit.
    """

    max_size: int
    is_full: bool = False


COMMANDS: Final = (
    SetTable, Publish, Begin, Load, Freeze, Abort, Release, Own, Drop, RaiseIndex, DeletePart, WithSessions, EndSession,
    SetMaxSize, Reconcile,
)  # fmt: skip

# --- Snapshots --------------------------------------------------------------------------------------------------------


class GroupRow(Record, frozen=True, kw_only=True):
    """A group's own state in a snapshot. `move` is the move that `status` refers to, and `delays` are the loaded lock-delays."""

    ownership: Ownership
    size: int = 0
    max_size: int = 0
    is_full: bool = False
    status: MoveStatus = MoveStatus()
    move: Move | None = None
    delays: list[LockDelay] = always(new_list)


SECTIONS: Final = {
    30: ("range_table", RangeTable),
    31: ("range_group", GroupRow),
    32: ("range_changed_keys", str),
    33: ("range_loaded_rows", DirEntry),
    34: ("range_move_sessions", Session),
}
