"""Agreement of a recovered range with the other groups.

Its surviving replica may be missing the last steps of any number of moves.
"""

from typing import Final

from discovery.base.errors import NoLeader
from discovery.features.ranges import schema as s
from discovery.features.ranges.schema.spans import Span
from discovery.features.ranges.state import State
from discovery.state.store import StateStore

from .group_leader import GroupLeader

_LOST_ATTEMPTS: Final = 1_000_000
"""More attempts than the lost part of a log can have. Their numbers must not be used again."""


async def reconcile(leader: GroupLeader, table: s.RangeTable) -> list[Span]:
    """Make the leader's range own exactly the keys that no other group owns or can get. It must not serve clients until then.

    Return the spans that it has taken over without all their rows. Raises `DiscoveryError`; call it again with a newer table.
    """
    own, complete_spans = await leader.read(_read_progress)
    row = table.find_range(leader.group)
    if row is None or own.move_id >= table.next_id:
        raise NoLeader("the range table is outdated")
    ownership = table.ownership_of(row.id)
    status = s.MoveStatus(move_id=table.next_id - 1, phase=s.DROPPED)
    if move := table.find_move(row.id):
        status = await (_decide_as_source if move.source == row.id else _decide_as_target)(leader, move, own)
        if status.phase in (s.RELEASED, s.OWNED):
            ownership = ownership.add(move.span) if status.phase == s.OWNED else ownership.remove(move.span)
    if not await leader.propose(row.id, s.Reconcile(row.prefix, own, ownership, status)):
        raise NoLeader("a move has made progress during the recovery")
    incomplete = ownership
    for span in complete_spans:
        incomplete = incomplete.remove(span)
    return list(incomplete.spans)


def _read_progress(store: StateStore) -> tuple[s.MoveStatus, list[Span]]:
    """Return the range's move status, and the spans for which it has all rows."""
    state = store.feature(State)
    loaded = [state.move.span] if state.move and state.status.phase == s.LOADED else []
    return state.status, [*state.ownership.spans, *loaded]


async def _decide_as_source(leader: GroupLeader, move: s.Move, own: s.MoveStatus) -> s.MoveStatus:
    """Return the status of a source that may have lost its `Release`. It keeps the span only if no `Own` can follow."""
    if (own.move_id, own.phase) == (move.id, s.RELEASED):
        return own
    attempt = max(own.attempt, (await _read_status(leader, move, move.target)).attempt) + _LOST_ATTEMPTS
    await leader.propose(move.target, s.Load(move, attempt, s.Chunk(start=s.Cursor(), end=s.Cursor())))
    is_owned = (await _read_status(leader, move, move.target)).phase == s.OWNED
    return s.MoveStatus(move_id=move.id, attempt=attempt, phase=s.RELEASED if is_owned else s.ABORTED)


async def _decide_as_target(leader: GroupLeader, move: s.Move, own: s.MoveStatus) -> s.MoveStatus:
    """Return the status of a target that may have lost its `Own`, and the rows before it."""
    source = await _read_status(leader, move, move.source)
    if source.phase == s.RELEASED:
        return s.MoveStatus(move_id=move.id, attempt=source.attempt, phase=s.OWNED, index=source.index)
    return own if own.move_id == move.id else s.MoveStatus(move_id=move.id - 1, phase=s.DROPPED)


async def _read_status(leader: GroupLeader, move: s.Move, group: int) -> s.MoveStatus:
    """Return the part of another group in a move, or the empty status. Raises `NoLeader` if it has gone on to a later move."""
    # No attempt has the number 0, so this changes nothing.
    status = await leader.propose(group, s.Own(move.id, 0, 0))
    if status.move_id > move.id:
        raise NoLeader("the range table is outdated")
    return status if status.move_id == move.id else s.MoveStatus()
