"""What a restore of the main group does to the range table and to the ranges of the replaced state."""

from typing import Final

from msgspec.structs import replace

from discovery.features.ranges.schema import DROPPED, RangeTable
from discovery.features.ranges.schema.backups import RESTORED, RETIRED, STAGED, RemoveRetired, Retire
from discovery.features.ranges.schema.spans import Ownership, span_of
from discovery.state.features import CoreTables
from discovery.state.tables import Steps

from .owner import Owner
from .table import StoredTable

_LAST_MOVE_ID: Final = (1 << 63) - 1


def merge_tables(saved: RangeTable, replaced: RangeTable) -> RangeTable:
    """Return the table after a restore: the prefixes of the backup, and the ranges that exist in this cluster.

    The id before `next_id` is unused, and above that of every move in both tables.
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
    """Make a range whose move attempt has ended serve nothing for good, and return its state index."""
    span = span_of(command.prefix)
    owner.ownership, owner.size, owner.move = Ownership(), 0, None
    owner.set_phase(_LAST_MOVE_ID, 0, DROPPED)
    for _ in core.kv.remove_between(span.start, span.end):
        yield
    core.kv.record_transfer(command.prefix)
    return core.changes.index


def remove_retired(core: CoreTables, stored: StoredTable, command: RemoveRetired) -> None:
    table = stored.get()
    core.changes.index = max(core.changes.index, command.index + 1)
    for prefix in sorted({row.prefix for row in table.ranges if row.phase == RETIRED}):
        # The main group may serve these keys now, and clients still have indexes of the range.
        core.kv.record_transfer(prefix)
    stored.put(replace(table, ranges=tuple(row for row in table.ranges if row.phase != RETIRED)))
