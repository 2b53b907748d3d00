"""The target's side of a move."""

from collections.abc import Iterable

from msgspec.structs import replace

from discovery.features.ranges.schema import LOADED, LOADING, OWNED, Chunk, Move, MoveStatus, Own
from discovery.features.ranges.schema.spans import Span
from discovery.model.records import DirEntry, Session
from discovery.state.containers.ordered_map import OrderedMap
from discovery.state.containers.tables import Steps, with_shared_index
from discovery.state.features import CoreTables
from discovery.state.kv import entry_size
from discovery.state.session import SESSIONS

from .owner import Owner


class Target:
    """Commands of a group that receives a span. The rows stay outside the KV store until `Own`, so no read can see them."""

    def __init__(self, core: CoreTables, owner: Owner) -> None:
        self.rows: OrderedMap[DirEntry] = OrderedMap()
        self.size = 0
        self._locked_keys: set[str] = set()
        self._core = core
        self._owner = owner

    def begin(self, move: Move, attempt: int) -> None:
        self._owner.move = move
        self._owner.set_phase(move.id, attempt, LOADING)

    def load(self, chunk: Chunk) -> Steps[None]:
        """Store the chunk that starts at the cursor."""
        owner = self._owner
        for key in chunk.deleted:
            self._set_row(key, None)
        for row in chunk.rows:
            self._set_row(row.key, with_shared_index(row))
            yield
        if chunk.is_last:
            for session in chunk.sessions:
                owner.sessions.put(session.id, session)
            owner.delays = chunk.delays
            owner.set_phase(owner.status.move_id, owner.status.attempt, LOADED)
        owner.status = replace(owner.status, cursor=chunk.end)

    def load_snapshot_rows(self, rows: Iterable[DirEntry]) -> None:
        for row in rows:
            self._set_row(row.key, with_shared_index(row))

    def _set_row(self, key: str, new: DirEntry | None) -> None:
        old = self.rows.rows.get(key)
        self.size += entry_size(new) - entry_size(old)
        if new is not None:
            self.rows.put(key, new)
        elif old is not None:
            self.rows.remove(key)
        if new is not None and new.session:
            self._locked_keys.add(key)
        else:
            self._locked_keys.discard(key)

    def discard(self) -> Steps[None]:
        """Remove everything that has been loaded."""
        while self.rows.remove_some_under(""):
            yield
        self.size = 0
        self._locked_keys = set()
        self._owner.delays = []

    def own_loaded_rows(self, span: Span) -> Steps[None]:
        """Start serving the loaded rows after a recovery that lost this move's `Own`, and possibly its last chunks."""
        owner = self._owner
        status = self._owner.status
        highest = 0
        for key in self.rows.keys_between(span.start, span.end):
            row = self.rows.rows[key]
            highest = max(highest, row.modify_index)
            if row.session and row.session not in owner.sessions.rows:
                # Sessions arrive only with the last chunk. Add a placeholder, or the lock would never be released.
                owner.sessions.put(row.session, Session(id=row.session))
            yield
        owner.status = replace(status, phase=LOADED)
        yield from self.own(Own(status.move_id, status.attempt, highest))

    def own(self, command: Own) -> Steps[MoveStatus]:
        owner = self._owner
        move = self._owner.move
        kv = self._core.kv
        changes = self._core.changes
        if move is None or not owner.is_in(command.move_id, command.attempt, LOADED):
            return owner.status
        changes.index = max(changes.index, command.source_index + 1)
        owner.ownership = owner.ownership.add(move.span)
        owner.set_phase(move.id, command.attempt, OWNED)
        yield from kv.take_entries(self.rows, self.size, sorted(self._locked_keys))
        kv.record_transfer(move.prefix)
        changes.released_locks += [(delay.key, delay.remaining_ns) for delay in owner.delays]
        yield from self.discard()
        for session in owner.take_sessions():
            if not owner.ownership.is_main:
                store_copy(self._core, session)
            elif session.id not in self._core.sessions.table.rows:
                yield from kv.release_locks(session)
        return owner.status


def store_copy(core: CoreTables, session: Session) -> None:
    """Store a copy of a main group session in a range."""
    if session.id not in core.sessions.table.rows:
        core.sessions.table.put(session.id, session)
        core.topics.touch(SESSIONS)
