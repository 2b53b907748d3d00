"""The driver that proposes a move's commands in the right order. `schema/__init__.py` describes the commands.

The target's leader drives the move, and the source's leader limits how long the keys stay frozen. Neither keeps any progress in
memory: each command returns its group's status, which determines the next command. A new leader therefore resumes at the same
step, and a deposed leader that still thinks it leads does no harm.
"""

from typing import Final

from discovery.base.errors import RequestFailed
from discovery.features.ranges import schema as s
from discovery.features.ranges.schema.spans import MAIN
from discovery.features.ranges.state import GROUP, get_move_status

from .group_leader import GroupLeader

MAX_FREEZE_SECONDS: Final = 5.0


async def drive_move(leader: GroupLeader, move: s.Move) -> None:
    """Execute the remaining steps of a move into the leader's group. Do nothing if the move is cancelled or finished.

    Raises `DiscoveryError` if a group is unavailable, in which case the caller should retry.
    """
    target = await leader.read(get_move_status)
    # After `Own`, skip the source: the table must be updated even if the source has no leader.
    if not _is_in(target, move, s.OWNED):
        source = await _take_from_source(leader, move, target)
        if not _is_in(source, move, s.RELEASED):
            return
        target = await leader.propose(move.target, s.Own(move.id, source.attempt, source.index))
    if _is_in(target, move, s.OWNED):
        await leader.propose(MAIN, s.Publish(move.id))
    elif target.move_id <= move.id:
        raise RequestFailed(
            f"move {move.id} cannot end: its source has released the keys {move.span}, but its target has lost them in a"
            " recovery; restore a backup, which loses the writes since then"
        )


async def _take_from_source(leader: GroupLeader, move: s.Move, target: s.MoveStatus) -> s.MoveStatus:
    """Retry until the source has released the span or the move is over. Return the source's last status."""
    source = await leader.propose(move.source, s.Begin(move, 1))
    while _is_in(source, move, s.COPYING, s.FROZEN, s.ABORTED):
        if source.phase != s.ABORTED and await _copy(leader, move, source, target):
            source = await leader.propose(move.source, s.Release(move.id, source.attempt))
        else:
            source = await leader.propose(move.source, s.Begin(move, source.attempt + 1))
    return source


async def _copy(leader: GroupLeader, move: s.Move, source: s.MoveStatus, target: s.MoveStatus) -> bool:
    """Copy the current attempt's chunks, and freeze the span once caught up. Return whether the target has all chunks."""
    attempt = source.attempt
    if (target.move_id, target.attempt) != (move.id, attempt):
        target = s.MoveStatus(move_id=move.id, attempt=attempt, phase=s.LOADING)
    while target.attempt == attempt and _is_in(target, move, s.LOADING):
        chunk = await leader.read_chunk(move, attempt, target.cursor)
        if chunk is None:
            return False
        target = await leader.propose(move.target, s.Load(move, attempt, chunk))
        if chunk.is_current and source.phase == s.COPYING:
            source = await leader.propose(move.source, s.Freeze(move.id, attempt))
    return target.attempt == attempt and _is_in(target, move, s.LOADED)


async def cancel_move(leader: GroupLeader, move: s.Move) -> bool:
    """Cancel a move unless the source has already released the span. Return whether it is cancelled. Raises `DiscoveryError`.

    The caller must then remove the move from the table. If the target range stays, first commit `Drop` there too.
    """
    return _is_in(await leader.propose(move.source, s.Drop(move.id)), move, s.DROPPED)


class FreezeLimit:
    """Task on the source's leader that aborts an attempt if the keys stay frozen for too long."""

    def __init__(self, leader: GroupLeader) -> None:
        self._leader = leader
        self._overdue: s.MoveStatus | None = None
        """Status of the freeze that has timed out. If the `Abort` fails, the next run retries without waiting again."""

    async def run(self) -> None:
        """Watch the leader's group until a proposal raises `DiscoveryError`."""
        leader = self._leader
        while True:
            status = await leader.read(get_move_status)
            if status == self._overdue:
                await leader.propose(leader.group, s.Abort(status.move_id, status.attempt))
            elif not await leader.wait([GROUP], MAX_FREEZE_SECONDS if status.phase == s.FROZEN else None):
                self._overdue = status


def _is_in(status: s.MoveStatus, move: s.Move, *phases: str) -> bool:
    return status.move_id == move.id and status.phase in phases
