"""The source's side of a move."""

from collections.abc import Iterable
from itertools import islice
from typing import Final

from discovery.features.ranges.schema import (
    ABORTED,
    COPYING,
    FROZEN,
    RELEASED,
    Abort,
    Chunk,
    Cursor,
    Freeze,
    Move,
    MoveStatus,
    Release,
)
from discovery.features.ranges.schema.spans import Span
from discovery.model.records import DirEntry, Session
from discovery.state.containers.tables import Steps
from discovery.state.features import CoreTables
from discovery.state.kv import entry_size

from .owner import MAX_CHANGED_KEYS, Owner

CHUNK_KEYS: Final = 2048
CHUNK_BYTES: Final = 256 * 1024
"""Size at which a chunk ends. Its last row may exceed it."""
_KEYS_PER_STEP: Final = 4096


class Source:
    """Commands and reads for the group that a span is moving out of."""

    def __init__(self, core: CoreTables, owner: Owner) -> None:
        self._kv = core.kv
        self._sessions = core.sessions
        self._owner = owner

    def begin(self, move: Move, attempt: int) -> MoveStatus:
        self._owner.move = move
        return self._owner.set_phase(move.id, attempt, COPYING)

    def freeze(self, command: Freeze) -> MoveStatus:
        if self._owner.is_in(command.move_id, command.attempt, COPYING):
            self._owner.set_phase(command.move_id, command.attempt, FROZEN)
        return self._owner.status

    def abort(self, command: Abort) -> Steps[MoveStatus]:
        owner = self._owner
        if owner.is_in(command.move_id, command.attempt, COPYING, FROZEN):
            owner.set_phase(command.move_id, command.attempt, ABORTED)
            for session in owner.take_sessions():
                yield from self._kv.release_locks(session)
            yield from self._forget_changes()
        return owner.status

    def release(self, command: Release) -> Steps[MoveStatus]:
        owner = self._owner
        move = self._owner.move
        if move is not None and owner.is_in(command.move_id, command.attempt, FROZEN):
            owner.ownership = owner.ownership.remove(move.span)
            owner.set_phase(move.id, command.attempt, RELEASED)
            owner.take_sessions()
            yield from self.remove_rows(move.span)
            self._kv.record_transfer(move.prefix)
            yield from self._forget_changes()
        return owner.status

    def remove_rows(self, span: Span) -> Steps[None]:
        for _ in self._kv.remove_between(span.start, span.end):
            yield

    def _forget_changes(self) -> Steps[None]:
        while self._owner.changed_keys:
            del self._owner.changed_keys[-_KEYS_PER_STEP:]
            yield

    def read_chunk(self, move_id: int, attempt: int, start: Cursor, max_keys: int = CHUNK_KEYS) -> Chunk | None:
        """Return the chunk at a cursor, without `delays`. None means that the caller must begin a new attempt."""
        owner = self._owner
        move = self._owner.move
        changed = self._owner.changed_keys
        if move is None or not owner.is_in(move_id, attempt, COPYING, FROZEN) or len(changed) >= MAX_CHANGED_KEYS:
            return None
        if start.key is not None:
            keys = self._kv.ordered.keys_between(max(start.key, move.span.start), move.span.end)
            _, found = self._read_rows(islice(keys, max_keys))
            following = next(self._kv.ordered.keys_between(max(found) + "\0", move.span.end), None) if found else None
            end = Cursor(following, start.changes)
        else:
            count, found = self._read_rows(changed[start.changes : start.changes + max_keys])
            end = Cursor(None, start.changes + count)
        is_current = end == Cursor(None, len(changed))
        is_last = is_current and owner.status.phase == FROZEN
        return Chunk(
            start=start,
            end=end,
            rows=[row for row in found.values() if row is not None],
            deleted=[key for key, row in found.items() if row is None],
            is_current=is_current,
            is_last=is_last,
            sessions=self._find_holders(move.span) if is_last else [],
        )

    def _read_rows(self, keys: Iterable[str]) -> tuple[int, dict[str, DirEntry | None]]:
        """Return how many of `keys` fit into one chunk, and their rows. `keys` may contain duplicates."""
        found: dict[str, DirEntry | None] = {}
        count = size = 0
        for key in keys:
            count += 1
            if key not in found:
                row = found[key] = self._kv.rows.get(key)
                size += entry_size(row) or len(key)
                if size >= CHUNK_BYTES:
                    break
        return count, found

    def _find_holders(self, span: Span) -> list[Session]:
        ids = sorted({session_id for key, session_id in self._kv.iterate_locks() if key in span})
        holders = (self._sessions.table.rows.get(each) or self._owner.sessions.rows.get(each) for each in ids)
        return [holder for holder in holders if holder is not None]
