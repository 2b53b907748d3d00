"""The order of the commands of a move, which `schema/__init__.py` describes.

The leader of the target drives a move, and the leader of the source limits the time for which its keys are frozen. Neither has
any state of its own: each command returns the status of its group, and that decides the next one. So a new leader continues at
the same step, and a former leader that has not noticed its replacement does no harm.
"""

from typing import Final

from discovery.base.errors import RequestFailed
from discovery.features.ranges import schema as s
from discovery.features.ranges.schema.spans import MAIN
from discovery.features.ranges.state import GROUP, get_move_status

from .group_leader import GroupLeader

MAX_FREEZE_SECONDS: Final = 5.0


async def drive_move(leader: GroupLeader, move: s.Move) -> None:
    """Execute the remaining steps of a move into the leader's group. Do nothing if the move has been cancelled or has ended.

    Raises `DiscoveryError` if a group is unavailable. Call it again then.
    """
    target = await leader.read(get_move_status)
    # After `Own`, the table must change even if the source has no leader.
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
    """Make attempts until the source has released the span, or the move is over. Return the last status of the source."""
    source = await leader.propose(move.source, s.Begin(move, 1))
    while _is_in(source, move, s.COPYING, s.FROZEN, s.ABORTED):
        if source.phase != s.ABORTED and await _copy(leader, move, source, target):
            source = await leader.propose(move.source, s.Release(move.id, source.attempt))
        else:
            source = await leader.propose(move.source, s.Begin(move, source.attempt + 1))
    return source


async def _copy(leader: GroupLeader, move: s.Move, source: s.MoveStatus, target: s.MoveStatus) -> bool:
    """Load the chunks of the source's attempt, and freeze the span near the end. Return whether the target has them all."""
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
    """End a move for good, unless its source has released the span. Return whether it is cancelled. Raises `DiscoveryError`.

    The caller then removes the move from the table. If the target remains, it must first commit `Drop` there, too.
    """
    return _is_in(await leader.propose(move.source, s.Drop(move.id)), move, s.DROPPED)


class FreezeLimit:
    """Task of the source's leader that aborts an attempt which has frozen keys for too long."""

    def __init__(self, leader: GroupLeader) -> None:
        self._leader = leader
        self._overdue: s.MoveStatus | None = None
        """Freeze whose time is over. If its `Abort` fails, the next run must not wait again."""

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
