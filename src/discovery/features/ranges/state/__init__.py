"""Replicated state of ranges. `schema/__init__.py` describes the commands.

The main group and the ranges use the same `State` class. `owner.py` decides which keys a group serves, `source.py` and
`target.py` implement the two sides of a move, and `table.py` stores the range table.
"""

from collections.abc import Iterator, Mapping
from functools import reduce
from typing import Any, Final, Self

from msgspec.structs import replace

from discovery.base.errors import Moved, RequestFailed
from discovery.base.identifiers import fold
from discovery.features.ranges import schema as s
from discovery.features.ranges.schema import DROPPED, RangeTable
from discovery.features.ranges.schema.backups import RESTORED, RETIRED, STAGED, RemoveRetired, Retire
from discovery.features.ranges.schema.spans import Ownership, span_of
from discovery.model import commands as c
from discovery.model.commands import Handler, TxnOutcome
from discovery.model.feature import Schema
from discovery.model.query_results import QueryResult
from discovery.model.records import Session
from discovery.state.containers.tables import Steps
from discovery.state.features import CoreTables, FeatureState, Section, table_section
from discovery.state.snapshot import Releasable, Rows
from discovery.state.store import StateStore
from discovery.state.txn import apply_txn

from .owner import GROUP, Owner
from .source import CHUNK_KEYS, Source
from .table import StoredTable
from .target import Target, store_copy

__all__ = ["GROUP", "State", "create_range_store", "get_move_status"]
_LAST_MOVE_ID: Final = (1 << 63) - 1


