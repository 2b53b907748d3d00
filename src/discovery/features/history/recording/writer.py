"""Changes of the history's file. All methods block, and raise `sqlite3.Error`.

Changes are stored in one transaction with the position after them, so each is stored once. A state is compared with the present
rows, and only differences are added. That can be repeated, so it may take several transactions.
"""

import logging
import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from discovery.config.options import History
from discovery.features.history import records as r
from discovery.features.history import tables
from discovery.telemetry import fields

from .limits import Limits

_log = logging.getLogger(__name__)

CATALOG_TABLES: Final = (r.CHECKS, r.CATALOG)
KEY_TABLES: Final = (r.KV,)
OBJECT_TABLES: Final = (r.OBJECTS,)
_PART_POSITIONS: Final = "positions of parts"
_CHUNK_ROWS: Final = 500
_CHUNK_BYTES: Final = 1 << 20
_MAX_GAPS: Final = 5_000
_LIVE_DELAY: Final = 1_200_000
"""Time after the start of a change's second within which the recorder's own clock is more exact."""
_CLOCK_JUMP: Final = 60 * r.SECOND


class Position(msgspec.Struct, frozen=True):
    """State index up to which changes have been read, and a time before all later changes."""

    index: int
    time: int


class Progress(msgspec.Struct, frozen=True):
    """Position after a reply that arrived at `now`, and the gap before it."""

    position: Position
    now: int
    gap: r.Gap | None = None


