"""Records and log commands of ranges: Raft groups of their own for parts of the KV store.

The range table is in the main group, and is only a hint for routing. Each group has the keys that it owns in its own state.

A move transfers a span from a source group to a target group:

1. `Begin` (source) starts an attempt. The source notes the key of each later change in the span.
2. `Load` (target) stores each `Chunk` that the source returns: first all rows, then the changed ones. They are not served yet.
3. `Freeze` (source) rejects writes to the span. The chunk that then reaches the last change has `is_last`.
4. `Release` (source) removes the rows. Until then, `Abort` ends the attempt, and `Drop` cancels the move.
5. `Own` (target) serves the rows, and `Publish` (main group) changes the table.

Each of these commands except `Publish` returns the group's `MoveStatus`, and changes nothing if it is outdated or repeated. So
the caller learns only from the status whether a step is done. A group takes part in one move at a time, and move ids ascend.
"""

from typing import Final

from discovery.model import commands as c
from discovery.model.authors import Author
from discovery.model.commands import Command, R
from discovery.model.records import DirEntry, Record, Session
from discovery.syntax.field_names import always, new_list

from .spans import MAIN, Ownership, Span, join_spans

CAPABILITY_NAME: Final = "ranges"

# --- Range table ------------------------------------------------------------------------------------------------------


class RangedPrefix(Record, frozen=True, kw_only=True):
    """Declared prefix. Sizes are in bytes; `max_size` 0 means no limit."""

    prefix: str
    depth: int = 0
    replicas: int = 3
    max_size: int = 0
    split_size: int = 0
    deleting: bool = False
    boundaries: tuple[str, ...] = ()
    """Keys at which an operator has split it. The ranges on both sides are never merged."""
    is_full: bool = False
    """Whether its ranges together have reached `max_size`."""


class RangeReplica(Record, frozen=True, kw_only=True):
    """Wanted replica in the range process with the number `process` on the server with the node ID `server`."""

    id: int
    server: str
    process: int = 0
    started: bool = False
    """Whether its directory has been created. It may use Raft only from then on, and must never create the directory again."""
    leaving: bool = False
    server_name: str = ""
    """Name that the server had when it got the replica. Gossip forgets a lost server, at the latest when all others restart."""


class Range(Record, frozen=True, kw_only=True):
    """Row of the range table. `span` is None until its first move is published."""

    id: int
    prefix: str
    span: Span | None = None
    replicas: tuple[RangeReplica, ...] = ()
    founder: int = 0
    """Id of the replica that starts the group with itself as the only member."""
    recovery: int = 0
    """Id of the replica that must make itself the only member after the loss of a majority. 0: none."""
    phase: str = ""
    """Step of a restore. A range that has one overlaps others, and gets no requests."""


class Move(Record, frozen=True, kw_only=True):
    """Transfer of `span`, which lies under the ranged prefix `prefix`, between the groups with the ids `source` and `target`."""

    id: int
    source: int
    target: int
    prefix: str
    span: Span


class RangeTable(Record, frozen=True, kw_only=True):
    """All prefixes, ranges and moves in progress. `index` is the state index of its last change, or 0."""

    index: int = 0
    next_id: int = 1
    """Lowest number that no range, replica or move has had as its id. It never decreases, not even in a restore."""
    prefixes: tuple[RangedPrefix, ...] = ()
    ranges: tuple[Range, ...] = ()
    moves: tuple[Move, ...] = ()
    draining: tuple[str, ...] = ()
    """Node IDs of the servers that must not have replicas."""

    def find_prefix(self, key: str) -> RangedPrefix | None:
        """Return the ranged prefix with which `key` starts."""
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
    """Replacement of the range table if the stored one still has `table.index`. The result tells whether it had."""

    table: RangeTable


class Publish(Command[None], tag=61, frozen=True):
    """End of a move in the range table. It also removes a range without keys, and a deleted prefix without ranges."""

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
    """Progress of an attempt. The default is its start."""

    key: str | None = ""
    """Lowest key that has not been copied yet. None: all have been."""
    changes: int = 0
    """Number of the changes since `Begin` that have been copied."""


