"""Leader tasks for moves, which run in every group."""

from collections.abc import Awaitable, Callable

from discovery.features.ranges.logic.moves import FreezeLimit, drive_move
from discovery.features.ranges.schema import RangeTable
from discovery.telemetry import fields

from .link import LeaderLink


def install(link: LeaderLink, get_table: Callable[[], RangeTable], wait_for_table: Callable[[], Awaitable[object]]) -> None:
    """Add the leader tasks for moves. A stale table is harmless, because the commands of a finished move are no-ops."""

    async def drive() -> None:
        move = get_table().find_move(link.group)
        if move is not None and move.target == link.group:
            await drive_move(link, move)
            link.log.info("move has ended", extra=fields(move=move.id, source=move.source, target=move.target))
        while get_table().find_move(link.group) == move:
            await wait_for_table()

    link.add_leader_task("move", drive)
    link.add_leader_task("freeze timeout", FreezeLimit(link).run)
