"""Reconciliation of a range's key ownership with the other groups after recovery from quorum loss.

The surviving replica may have missed steps of any number of moves. It may therefore claim keys that have moved away, or be
unaware of keys that have moved in. The range table and the other group of a move in progress decide what the range owns.
"""

from typing import Final

from discovery.base.errors import NoLeader
from discovery.features.ranges import schema as s
from discovery.features.ranges.schema.spans import Span
from discovery.features.ranges.state import State
from discovery.state.store import StateStore

from .group_leader import GroupLeader

_LOST_ATTEMPTS: Final = 1_000_000
"""Upper bound on the attempts in the lost part of a log. Their numbers are skipped, because they must not be reused."""


async def reconcile(leader: GroupLeader, table: s.RangeTable) -> list[Span]:
    """Make the leader's range own exactly the keys that no other group owns or can still acquire.

    The range must not serve clients until this succeeds. Return the spans that it now owns but may be missing rows for. Raises
    `DiscoveryError`, in which case the caller should retry with a newer table.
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
    """Return the status for a source that may have lost its `Release`. It keeps the span only if the target cannot `Own` it."""
    if (own.move_id, own.phase) == (move.id, s.RELEASED):
        return own
    attempt = max(own.attempt, (await _read_status(leader, move, move.target)).attempt) + _LOST_ATTEMPTS
    await leader.propose(move.target, s.Load(move, attempt, s.Chunk(start=s.Cursor(), end=s.Cursor())))
    is_owned = (await _read_status(leader, move, move.target)).phase == s.OWNED
    return s.MoveStatus(move_id=move.id, attempt=attempt, phase=s.RELEASED if is_owned else s.ABORTED)


async def _decide_as_target(leader: GroupLeader, move: s.Move, own: s.MoveStatus) -> s.MoveStatus:
    """Return the status for a target that may have lost its `Own` and the preceding chunks."""
    source = await _read_status(leader, move, move.source)
    if source.phase == s.RELEASED:
        return s.MoveStatus(move_id=move.id, attempt=source.attempt, phase=s.OWNED, index=source.index)
    return own if own.move_id == move.id else s.MoveStatus(move_id=move.id - 1, phase=s.DROPPED)


async def _read_status(leader: GroupLeader, move: s.Move, group: int) -> s.MoveStatus:
    """Return another group's status in a move, or an empty status. Raises `NoLeader` if the group has started a later move."""
    # Attempts count from 1, so this command is a no-op that only returns the status.
    status = await leader.propose(group, s.Own(move.id, 0, 0))
    if status.move_id > move.id:
        raise NoLeader("the range table is outdated")
    return status if status.move_id == move.id else s.MoveStatus()