class State(FeatureState):
    """What one Raft group stores about ranges."""

    def __init__(self, core: CoreTables) -> None:
        super().__init__(core)
        self.stored_table = StoredTable(core)
        self._core = core
        self._owner = Owner(core, self.stored_table)
        self._source = Source(core, self._owner)
        self._target = Target(core, self._owner)

    def become_range(self) -> None:
        """Turn this into the state of a range, which initially owns nothing.

        State loaded from a range's snapshot is unchanged.
        """
        if self._owner.ownership.is_main:
            self._owner.ownership = Ownership()
            self._owner.install()

    # --- Reads --------------------------------------------------------------------------------------------------------

    @property
    def table(self) -> s.RangeTable:
        return self.stored_table.get()

    def read_table(self) -> QueryResult[s.RangeTable]:
        return self.stored_table.read()

    @property
    def ownership(self) -> Ownership:
        return self._owner.ownership

    @property
    def status(self) -> s.MoveStatus:
        return self._owner.status

    @property
    def move(self) -> s.Move | None:
        """The move that `status` refers to, or None if there has been no move or it was dropped."""
        return self._owner.move

    @property
    def size(self) -> int:
        """Bytes of keys and values, including rows loaded by a move in progress. The main group counts only the loaded rows."""
        return self._owner.size + self._target.size

    @property
    def large_bytes(self) -> int:
        return self._target.size

    @property
    def size_limit(self) -> s.SetMaxSize:
        return s.SetMaxSize(self._owner.max_size, self._owner.is_full)

    def list_ended_holders(self) -> list[Session]:
        """Return the invalidated sessions whose locks remain because the keys are frozen."""
        return list(self._owner.sessions.rows.values()) if self.status.phase == s.FROZEN else []

    def read_chunk(self, move_id: int, attempt: int, start: s.Cursor, max_keys: int = CHUNK_KEYS) -> s.Chunk | None:
        """Return the source's chunk at a cursor, without `delays`. None means that the caller must begin a new attempt."""
        return self._source.read_chunk(move_id, attempt, start, max_keys)

    def require_ownership(self, prefix: str, expected: Ownership) -> None:
        """Raise `Moved` unless the group owns exactly the same keys under `prefix` as `expected`."""
        if self.ownership.under(prefix) != expected.under(prefix):
            raise Moved(f'keys under "{prefix}" have moved between Raft groups, try again')

    # --- Commands -----------------------------------------------------------------------------------------------------

    def handlers(self) -> list[Handler]:
        return [
            s.SetTable.handled_by(self.stored_table.set),
            s.Publish.handled_by(self.stored_table.publish),
            s.Begin.handled_by(self._begin),
            s.Load.handled_by(self._load),
            s.Freeze.handled_by(self._source.freeze),
            s.Abort.handled_by(self._source.abort),
            s.Release.handled_by(self._source.release),
            s.Own.handled_by(self._target.own),
            s.Drop.handled_by(self._drop),
            s.Reconcile.handled_by(self._reconcile),
            s.RaiseIndex.handled_by(self._raise_index),
            s.DeletePart.handled_by(self._delete_part),
            s.WithSessions[bool | TxnOutcome].handled_by(self._write_with_sessions),
            s.EndSession.handled_by(self._end_session),
            s.SetMaxSize.handled_by(self._set_max_size),
            Retire.handled_by(self._retire),
            RemoveRetired.handled_by(self._remove_retired),
        ]

    def _can_start(self, move_id: int, attempt: int) -> bool:
        """Return whether an attempt is newer than any seen so far, and its move has not already ended in this group."""
        status = self.status
        if move_id != status.move_id:
            return move_id > status.move_id
        return attempt > status.attempt and status.phase not in (s.RELEASED, s.OWNED, s.DROPPED)

    def _end_attempt(self) -> Steps[None]:
        """Abandon the current attempt, if any, whether this group is its source or its target."""
        yield from self._source.abort(s.Abort(self.status.move_id, self.status.attempt))
        yield from self._target.discard()
        self._owner.take_sessions()

    def _begin(self, command: s.Begin) -> Steps[s.MoveStatus]:
        move = command.move
        if self._can_start(move.id, command.attempt):
            if not self.ownership.owns_span(move.span):
                raise RequestFailed(f"move {move.id} cannot begin: its source does not own the keys {move.span}")
            yield from self._end_attempt()
            self._source.begin(move, command.attempt)
        return self.status

    def _load(self, command: s.Load) -> Steps[s.MoveStatus]:
        move = command.move
        chunk = command.chunk
        if chunk.start == s.Cursor() and self._can_start(move.id, command.attempt):
            if not self.ownership.is_outside(move.span):
                raise RequestFailed(f"move {move.id} cannot be loaded: its target already owns keys {move.span}")
            yield from self._end_attempt()
            self._target.begin(move, command.attempt)
        if self._owner.is_in(move.id, command.attempt, s.LOADING) and chunk.start == self.status.cursor:
            yield from self._target.load(chunk)
        return self.status

    def _drop(self, command: s.Drop) -> Steps[s.MoveStatus]:
        if self._can_start(command.move_id, self.status.attempt + 1):
            yield from self._end_attempt()
            self._owner.move = None
            self._owner.set_phase(command.move_id, 0, s.DROPPED)
        return self.status

    def _reconcile(self, command: s.Reconcile) -> Steps[bool]:
        owner = self._owner
        status = command.status
        if self.status != command.expected or owner.ownership.is_main:
            return False
        self.changes.index = max(self.changes.index, status.index + 1)
        if owner.move and self.status.phase in (s.LOADING, s.LOADED) and not command.ownership.is_outside(owner.move.span):
            yield from self._target.own_loaded_rows(owner.move.span)
        if status != command.expected:
            yield from self._end_attempt()
            owner.move = None
            owner.set_phase(status.move_id, status.attempt, status.phase)
        for span in reduce(Ownership.remove, command.ownership.spans, owner.ownership).spans:
            yield from self._source.remove_rows(span)
        owner.ownership = command.ownership
        self._core.kv.record_transfer(command.prefix)
        return True

    def _raise_index(self, command: s.RaiseIndex) -> int:
        self.changes.index = max(self.changes.index, command.index)
        return self.changes.index

    def _delete_part(self, command: s.DeletePart) -> Steps[bool]:
        self.require_ownership(command.prefix, command.expected)
        self._owner.check_not_frozen(command.prefix, is_tree=True)
        # Nothing can fail from here on, and an undo journal for a million keys would be expensive.
        self.changes.recording = False
        return self._core.kv.delete_tree(command.prefix)

    def _write_with_sessions(self, command: s.WithSessions[bool | TxnOutcome]) -> Steps[bool | TxnOutcome]:
        core = self._core
        write = command.command
        if not self.ownership.is_main:
            ended = {fold(lock.session) for lock in s.list_locks(write)} - {session.id for session in command.sessions}
            if any(session_id in core.sessions.table.rows for session_id in ended):
                # A move or another lock added the copy after the leader's check. The retry removes the copy first.
                raise Moved("the copy of an ended session has just arrived, try again")
            for session in command.sessions:
                store_copy(core, session)
        if isinstance(write, c.Txn):
            return (yield from apply_txn(core.kv, core.catalog, core.changes, write.request))
        result = core.kv.apply(write)
        return result if isinstance(result, bool) else (yield from result)

    def _end_session(self, command: s.EndSession) -> Steps[None]:
        if not self.ownership.is_main:
            yield from self._core.sessions.destroy(command.session_id)

    def _set_max_size(self, command: s.SetMaxSize) -> None:
        self._owner.max_size = command.max_size
        self._owner.is_full = command.is_full

    # --- Restores -----------------------------------------------------------------------------------------------------

    def take_over(self, replaced: Self, unix_seconds: float) -> Iterator[None]:
        if replaced.table.index or self.table.index:
            table = merge_tables(self.table, replaced.table)
            yield from self._end_attempt()
            # Ignore any move commands that the old ranges may still send.
            self._owner.move = None
            self._owner.set_phase(table.next_id - 1, 0, s.DROPPED)
            self.stored_table.put(table)
            self._core.used_capabilities.add(s.CAPABILITY_NAME)

    def _retire(self, command: Retire) -> Steps[int]:
        yield from self._end_attempt()
        return (yield from retire(self._core, self._owner, command))

    def _remove_retired(self, command: RemoveRetired) -> None:
        remove_retired(self._core, self.stored_table, command)

    # --- Snapshots ----------------------------------------------------------------------------------------------------

    def sections(self) -> Mapping[str, Section]:
        return {
            "range_table": self.stored_table.section,
            "range_move_sessions": table_section(self._owner.sessions, lambda row: row.id),
        }

    def capture(self) -> tuple[Mapping[str, Rows], list[Releasable]]:
        owner = self._owner
        loaded = self._target.rows.view()
        changed = self._owner.changed_keys.copy()
        row = s.GroupRow(
            ownership=owner.ownership,
            size=owner.size,
            max_size=owner.max_size,
            is_full=owner.is_full,
            status=owner.status,
            move=owner.move,
            delays=owner.delays,
        )
        rows = [row] if owner.status.move_id or owner.max_size else []
        sections: dict[str, Rows] = {
            "range_group": lambda: rows,
            "range_changed_keys": lambda: changed,
            "range_loaded_rows": loaded.rows,
        }
        return {**super().capture()[0], **sections}, [loaded]

    def load(self, section: str, rows: list[Any]) -> None:
        owner = self._owner
        if section == "range_group":
            (row,) = rows
            owner.ownership = row.ownership
            owner.max_size = row.max_size
            owner.is_full = row.is_full
            owner.status = row.status
            owner.move = row.move
            owner.delays = row.delays
            owner.install()
        elif section == "range_changed_keys":
            owner.changed_keys += rows
        elif section == "range_loaded_rows":
            self._target.load_snapshot_rows(rows)
        else:
            super().load(section, rows)

    def verify(self, section: str, rows: list[Any]) -> None:
        if section not in ("range_changed_keys", "range_loaded_rows"):
            self.load(section, rows)

    def release(self) -> Iterator[None]:
        return self._target.discard()