class Writer:
    """Writer for one run of the recorder. It must not be used after an error."""

    def __init__(self, connection: sqlite3.Connection, options: History) -> None:
        self._connection = connection
        self._options = options
        self.limits = Limits(connection, options)
        self.new_gaps: list[r.Gap] = []
        """Gaps that were added, apart from those of the limits. The caller empties it."""
        self._has_reported_limit = False
        last_time = "SELECT coalesce((SELECT time FROM {} ORDER BY id DESC LIMIT 1), 0)"
        self._last_times = {table: connection.execute(last_time.format(table)).fetchone()[0] for table in r.TABLES}

    def read_position(self, names: Sequence[str]) -> Position | None:
        """Return how far these tables have been recorded, or None if they never have."""
        position: Position | None = _read_meta(self._connection, f"position of {names[0]}", Position)
        return position

    def read_part_positions(self) -> dict[str, Position]:
        """Return how far the keys of other Raft groups than the main one have been recorded, by their prefix."""
        return _read_meta(self._connection, _PART_POSITIONS, dict[str, Position]) or {}

    def start(self, now: int) -> None:
        """Apply the options, which may differ from those of the last run."""
        with self._transaction():
            self._apply_prefixes(now)
        self.expire(now)

    def expire(self, now: int) -> None:
        """Apply all limits."""
        self.limits.expire(now)
        with self._transaction():
            self._make_space(0)
        self.limits.shrink_file()

    def _apply_prefixes(self, now: int) -> None:
        before, prefixes = _read_meta(self._connection, "kv_prefixes", set[str]), self._options.kv_prefixes
        if before == set(prefixes):
            return
        self._write_meta("kv_prefixes", prefixes)
        if before is None:
            return
        position = self.read_position(KEY_TABLES) or Position(0, now)
        self._add_gap(_describe_key_gap(position, now, r.Reason.PREFIXES_CHANGED))
        self._connection.execute("DELETE FROM meta WHERE name IN (?, ?)", [f"position of {r.KV}", _PART_POSITIONS])
        # The values of other keys are no longer known, and must expire.
        keys = self._connection.execute(f"SELECT key FROM kv WHERE ended = {tables.FOREVER}").fetchall()
        others = [(now, key) for (key,) in keys if not key.startswith(prefixes)]
        self._connection.executemany(f"UPDATE kv SET ended = ? WHERE key = ? AND ended = {tables.FOREVER}", others)

    # --- Catalog ---

    def add_catalog(self, reply: r.CatalogChanges, progress: Progress, previous: Position | None) -> None:
        """Add the transitions after `previous`, and the differences to the state of the reply."""
        now = progress.now
        with self._transaction():
            self._add_rows(r.CHECKS, reply.changes.checks, now)
            self._add_rows(r.CATALOG, reply.changes.catalog, now)
            self._advance(CATALOG_TABLES, progress)
        if reply.state is None:
            return
        checks = self._compare(r.CHECKS, reply.state.checks, reply.index)
        catalog = self._compare(r.CATALOG, reply.state.catalog, reply.index)
        if (checks or catalog) and previous is not None and progress.gap is None:
            # The servers have the recorded index, but it belongs to another state.
            with self._transaction():
                self._add_gap(r.Gap(start_time=previous.time, end_time=now, reason=r.Reason.SNAPSHOT, tables=r.TABLES))
        self._add_differences(r.CATALOG, catalog, now)
        self._add_differences(r.CHECKS, checks, now)

    # --- Objects ---

    def add_objects(self, rows: Sequence[r.ObjectRow], progress: Progress) -> None:
        with self._transaction():
            self._add_rows(r.OBJECTS, rows, progress.now)
            self._advance(OBJECT_TABLES, replace(progress, gap=None))
            # A missing permission extends one gap, and must not fill the log.
            if progress.gap is not None and self._store_gap(progress.gap):
                self.new_gaps.append(progress.gap)

    # --- Keys ---

    def add_keys(
        self, rows: Sequence[r.KeyRow], progress: Progress, part: str = "", earlier: Mapping[str, int] | None = None
    ) -> None:
        """Add the rows that are new versions, and a gap if the version before one of them is missing.

        `part` is the prefix to which `progress` applies, if it is not that of the main group. `earlier` is that of `KeyChanges`.
        """
        newest = {row.key: row for chunk in _divide(rows) for row in tables.select_newest_keys(self._connection, chunk)}
        (has_all_keys,) = self._connection.execute("SELECT last_removed_id = 0 FROM totals WHERE name = ?", [r.KV]).fetchone()
        versions, has_skipped = [], False
        for row in rows:
            known, earlier_index = newest.get(row.key), (earlier or {}).get(row.key)
            is_next = _is_next(row, known, earlier_index, has_all_keys=has_all_keys)
            is_same = _summarize(row) == _summarize(known)
            if known is not None and known.previous_index is None:
                # A list of the keys may have had that version before the changes that led to it were read.
                has_skipped |= earlier_index not in (None, row.state_index)
            if is_same and known is not None and known.state_index == row.state_index:
                continue
            if not is_next:
                # This row is needed even if its content is the same: the key may have had another one in between.
                versions.append(row)
                has_skipped = True
            elif not is_same:
                versions.append(_link(row, known))
        start = self.read_part_positions().get(part) if part else self.read_position(KEY_TABLES)
        with self._transaction():
            self._add_rows(r.KV, versions, progress.now)
            self._advance(KEY_TABLES, progress, part)
            if has_skipped and start is not None:
                gap = _describe_key_gap(start, progress.now, r.Reason.OVERWRITTEN)
                # A busy key extends one gap, and must not fill the log.
                if self._store_gap(gap):
                    self.new_gaps.append(gap)

    def forget_part(self, part: str, now: int) -> None:
        """Remove the position of a prefix whose keys have returned to the main group. Their changes after it are lost."""
        positions = self.read_part_positions()
        if position := positions.pop(part, None):
            with self._transaction():
                self._write_meta(_PART_POSITIONS, positions)
                self._store_gap(_describe_key_gap(position, now, r.Reason.KEYS_MOVED))

    def compare_keys(self, request: r.KeyValuesRequest, page: r.KeyValues, now: int) -> None:
        """Add the differences to a page of keys."""
        start, prefix = max(request.start, request.prefix), request.prefix
        # No text in UTF-8 has the byte 0xff.
        end = page.next_key.encode() or prefix.encode() + b"\xff"
        differences = self._compare(r.KV, page.rows, page.index, "key >= ? AND key < CAST(? AS TEXT)", start, end)
        served = [row for row in differences if isinstance(row, r.KeyRow) and not row.key.startswith(tuple(page.excluded))]
        self._add_differences(r.KV, served, now)

    # --- All tables ---

    def _compare(self, table: str, state: Iterable[r.Row], index: int, *condition: Any) -> list[r.Row]:
        """Return the rows that turn the present ones, as far as they meet the SQL condition, into `state`."""
        found = {row.item: row for row in state}
        deleted: list[r.Row] = []
        for known in tables.select_present(self._connection, table, *condition):
            row = found.get(known.item)
            if row is None:
                deleted.append(_describe_deletion(known, index))
            elif _summarize(row) == _summarize(known):
                del found[known.item]
            elif isinstance(row, r.CheckRow):
                found[known.item] = replace(row, old_status=known.status)
        return [*deleted, *found.values()]

    def _add_differences(self, table: str, rows: Sequence[r.Row], now: int) -> None:
        for chunk in _divide(rows):
            with self._transaction():
                self._add_rows(table, chunk, now)

    def _add_rows(self, table: str, rows: Sequence[r.Row], now: int) -> None:
        for chunk in _divide(self._refine_times(table, rows, now)):
            self._make_space(sum(map(tables.estimate_bytes, chunk)))
            tables.insert(self._connection, table, chunk)
        if rows:
            self._make_space(0)

    def _refine_times(self, table: str, rows: Sequence[r.Row], now: int) -> list[r.Row]:
        """Return the rows with times that grow strictly, so that an order by time is that of the changes."""
        times, following = [], now
        for row in reversed(rows):
            if row.time:
                following = now if now < row.time + _LIVE_DELAY else row.time
            times.append(following)
        last = self._last_times[table] if self._last_times[table] < now + _CLOCK_JUMP else 0
        refined = []
        for row, time in zip(rows, reversed(times), strict=True):
            last = self._last_times[table] = max(last + 1, time)
            refined.append(replace(row, time=last))
        return refined

    def _make_space(self, new_bytes: int) -> None:
        while gap := self.limits.remove_excess(new_bytes):
            self._store_gap(gap)
            if not self._has_reported_limit:
                self._has_reported_limit = True
                _log.warning(
                    "history is full, its oldest rows are removed before their retention ends; raise its limits to keep them",
                    extra=fields(table=gap.tables[0], max_rows=self._options.max_rows, max_bytes=self._options.max_bytes),
                )

    def _advance(self, names: Sequence[str], progress: Progress, part: str = "") -> None:
        if part:
            self._write_meta(_PART_POSITIONS, {**self.read_part_positions(), part: progress.position})
        else:
            self._write_meta(f"position of {names[0]}", progress.position)
        if progress.gap is not None:
            self._add_gap(progress.gap)

    def _add_gap(self, gap: r.Gap) -> None:
        self._store_gap(gap)
        self.new_gaps.append(gap)

    def _store_gap(self, gap: r.Gap) -> bool:
        """Add a gap and return True, or extend an equal one that reaches its start."""
        values = [gap.start_time, gap.end_time, gap.reason.value, " ".join(gap.tables)]
        extend = """UPDATE gaps SET start_time = min(start_time, ?), end_time = max(end_time, ?)
            WHERE reason = ? AND tables = ? AND end_time >= ?"""
        if self._connection.execute(extend, [*values, gap.start_time]).rowcount:
            return False
        self._connection.execute("INSERT INTO gaps VALUES (NULL, ?, ?, ?, ?)", values)
        # The limit is for each reason, so that a busy key cannot displace the gap of an outage.
        excess = "SELECT id FROM gaps WHERE reason = ? ORDER BY id DESC LIMIT -1 OFFSET ?"
        self._connection.execute(f"DELETE FROM gaps WHERE id IN ({excess})", [gap.reason.value, _MAX_GAPS])
        return True

    def _write_meta(self, name: str, value: object) -> None:
        self._connection.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", [name, msgspec.json.encode(value).decode()])

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        self._connection.execute("BEGIN IMMEDIATE")
        with self._connection:
            yield


