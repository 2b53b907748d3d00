"""Functions that read the ranges in a backup archive. They may run in a thread, and raise `InvalidSnapshot`."""

from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from discovery.features.ranges.schema import Chunk, Cursor, Load, Move, RaiseIndex, Range, RangedPrefix, RangeTable
from discovery.features.ranges.schema.spans import MAIN, Span
from discovery.features.ranges.state.source import CHUNK_BYTES, CHUNK_KEYS
from discovery.model.feature import Schema
from discovery.model.records import DirEntry, Session
from discovery.state.kv import entry_size
from discovery.state.snapshot import InvalidSnapshot, SnapshotReader, read_rows

ATTEMPT: Final = 1
"""A restore loads a new range as if it were the target of a move. That move uses the range's id and this attempt number."""


class Contents(NamedTuple):
    """Prefix and span of each range in an archive.

    `is_difference` marks an archive with only changed keys, as used in a migration from Consul.
    """

    ranges: list[tuple[RangedPrefix, Span]]
    is_difference: bool


def read_contents(schema: Schema, state: Iterable[bytes]) -> Contents:
    """Return the archive's contents, as listed in the main group's snapshot."""
    table = RangeTable()
    is_difference = False
    for section, rows in read_rows(schema, state):
        if section == "range_table":
            table = rows[-1]
        is_difference |= section == "scope" and not rows[0].section
    prefixes = {each.prefix: each for each in table.prefixes}
    if any(row.phase or row.prefix not in prefixes for row in table.ranges):
        raise InvalidSnapshot("its table of ranges has an unfinished restore or an unknown prefix")
    return Contents([(prefixes[row.prefix], row.span) for row in table.ranges if row.span], is_difference)


def read_commands(schema: Schema, snapshot: Iterable[bytes], target: Range, span: Span) -> Iterator[Load | RaiseIndex]:
    """Yield the commands that load the snapshot of a range into the new range `target`."""
    move = Move(id=target.id, source=MAIN, target=target.id, prefix=target.prefix, span=span)
    collector = _Collector(span)
    reader = SnapshotReader(schema, collector.add)
    for data in snapshot:
        for _ in reader.feed(data):
            if collector.is_full:
                yield Load(move, ATTEMPT, collector.take_chunk(is_last=False))
    yield RaiseIndex(reader.finish())
    yield Load(move, ATTEMPT, collector.take_chunk(is_last=True))


class _Collector:
    """Buffer for snapshot rows that have not been put into a chunk yet."""

    def __init__(self, span: Span) -> None:
        self._span = span
        self._cursor = Cursor()
        self._rows: list[DirEntry] = []
        self._size = 0
        self._sessions: dict[str, Session] = {}

    @property
    def is_full(self) -> bool:
        return self._size >= CHUNK_BYTES or len(self._rows) >= CHUNK_KEYS

    def add(self, section: str, rows: list[Any]) -> None:
        if section == "sessions":
            # All sessions go into one log entry, so leave out the large fields, which a range never reads.
            self._sessions |= {row.id: replace(row, name="", checks=None, node_checks=None, service_checks=None) for row in rows}
        elif section == "kv" and all(row.key in self._span for row in rows):
            self._rows += rows
            self._size += sum(map(entry_size, rows))
            # A range can release a lock only if it has a copy of the session. Add placeholders, which the real copies overwrite
            # later in the snapshot.
            self._sessions |= {row.session: Session(id=row.session) for row in rows if row.session}
        else:
            raise InvalidSnapshot(f"the range with the keys {self._span} has other data in its section {section}")

    def take_chunk(self, *, is_last: bool) -> Chunk:
        start = self._cursor
        self._cursor = Cursor(None, self._cursor.changes + 1)
        rows = self._rows
        self._rows = []
        self._size = 0
        sessions = list(self._sessions.values()) if is_last else []
        return Chunk(start=start, end=self._cursor, rows=rows, is_last=is_last, sessions=sessions)