def get_move_status(store: StateStore) -> s.MoveStatus:
    return store.feature(State).status


def create_range_store(schema: Schema) -> StateStore:
    """Return a new store for a range replica. It serves no keys until a move gives it a span."""
    return StateStore(schema, lambda database: database.feature(State).become_range())


def merge_tables(saved: RangeTable, replaced: RangeTable) -> RangeTable:
    """Return the table after a restore, which combines the backup's prefixes with the ranges that exist in this cluster.

    The id `next_id - 1` is left unused, and is higher than every move id in both tables.
    """
    spans = {row.span for row in saved.ranges}
    return RangeTable(
        next_id=max(saved.next_id, replaced.next_id) + 1,
        prefixes=saved.prefixes,
        ranges=tuple(
            replace(row, phase=RESTORED if row.phase == STAGED and row.span in spans else RETIRED) for row in replaced.ranges
        ),
        draining=replaced.draining,
    )


def retire(core: CoreTables, owner: Owner, command: Retire) -> Steps[int]:
    """Make a range permanently stop serving, and return its state index. End any move attempt before calling this."""
    span = span_of(command.prefix)
    owner.ownership = Ownership()
    owner.move = None
    owner.set_phase(_LAST_MOVE_ID, 0, DROPPED)
    for _ in core.kv.remove_between(span.start, span.end):
        yield
    core.kv.record_transfer(command.prefix)
    return core.changes.index


def remove_retired(core: CoreTables, stored: StoredTable, command: RemoveRetired) -> None:
    table = stored.get()
    core.changes.index = max(core.changes.index, command.index + 1)
    for prefix in sorted({row.prefix for row in table.ranges if row.phase == RETIRED}):
        # The main group may serve these keys now, while clients still hold indexes from the retired range.
        core.kv.record_transfer(prefix)
    stored.put(replace(table, ranges=tuple(row for row in table.ranges if row.phase != RETIRED)))
