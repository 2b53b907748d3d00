"""The range table, which is stored only in the main group."""

from typing import Final

from msgspec.structs import replace

from discovery.features.ranges.schema import Move, Publish, Range, RangeTable, SetTable
from discovery.features.ranges.schema.spans import join_spans, subtract_span
from discovery.model.query_results import QueryResult
from discovery.state.containers.tables import Table
from discovery.state.features import CoreTables, Section, table_section

TABLE: Final = ("range-table",)
_EMPTY: Final = RangeTable()


class StoredTable:
    """Table with the `RangeTable` as its only row."""

    def __init__(self, core: CoreTables) -> None:
        self._rows: Table[str, RangeTable] = Table(core.changes)
        self._changes = core.changes
        self._topics = core.topics

    @property
    def section(self) -> Section:
        return table_section(self._rows, lambda _: "")

    def get(self) -> RangeTable:
        return self._rows.rows.get("", _EMPTY)

    def read(self) -> QueryResult[RangeTable]:
        return self._topics.read(self.get(), TABLE)

    def put(self, table: RangeTable) -> None:
        """Store a table with the index of the current command."""
        self._rows.put("", replace(table, index=self._changes.index, next_id=max(table.next_id, self.get().next_id)))
        self._topics.touch(TABLE)

    def set(self, command: SetTable) -> bool:
        is_current = command.table.index == self.get().index
        if is_current:
            self.put(command.table)
        return is_current

    def publish(self, command: Publish) -> None:
        table = self.get()
        for move in table.moves:
            if move.id == command.move_id:
                self.put(publish_move(table, move))


def publish_move(table: RangeTable, move: Move) -> RangeTable:
    """Return the table with a finished move applied."""
    ranges = tuple(changed for each in table.ranges if (changed := _after_move(each, move)))
    has_ranges = any(each.prefix == move.prefix for each in ranges)
    return replace(
        table,
        prefixes=tuple(each for each in table.prefixes if has_ranges or each.prefix != move.prefix or not each.deleting),
        ranges=ranges,
        moves=tuple(each for each in table.moves if each.id != move.id),
    )


def _after_move(row: Range, move: Move) -> Range | None:
    """Return the range after a move, or None if it has no span left. A move only adds or removes keys at one end of a span."""
    spans = (row.span,) if row.span else ()
    if row.id == move.target:
        return replace(row, span=join_spans((*spans, move.span))[0])
    if row.id == move.source:
        remaining = subtract_span(spans, move.span)
        return replace(row, span=remaining[0]) if remaining else None
    return row