class MoveStatus(Record, frozen=True, kw_only=True):
    """A group's part in the latest move that it knows. `move_id` is 0 if there has been none.

    The phases of a source are `COPYING`, `FROZEN`, and then `RELEASED` or `ABORTED`. Those of a target are `LOADING`, `LOADED`
    (after the last chunk) and `OWNED`. Both have `DROPPED` after a cancelled move.
    """

    move_id: int = 0
    attempt: int = 0
    phase: str = DROPPED
    cursor: Cursor = Cursor()
    """At a target: where the next chunk must start."""
    index: int = 0
    """State index at which the phase began. For `RELEASED`, this is the counter that `Own` needs."""


class LockDelay(Record, frozen=True):
    key: str
    remaining_ns: int


class Chunk(Record, frozen=True, kw_only=True):
    """Rows and deleted keys from the cursor `start` to the cursor `end`. A key occurs once."""

    start: Cursor
    end: Cursor
    rows: list[DirEntry] = always(new_list)
    deleted: list[str] = always(new_list)
    is_current: bool = False
    """Whether `end` was the last change of the source when it was read."""
    is_last: bool = False
    """Whether it is current, and the span was frozen. Only such a chunk has `sessions` and `delays`."""
    sessions: list[Session] = always(new_list)
    """Sessions of all locked rows of the span, also those that have ended since `Freeze`."""
    delays: list[LockDelay] = always(new_list)


class Begin(Command[MoveStatus], tag=62, frozen=True):
    """Start of an attempt, which ends all lower ones. Attempts count from 1. Fails unless the group owns the span."""

    move: Move
    attempt: int


class Load(Command[MoveStatus], tag=63, frozen=True):
    """Chunk that is stored if it starts at the target's cursor. The first one of a higher attempt discards all earlier rows."""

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
    """End of the source's ownership of a frozen span. Propose it only after the target has reported `LOADED` for the attempt."""

    move_id: int
    attempt: int


class Own(Command[MoveStatus], tag=67, frozen=True):
    """Start of the target's ownership, at a state index above `source_index`, which is that of `Release`."""

    move_id: int
    attempt: int
    source_index: int


class Drop(Command[MoveStatus], tag=68, frozen=True):
    """Cancellation of a move for good. It does nothing after `Release` or `Own`.

    Propose it at the source first, and at the target, which discards its rows, only if the source has reported `DROPPED`.
    """

    move_id: int


class Reconcile(Command[bool], tag=76, frozen=True):
    """Replacement of the ownership and the status of a recovered range, if it still has `expected`. The result tells if it had.

    The range removes the rows that it no longer owns, and serves those that it has loaded for a span that it now owns.
    """

    prefix: str
    expected: MoveStatus
    ownership: Ownership
    status: MoveStatus


# --- Other commands of a group ----------------------------------------------------------------------------------------


class RaiseIndex(Command[int], tag=69, frozen=True):
    """Rise of the group's state index to at least `index`. The result is the state index."""

    index: int


class DeletePart(Command[bool], tag=70, frozen=True):
    """Deletion of the group's keys under `prefix`. Fails with `Moved` unless the group owns exactly `expected` under it."""

    prefix: str
    expected: Ownership
    author: Author | None = None


class WithSessions(Command[R], tag=71, frozen=True):
    """Write to a range, with copies of the main group's sessions for which it locks keys. The result is that of `command`."""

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
    """Removal of a range's copy of a session, and release of its locks. The main group ignores it."""

    session_id: str


class SetMaxSize(Command[None], tag=73, frozen=True):
    """Bytes of keys and values from which on a range rejects writes that add data. 0: no limit.

    With `is_full`, it rejects them at any size, because all ranges of its prefix together have reached the limit.
    """

    max_size: int
    is_full: bool = False


COMMANDS: Final = (
    SetTable, Publish, Begin, Load, Freeze, Abort, Release, Own, Drop, RaiseIndex, DeletePart, WithSessions, EndSession,
    SetMaxSize, Reconcile,
)  # fmt: skip

# --- Snapshots --------------------------------------------------------------------------------------------------------


class GroupRow(Record, frozen=True, kw_only=True):
    """What a group knows about itself. `move` belongs to `status`, and `delays` are those that it has loaded."""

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