def find_recorded_index(connection: sqlite3.Connection, key: str) -> int:
    """Return the state index up to which each change of a key is in its rows or in a gap."""
    parts = _read_meta(connection, _PART_POSITIONS, dict[str, Position]) or {}
    main = _read_meta(connection, f"position of {r.KV}", Position)
    return min((at.index for part, at in parts.items() if key.startswith(part)), default=main.index if main else 0)


def _read_meta(connection: sqlite3.Connection, name: str, kind: Any) -> Any:
    row = connection.execute("SELECT value FROM meta WHERE name = ?", [name]).fetchone()
    try:
        return None if row is None else msgspec.json.decode(row[0], type=kind)
    except msgspec.DecodeError as error:
        raise sqlite3.DatabaseError(f'"{name}" is damaged: {error}') from None


def _is_next(row: r.KeyRow, known: r.KeyRow | None, earlier_index: int | None, *, has_all_keys: bool) -> bool:
    """Return whether `known`, the newest row of a key, has the content that the key had directly before the change in `row`.

    `earlier_index` is from `KeyChanges.earlier`. `has_all_keys`: no row was ever removed, so a key without one did not exist.
    """
    if earlier_index is None:
        return row.action == r.DELETED or (row.action == r.CREATED) == (_summarize(known) is None)
    if earlier_index == row.state_index:
        # No reader sees the values within a transaction. It may have deleted the key first, so its action tells nothing.
        return known is not None or has_all_keys
    return known is not None and known.state_index == earlier_index


def _link(row: r.KeyRow, previous: r.KeyRow | None) -> r.KeyRow:
    """Return `row` as the version directly after `previous`."""
    if previous is None or previous.action == r.DELETED:
        return replace(row, previous_index=0)
    return replace(row, previous_index=previous.state_index, action=r.DELETED if row.action == r.DELETED else r.MODIFIED)


def _describe_key_gap(start: Position, now: int, reason: r.Reason) -> r.Gap:
    return r.Gap(start_time=min(start.time, now), end_time=now, reason=reason, tables=KEY_TABLES)


def _summarize(row: r.Row | None) -> object:
    """Return what distinguishes the states of one item."""
    if row is None or row.action == r.DELETED:
        return None
    if isinstance(row, r.CheckRow):
        return row.status, row.service, row.service_id
    if isinstance(row, r.ObjectRow):
        return row.state_index
    return (row.value, row.flags) if isinstance(row, r.KeyRow) else (row.state_index, row.service)


def _describe_deletion(row: r.Row, index: int) -> r.Row:
    row = replace(row, time=0, state_index=index, action=r.DELETED)
    if isinstance(row, r.AuthoredRow):
        row = row.with_author(None)
    if isinstance(row, r.CheckRow):
        return replace(row, old_status=row.status, status="", output="")
    return replace(row, value=None, flags=0, previous_index=None) if isinstance(row, r.KeyRow) else row


def _divide(rows: Iterable[r.Row]) -> Iterator[list[r.Row]]:
    chunk: list[r.Row] = []
    size = 0
    for row in rows:
        chunk.append(row)
        size += tables.estimate_bytes(row)
        if len(chunk) >= _CHUNK_ROWS or size >= _CHUNK_BYTES:
            yield chunk
            chunk, size = [], 0
    if chunk:
        yield chunk
