"""The key at which a range's leader proposes to split it."""

import asyncio
from typing import Final

from discovery.features.ranges.logic.split_point import find_split_key
from discovery.features.ranges.process.group import RangeGroup
from discovery.features.ranges.state import State
from discovery.tasks import run_in_steps
from discovery.telemetry import fields

_CHECK_SECONDS: Final = 0.5
_REPEAT_FRACTION: Final = 8
"""A search reads many keys, so it is repeated only after the size has changed by this part of the split size."""


class SplitPoint:
    """`key` is the result of the last search. It is empty if the range is small enough, or cannot be split."""

    def __init__(self, group: RangeGroup) -> None:
        self._group = group
        self._searched: tuple[object, ...] = ()
        self._has_warned = False
        self.key = ""

    async def update(self) -> None:
        """Search if that is due, and wait until it may be due again."""
        group = self._group
        prefix, state = group.host.table.find_prefix_of(group.range_id), group.store.feature(State)
        if prefix is None or not prefix.depth:
            await group.host.wait_for_table()
            return
        situation = state.ownership, prefix.split_size, state.size * _REPEAT_FRACTION // prefix.split_size
        if state.size <= prefix.split_size or group.host.table.find_move(group.range_id):
            self.key, self._searched = "", ()
        elif situation != self._searched:
            self.key = await run_in_steps(find_split_key(group.store.kv.ordered.view().chunks(), state.size, prefix))
            self._searched = situation
            if not self.key and not self._has_warned:
                self._has_warned = True
                values = fields(range=group.range_id, size_bytes=state.size, split_size_bytes=prefix.split_size)
                group.log.warning(
                    "range is above the split size, but stays whole: it has one key group, or their names are too long",
                    extra=values,
                )
        await asyncio.sleep(_CHECK_SECONDS)
